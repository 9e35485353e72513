/* Maintenance reports and log messages. Include <corering.hpp> instead of this file. */
#ifndef CORERING_MAINTENANCE_HPP
#define CORERING_MAINTENANCE_HPP

#ifndef CORERING_HPP
#error "include <corering.hpp>"
#endif

namespace corering {

/// The kind of a `finding`; see corering_finding_kind.
enum class finding_kind : std::uint32_t {
    damage = CORERING_FINDING_DAMAGE,
    note = CORERING_FINDING_NOTE,
    loss = CORERING_FINDING_LOSS,
    kept = CORERING_FINDING_KEPT,
};

/// One entry of a `maintenance_report`.
struct finding {
    finding_kind kind = finding_kind::note;
    /// The file or directory; empty if unknown.
    std::string path{};
    /// For damage and losses: the byte offset in the file.
    std::uint64_t offset = 0;
    /// A description. The wording may change between releases.
    std::string text{};
    /// For a loss: the first and the last key that may be affected, both inclusive; none if
    /// unknown. Long keys may be truncated.
    std::optional<std::string> first_key{};
    std::optional<std::string> last_key{};
    std::uint32_t first_keyspace = 0;
    std::uint32_t last_keyspace = 0;
};

/// The result of `db::check`, `db::salvage` or `db::destroy`.
struct maintenance_report {
    /// Damage and losses come first.
    std::vector<finding> findings{};
    /// The number of findings that are damage or losses.
    std::uint64_t problems = 0;
    /// Check and salvage: the number of shards; 0 if a check cannot read the superblock.
    std::uint64_t shards = 0;
    /// Check: SSTables checked. Destroy: files removed.
    std::uint64_t files = 0;
    /// Check: bytes read from the shards.
    std::uint64_t bytes = 0;
    /// Salvage: keys in the new database.
    std::uint64_t keys = 0;

    /// Nothing is damaged or lost.
    bool clean() const noexcept { return problems == 0; }
};

/// The severity of a `log_message`; see corering_level.
enum class log_level : std::uint32_t {
    info = CORERING_LEVEL_INFO,
    warning = CORERING_LEVEL_WARNING,
    error = CORERING_LEVEL_ERROR,
};

/// A log message of a database.
struct log_message {
    log_level level;
    /// One line of UTF-8. The wording may change between releases.
    std::string text;
    /// When it was logged, in milliseconds since 1970.
    std::uint64_t time_ms;
    /// The number of messages dropped directly before this one, because the queue was full.
    std::uint64_t dropped;
};

namespace detail {

/// Copies and frees the report of a call that returned `code`.
inline result<maintenance_report> take_report(status code, corering_report &raw) {
    if (code < 0) {
        return failure::last(code);
    }
    const handle<corering_report, corering_report_free> owner(&raw);
    const auto key = [](const corering_bytes &from) -> std::optional<std::string> {
        if (from.data == nullptr) {
            return std::nullopt;
        }
        return std::string(static_cast<const char *>(from.data), from.len);
    };
    maintenance_report report{{}, raw.problems, raw.shards, raw.files, raw.bytes, raw.keys};
    for (std::size_t n = 0; n < raw.findings_len; n++) {
        const corering_finding &one = raw.findings[n];
        report.findings.push_back({static_cast<finding_kind>(one.kind), one.path, one.offset, one.text,
                                   key(one.first_key), key(one.last_key), one.first_keyspace, one.last_keyspace});
    }
    return report;
}

} // namespace detail

} // namespace corering

#endif /* CORERING_MAINTENANCE_HPP */
