"""The tuple encoding, against the vectors that all languages share."""

from __future__ import annotations

import importlib
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Callable

import corering
import pytest

VECTORS = Path(__file__).resolve().parents[3] / "engine" / "tests" / "tuple_vectors.txt"
LINES = [line.split(" ") for line in VECTORS.read_text().splitlines() if line and not line.startswith("#")]

WORDS = {"null": None, "false": False, "true": True}
PARSERS: dict[str, Callable[[str], object]] = {
    "b": bytes.fromhex,
    "s": lambda text: bytes.fromhex(text).decode(),
    "i": int,
    "d": float,
    "u": uuid.UUID,
}


def parse(tokens: Iterator[str]) -> tuple[Any, ...]:
    elements: list[object] = []
    for token in tokens:
        if token == ")":
            break
        elements.append(parse(tokens) if token == "(" else WORDS[token] if token in WORDS else PARSERS[token[0]](token[2:]))
    return tuple(elements)


def test_the_valid_vectors() -> None:
    valid = [line for line in LINES if line[0] != "invalid"]
    assert len(valid) > 40
    for packed, *tokens in valid:
        key, elements = bytes.fromhex(packed.strip("-")), parse(iter(tokens))
        assert corering.pack(elements) == key
        # `repr` tells 0, 0.0, -0.0 and False apart.
        assert repr(corering.unpack(key)) == repr(elements)


def test_the_invalid_vectors() -> None:
    invalid = [line[1] for line in LINES if line[0] == "invalid"]
    assert len(invalid) > 10
    for packed in invalid:
        with pytest.raises(ValueError, match=r"not a packed tuple: .* at byte \d+"):
            corering.unpack(bytes.fromhex(packed))


def test_what_cannot_be_packed_is_refused() -> None:
    wrong: Any
    for wrong in ("text", b"bytes", ({},), (1j,)):
        with pytest.raises(TypeError):
            corering.pack(wrong)
    nested: tuple[Any, ...] = ()
    for _ in range(32):
        nested = (nested,)
    assert corering.unpack(corering.pack(nested)) == nested
    for wrong in ((2**64,), (-(2**64),), (nested,), ("\ud800",)):
        with pytest.raises(ValueError):
            corering.pack(wrong)


def test_a_range_holds_the_extensions_of_a_tuple(db: corering.Database) -> None:
    inside = [("a", None), ("a", -300), ("a", 2), ("a", 10, "x"), ("a", True)]
    db.update((corering.pack(elements), b"") for elements in [*inside, ("a",), ("a\0b", 1), ("b", 1)])
    lower, upper = corering.pack_range(("a",))
    assert [corering.unpack(key) for key in db.keys(lower=lower, upper=upper)] == inside


def test_numpy_scalars_are_packed_as_their_values() -> None:
    numpy = importlib.import_module("numpy")
    scalars = (numpy.float16(1.5), numpy.float32(-0.25), numpy.float64(0.1), numpy.bool_(True), numpy.uint8(7))
    assert corering.pack(scalars) == corering.pack((1.5, -0.25, 0.1, 1 if hasattr(numpy.bool_, "__index__") else True, 7))
    with pytest.raises(TypeError, match="not numpy.complex64"):
        corering.pack((numpy.complex64(1),))
