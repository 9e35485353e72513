"""An order-preserving encoding of tuples, in the format of FoundationDB's tuple layer.

The bytes are the same as those of the C, C++ and Rust APIs. `engine/src/tuple.rs` has the format.
"""

from __future__ import annotations

import operator
import re
import struct
import uuid
from typing import Any, Union

from .settings import BytesLike, as_bytes

#: The maximum nesting of tuples inside the outermost one.
_DEPTH_MAX = 32

_NULL, _BYTES, _TEXT, _TUPLE, _INT_ZERO, _DOUBLE, _FALSE, _TRUE, _UUID = 0x00, 0x01, 0x02, 0x05, 0x14, 0x21, 0x26, 0x27, 0x30
_ESCAPED_NULL = b"\x00\xff"
_STRING_END = re.compile(rb"\x00(?!\xff)")
_SIGN_BIT = 1 << 63
_ALL_BITS = (1 << 64) - 1

Elements = Union[tuple[Any, ...], list[Any]]


def pack(elements: Elements) -> bytes:
    """Encodes a tuple as a key. Keys sort as their tuples do, element by element.

    Elements of different types sort in this order: None, bytes, str, nested tuple, int, float,
    bool, `uuid.UUID`. So `1` and `1.0` are different keys, as are `0.0` and `-0.0`. The magnitude of
    an int must fit in 64 bits. A NumPy number or boolean is packed as its Python value; where NumPy
    still lets a boolean be an index, it is packed as an int.
    """
    if not isinstance(elements, (tuple, list)):
        raise TypeError(f"pack takes a tuple, not {type(elements).__name__}; for one element write (element,)")
    return b"".join([_pack_element(element, 0) for element in elements])


def pack_range(prefix: Elements) -> tuple[bytes, bytes]:
    """Returns `lower` and `upper` for all tuples that begin with `prefix` and are longer.

    Use it instead of a scan of `pack(prefix)`, which for `("a",)` also matches `("a\\0b",)`.
    """
    packed = pack(prefix)
    return packed + b"\x00", packed + b"\xff"


def unpack(key: BytesLike) -> tuple[Any, ...]:
    """Decodes a key made by `pack`. Raises `ValueError` for any other bytes."""
    return _unpack_tuple(as_bytes(key), 0, 0)[0]


def _pack_element(element: Any, depth: int) -> bytes:
    if isinstance(element, str):
        return _pack_string(_TEXT, element.encode())
    if isinstance(element, bool):
        return bytes([_TRUE if element else _FALSE])
    if isinstance(element, (bytes, bytearray, memoryview)):
        return _pack_string(_BYTES, bytes(element))
    if element is None:
        return _ESCAPED_NULL if depth else b"\x00"
    if isinstance(element, float):
        bits = int.from_bytes(struct.pack(">d", element), "big")
        return struct.pack(">BQ", _DOUBLE, bits ^ (_ALL_BITS if bits & _SIGN_BIT else _SIGN_BIT))
    if isinstance(element, (tuple, list)):
        if depth == _DEPTH_MAX:
            raise ValueError(f"tuples are nested more than {_DEPTH_MAX} deep")
        return b"%c%b\x00" % (_TUPLE, b"".join([_pack_element(inner, depth + 1) for inner in element]))
    if isinstance(element, uuid.UUID):
        return bytes([_UUID]) + element.bytes
    # This includes the booleans of older versions of NumPy, whose stored keys must not change.
    if hasattr(element, "__index__"):
        return _pack_int(operator.index(element))
    # NumPy's booleans, and its floats that are no `float`, but convert exactly.
    if getattr(getattr(element, "dtype", None), "char", None) in ("?", "e", "f") and getattr(element, "shape", None) == ():
        return _pack_element(element.item(), depth)
    name = f"{type(element).__module__}.{type(element).__name__}".removeprefix("builtins.")
    raise TypeError(f"a tuple may hold None, bytes, str, tuple, int, float, bool and UUID, not {name}")


def _pack_string(code: int, data: bytes) -> bytes:
    return b"%c%b\x00" % (code, data.replace(b"\x00", _ESCAPED_NULL))


def _pack_int(number: int) -> bytes:
    length = (number.bit_length() + 7) // 8
    if length > 8:
        raise ValueError(f"an integer in a tuple has {number.bit_length()} bits; the limit is 64")
    if number < 0:
        return bytes([_INT_ZERO - length]) + (number + (1 << 8 * length) - 1).to_bytes(length, "big")
    return bytes([_INT_ZERO + length]) + number.to_bytes(length, "big")


def _invalid(what: str, at: int) -> ValueError:
    return ValueError(f"not a packed tuple: {what} at byte {at}")


def _unpack_tuple(data: bytes, at: int, depth: int) -> tuple[tuple[Any, ...], int]:
    """Returns the elements from `at` on, and the offset after them."""
    elements: list[Any] = []
    while at < len(data):
        element: Any
        if depth and data[at] == _NULL:
            if not data.startswith(_ESCAPED_NULL, at):
                return tuple(elements), at + 1
            element, at = None, at + 2
        elif data[at] == _TUPLE:
            if depth == _DEPTH_MAX:
                raise _invalid("tuples nested too deeply", at)
            element, at = _unpack_tuple(data, at + 1, depth + 1)
        else:
            element, at = _unpack_scalar(data, at)
        elements.append(element)
    if depth:
        raise _invalid("a nested tuple without an end", at)
    return tuple(elements), at


def _unpack_scalar(data: bytes, at: int) -> tuple[Any, int]:
    code = data[at]
    if code in (_BYTES, _TEXT):
        end = _STRING_END.search(data, at + 1)
        if end is None:
            raise _invalid("a truncated element", at)
        string = data[at + 1 : end.start()].replace(_ESCAPED_NULL, b"\x00")
        try:
            return (string if code == _BYTES else string.decode()), end.end()
        except UnicodeDecodeError:
            raise _invalid("text that is not UTF-8", at) from None
    if (length := abs(code - _INT_ZERO)) <= 8:
        digits = _body(data, at, length)
        if digits.startswith(b"\xff" if code < _INT_ZERO else b"\x00"):
            raise _invalid("an integer with a leading zero", at)
        return int.from_bytes(digits, "big") - (256**length - 1 if code < _INT_ZERO else 0), at + 1 + length
    if code == _DOUBLE:
        bits = int.from_bytes(_body(data, at, 8), "big")
        bits ^= _SIGN_BIT if bits & _SIGN_BIT else _ALL_BITS
        return struct.unpack(">d", bits.to_bytes(8, "big"))[0], at + 9
    if code == _UUID:
        return uuid.UUID(bytes=_body(data, at, 16)), at + 17
    if code in (_NULL, _FALSE, _TRUE):
        return (None if code == _NULL else code == _TRUE), at + 1
    raise _invalid("an unsupported type code", at)


def _body(data: bytes, at: int, length: int) -> bytes:
    body = data[at + 1 : at + 1 + length]
    if len(body) < length:
        raise _invalid("a truncated element", at)
    return body
