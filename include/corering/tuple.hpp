/* Keys made of tuples. Include <corering.hpp> instead of this file. */
#ifndef CORERING_TUPLE_HPP
#define CORERING_TUPLE_HPP

#ifndef CORERING_HPP
#error "include <corering.hpp>"
#endif

#include <array>
#include <tuple>

namespace corering {

/// A byte string in a tuple. Other strings are text, which must be UTF-8.
struct tuple_bytes {
    owned_bytes data{};
};

/// A UUID in a tuple.
using tuple_uuid = std::array<std::uint8_t, 16>;

/// An integer in a tuple. It covers negative numbers that no standard type holds.
struct tuple_integer {
    bool negative = false;
    std::uint64_t magnitude = 0;
};

namespace detail {

/* Characters are left out, because 'a' could mean text or a number. */
template <class T>
inline constexpr bool is_tuple_integer =
    std::is_integral_v<T> && sizeof(T) <= 8 && !std::is_same_v<T, bool> && !std::is_same_v<T, char>;

} // namespace detail

/// An element of a tuple. It owns its data, and converts implicitly from `nullptr`, strings,
/// integers, floating-point numbers, `bool`, `tuple_bytes` and `tuple_uuid`. See also `nested`.
class element {
public:
    /// The alternatives are in the order in which they sort. A vector is a nested tuple.
    using variant = std::variant<std::nullptr_t, tuple_bytes, std::string, std::vector<element>, tuple_integer, double,
                                 bool, tuple_uuid>;

    element(std::nullptr_t) : held_(nullptr) {}
    element(tuple_bytes data) : held_(std::move(data)) {}
    element(std::string text) : held_(std::move(text)) {}
    element(bytes text) : held_(std::string(text)) {}
    element(const char *text) : held_(std::string(text)) {}
    explicit element(std::vector<element> elements) : held_(std::move(elements)) {}
    element(tuple_integer number) : held_(tuple_integer{number.negative && number.magnitude != 0, number.magnitude}) {}
    template <class T, std::enable_if_t<detail::is_tuple_integer<T>, int> = 0>
    element(T number) : held_(split(number)) {}
    template <class T, std::enable_if_t<std::is_same_v<T, double> || std::is_same_v<T, float>, int> = 0>
    element(T number) : held_(static_cast<double>(number)) {}
    template <class T, std::enable_if_t<std::is_same_v<T, bool>, int> = 0>
    element(T flag) : held_(flag) {}
    element(const tuple_uuid &id) : held_(id) {}

    /// For `std::visit` and `std::get_if`.
    const variant &held() const noexcept CORERING_LENDS { return held_; }
    /// A copy of the element as an alternative of `variant`, or as any integer type. None if it has
    /// another type or does not fit.
    template <class T>
    std::optional<T> as() const {
        if constexpr (detail::is_tuple_integer<T>) {
            const auto *number = std::get_if<tuple_integer>(&held_);
            if (number == nullptr) {
                return std::nullopt;
            }
            const T narrow = static_cast<T>(number->negative ? 0 - number->magnitude : number->magnitude);
            const tuple_integer back = split(narrow);
            const bool fits = back.negative == number->negative && back.magnitude == number->magnitude;
            return fits ? std::optional<T>(narrow) : std::nullopt;
        } else {
            const T *found = std::get_if<T>(&held_);
            return found != nullptr ? std::optional<T>(*found) : std::nullopt;
        }
    }

private:
    template <class T>
    static tuple_integer split(T number) noexcept {
        const auto bits = static_cast<std::uint64_t>(number);
        const bool negative = std::is_signed_v<T> && bits >> 63 != 0;
        return tuple_integer{negative, negative ? 0 - bits : bits};
    }

    variant held_;
};

} // namespace corering

#include "tuple_codec.hpp"

namespace corering {

/// A tuple as an element of another: `pack("path", nested(1, 2))`.
template <class... Elements>
element nested(const Elements &...elements) {
    return element(detail::element_list(elements...));
}

/// Encodes a tuple as a key, in the format of FoundationDB's tuple layer: `pack("user", 42)`. Packed
/// tuples sort as the tuples do element by element, and a tuple sorts before its extensions. Fails
/// for text that is not UTF-8, and for nesting beyond CORERING_TUPLE_DEPTH_MAX.
///
/// This function, `nested` and `tuple_range` also take all elements as one `std::vector<element>`.
template <class... Elements>
result<std::string> try_pack(const Elements &...elements) {
    return detail::tuple_encoder::encode(detail::element_list(elements...));
}

/// The range of all packed tuples that begin with these elements and have at least one more. Use it
/// instead of a packed `range::prefix`, which for ("a") also matches ("a\0b").
template <class... Elements>
result<range> try_tuple_range(const Elements &...elements) {
    auto packed = try_pack(elements...);
    if (!packed) {
        return packed.error();
    }
    range extensions;
    extensions.lower = *packed + '\x00';
    extensions.upper = *packed + '\xff';
    return extensions;
}

/// Decodes a key. It accepts exactly what `pack` produces; the error names the byte offset.
inline result<std::vector<element>> try_unpack(bytes key) { return detail::tuple_decoder::decode(key); }

/// Decodes a key with elements of known types, which are those of `element::as`:
/// `auto [name, id] = unpack<std::string, int>(key)`. Fails if their number or a type differs.
template <class First, class... Rest>
result<std::tuple<First, Rest...>> try_unpack(bytes key) {
    auto elements = try_unpack(key);
    if (!elements) {
        return elements.error();
    }
    return detail::convert_elements<First, Rest...>(*elements, std::index_sequence_for<First, Rest...>());
}

CORERING_THROWING(
    template <class... Elements>
    std::string pack(const Elements &...elements) {
        return try_pack(elements...).value();
    }
    template <class... Elements>
    range tuple_range(const Elements &...elements) {
        return try_tuple_range(elements...).value();
    }
    inline std::vector<element> unpack(bytes key) { return try_unpack(key).value(); }
    template <class First, class... Rest>
    std::tuple<First, Rest...> unpack(bytes key) {
        return try_unpack<First, Rest...>(key).value();
    })

} // namespace corering

#endif /* CORERING_TUPLE_HPP */
