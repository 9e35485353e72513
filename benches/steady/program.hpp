// The protocol between run.py and a benchmark program: `name=value` arguments in, one JSON object
// per line out, and a failure as a message with exit status 1.
#pragma once

#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <initializer_list>
#include <string>
#include <vector>

// Ends the process from any thread. Destructors are skipped, because other threads still run.
[[noreturn]] inline void fail(const std::string &message) {
    std::fprintf(stderr, "steady: %s\n", message.c_str());
    std::_Exit(1);
}

class Arguments {
public:
    Arguments(int argc, char **argv) : words_(argv + 1, argv + argc) {}

    std::string text(const std::string &name) const {
        const std::string prefix = name + "=";
        for (const std::string &word : words_) {
            if (word.compare(0, prefix.size(), prefix) == 0) return word.substr(prefix.size());
        }
        fail("missing argument " + prefix + "; start this program with run.py");
    }
    uint64_t integer(const std::string &name) const { return std::stoull(text(name)); }
    double real(const std::string &name) const { return std::stod(text(name)); }

private:
    std::vector<std::string> words_;
};

struct Figure {
    const char *name;
    double value;
};

inline void print_record(const std::string &name, std::initializer_list<Figure> figures) {
    std::printf("{\"name\": \"%s\"", name.c_str());
    for (const Figure &figure : figures) std::printf(", \"%s\": %.9g", figure.name, figure.value);
    std::puts("}");
    std::fflush(stdout);
}
