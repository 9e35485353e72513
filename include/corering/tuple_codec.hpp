/* The encoding of tuples. Include <corering.hpp> instead of this file. */
#ifndef CORERING_TUPLE_CODEC_HPP
#define CORERING_TUPLE_CODEC_HPP

#ifndef CORERING_HPP
#error "include <corering.hpp>"
#endif

namespace corering {

namespace detail {

/* Each element starts with its type code.
 *
 *   null         00; inside a nested tuple 00 ff
 *   bytes, text  01 or 02, the bytes with each 00 as 00 ff, then 00
 *   tuple        05, the elements, then 00
 *   integer      14 plus the length of the magnitude, then the magnitude, big-endian. If negative:
 *                14 minus the length, then the inverted magnitude
 *   double       21, then the big-endian bits with the sign bit inverted; if negative, all bits
 *   boolean      26 for false, 27 for true
 *   UUID         30, then its 16 bytes
 */
struct tuple_format {
    static constexpr std::uint8_t null_code = 0x00, bytes_code = 0x01, text_code = 0x02, tuple_code = 0x05,
                                  zero_code = 0x14, double_code = 0x21, false_code = 0x26, true_code = 0x27,
                                  uuid_code = 0x30, escape = 0xff;
    static constexpr std::uint64_t sign_bit = std::uint64_t(1) << 63;
    static constexpr std::size_t depth_max = CORERING_TUPLE_DEPTH_MAX;
};

/// Rejects overlong forms, surrogates and code points beyond U+10FFFF.
inline bool is_utf8(bytes text) noexcept {
    for (std::size_t at = 0; at < text.size();) {
        const std::uint32_t lead = static_cast<std::uint8_t>(text[at++]);
        if (lead < 0x80) {
            continue;
        }
        const std::size_t more = lead >= 0xf0 ? 3 : lead >= 0xe0 ? 2 : 1;
        if (lead < 0xc0 || lead > 0xf4 || text.size() - at < more) {
            return false;
        }
        std::uint32_t point = lead & (0x3fu >> more);
        for (const std::size_t end = at + more; at < end; at++) {
            const std::uint32_t next = static_cast<std::uint8_t>(text[at]);
            if ((next & 0xc0) != 0x80) {
                return false;
            }
            point = point << 6 | (next & 0x3f);
        }
        const std::uint32_t smallest = more == 3 ? 0x10000 : more == 2 ? 0x800 : 0x80;
        if (point < smallest || point > 0x10ffff || (point >= 0xd800 && point <= 0xdfff)) {
            return false;
        }
    }
    return true;
}

class tuple_encoder : tuple_format {
public:
    static result<std::string> encode(const std::vector<element> &elements) {
        tuple_encoder encoder;
        encoder.add_all(elements);
        if (encoder.error_ != nullptr) {
            return invalid(encoder.error_);
        }
        return std::move(encoder.out_);
    }

private:
    void add_all(const std::vector<element> &elements) {
        for (const element &one : elements) {
            std::visit([this](const auto &held) { this->add(held); }, one.held());
        }
    }
    void add(std::nullptr_t) {
        put(null_code);
        if (depth_ > 0) {
            put(escape);
        }
    }
    void add(const tuple_bytes &held) { put_string(bytes_code, held.data); }
    void add(const std::string &text) {
        if (!is_utf8(text)) {
            error_ = "text in a tuple is not UTF-8; use corering::tuple_bytes for binary data";
        }
        put_string(text_code, text);
    }
    void add(const std::vector<element> &elements) {
        if (depth_ == depth_max) {
            error_ = "tuples are nested too deeply";
            return;
        }
        put(tuple_code);
        depth_++;
        add_all(elements);
        depth_--;
        put(null_code);
    }
    void add(tuple_integer number) {
        unsigned len = 0;
        for (std::uint64_t rest = number.magnitude; rest != 0; rest >>= 8) {
            len++;
        }
        put(number.negative ? zero_code - len : zero_code + len);
        put_big_endian(number.negative ? ~number.magnitude : number.magnitude, len);
    }
    void add(double number) {
        std::uint64_t bits = 0;
        std::memcpy(&bits, &number, sizeof bits);
        put(double_code);
        put_big_endian((bits & sign_bit) == 0 ? bits ^ sign_bit : ~bits, 8);
    }
    void add(bool flag) { put(flag ? true_code : false_code); }
    void add(const tuple_uuid &id) {
        put(uuid_code);
        out_.append(view(id.data(), id.size()));
    }

    void put(std::uint64_t byte) { out_.push_back(static_cast<char>(byte & 0xff)); }
    void put_big_endian(std::uint64_t bits, unsigned len) {
        while (len > 0) {
            put(bits >> (8 * --len));
        }
    }
    void put_string(std::uint8_t code, bytes data) {
        put(code);
        for (const char byte : data) {
            out_.push_back(byte);
            if (byte == '\0') {
                put(escape);
            }
        }
        put(null_code);
    }

    std::string out_{};
    std::size_t depth_ = 0;
    const char *error_ = nullptr;
};

class tuple_decoder : tuple_format {
public:
    static result<std::vector<element>> decode(bytes key) {
        tuple_decoder decoder(key);
        std::vector<element> elements;
        if (const char *why = decoder.read_tuple(elements, 0)) {
            return invalid(std::string("not a packed tuple: ") + why + " at byte " + std::to_string(decoder.start_));
        }
        return elements;
    }

private:
    explicit tuple_decoder(bytes key) noexcept : key_(key) {}

    /* The read functions append to `out`. They return null, or the reason for a failure. */
    const char *read_tuple(std::vector<element> &out, std::size_t depth) {
        for (;;) {
            start_ = at_;
            if (left() == 0) {
                return depth == 0 ? nullptr : "a nested tuple without an end";
            }
            const std::uint8_t code = take();
            if (code == null_code) {
                if (depth > 0 && !take_escape()) {
                    return nullptr;
                }
                out.emplace_back(nullptr);
            } else if (code == tuple_code) {
                std::vector<element> inner;
                if (const char *why = depth == depth_max ? "tuples nested too deeply" : read_tuple(inner, depth + 1)) {
                    return why;
                }
                out.emplace_back(std::move(inner));
            } else if (const char *why = read_scalar(out, code)) {
                return why;
            }
        }
    }
    const char *read_scalar(std::vector<element> &out, std::uint8_t code) {
        switch (code) {
        case bytes_code:
        case text_code:
            return read_string(out, code == text_code);
        case double_code:
            return read_double(out);
        case false_code:
        case true_code:
            out.emplace_back(code == true_code);
            return nullptr;
        case uuid_code:
            return read_uuid(out);
        default:
            return code >= zero_code - 8 && code <= zero_code + 8 ? read_integer(out, code) : "an unsupported type code";
        }
    }
    const char *read_string(std::vector<element> &out, bool is_text) {
        std::string data;
        for (;;) {
            if (left() == 0) {
                return truncated;
            }
            const std::uint8_t byte = take();
            if (byte == null_code && !take_escape()) {
                break;
            }
            data.push_back(static_cast<char>(byte));
        }
        if (is_text && !is_utf8(data)) {
            return "text that is not UTF-8";
        }
        out.push_back(is_text ? element(std::move(data)) : element(tuple_bytes{std::move(data)}));
        return nullptr;
    }
    const char *read_integer(std::vector<element> &out, std::uint8_t code) {
        const bool negative = code < zero_code;
        const auto len = static_cast<std::size_t>(negative ? zero_code - code : code - zero_code);
        if (left() < len) {
            return truncated;
        }
        const std::uint64_t magnitude = take_big_endian(len, negative ? 0xff : 0x00);
        if (len > 0 && magnitude >> (8 * (len - 1)) == 0) {
            return "an integer with a leading zero";
        }
        out.emplace_back(tuple_integer{negative, magnitude});
        return nullptr;
    }
    const char *read_double(std::vector<element> &out) {
        if (left() < 8) {
            return truncated;
        }
        const std::uint64_t stored = take_big_endian(8, 0x00);
        const std::uint64_t bits = (stored & sign_bit) == 0 ? ~stored : stored ^ sign_bit;
        double number = 0;
        std::memcpy(&number, &bits, sizeof number);
        out.emplace_back(number);
        return nullptr;
    }
    const char *read_uuid(std::vector<element> &out) {
        tuple_uuid id{};
        if (left() < id.size()) {
            return truncated;
        }
        for (std::uint8_t &byte : id) {
            byte = take();
        }
        out.emplace_back(id);
        return nullptr;
    }

    std::size_t left() const noexcept { return key_.size() - at_; }
    std::uint8_t take() noexcept { return static_cast<std::uint8_t>(key_[at_++]); }
    bool take_escape() noexcept {
        const bool is_escape = left() > 0 && static_cast<std::uint8_t>(key_[at_]) == escape;
        at_ += is_escape ? 1 : 0;
        return is_escape;
    }
    std::uint64_t take_big_endian(std::size_t len, std::uint64_t invert) noexcept {
        std::uint64_t bits = 0;
        for (; len > 0; len--) {
            bits = bits << 8 | (take() ^ invert);
        }
        return bits;
    }

    static constexpr const char *truncated = "a truncated element";

    bytes key_;
    std::size_t at_ = 0;
    /* The offset of the element that is being read. */
    std::size_t start_ = 0;
};

inline const std::vector<element> &element_list(const std::vector<element> &elements) { return elements; }

template <class... Elements>
std::vector<element> element_list(const Elements &...elements) {
    std::vector<element> list;
    list.reserve(sizeof...(elements));
    (list.emplace_back(elements), ...);
    return list;
}

template <class... Types, std::size_t... Index>
result<std::tuple<Types...>> convert_elements(const std::vector<element> &elements, std::index_sequence<Index...>) {
    if (elements.size() != sizeof...(Types)) {
        return invalid("the tuple has " + std::to_string(elements.size()) + " elements, not " +
                       std::to_string(sizeof...(Types)));
    }
    std::tuple<std::optional<Types>...> converted(elements[Index].template as<Types>()...);
    const bool fits[] = {std::get<Index>(converted).has_value()...};
    for (std::size_t n = 0; n < elements.size(); n++) {
        if (!fits[n]) {
            return invalid("element " + std::to_string(n) + " of the tuple has another type or is out of range");
        }
    }
    return std::tuple<Types...>(std::move(*std::get<Index>(converted))...);
}

} // namespace detail

} // namespace corering

#endif /* CORERING_TUPLE_CODEC_HPP */
