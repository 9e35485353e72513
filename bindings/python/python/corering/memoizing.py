"""The decorator of `Cache.memoize`.

Guards: the key of a call depends only on the types and values of its arguments: not on the process,
on object identity, on the order of a set or dict, or on how the arguments were passed.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import decimal
import enum
import functools
import hashlib
import inspect
import os
import pathlib
import sys
import types
import uuid
import weakref
from collections import OrderedDict
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Callable, Optional, Protocol, TypeVar, Union, cast

from .warning import warn
from .working import finished

T = TypeVar("T")

if TYPE_CHECKING:
    from typing_extensions import ParamSpec

    from .caching import AsyncCache, Cache

    P = ParamSpec("P")
    R_co = TypeVar("R_co", covariant=True)

    class Memoized(Protocol[P, R_co]):
        """For a coroutine function, `invalidate` and `cache_clear` are awaited too."""

        def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R_co: ...
        def __get__(self, instance: object, owner: Optional[type] = None) -> Memoized[..., R_co]: ...
        def cache_key(self, *args: P.args, **kwargs: P.kwargs) -> bytes: ...
        def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> Any: ...
        def cache_clear(self) -> Any: ...


class Serializer(Protocol):
    def dumps(self, value: Any, /) -> Union[bytes, str]: ...
    def loads(self, data: bytes, /) -> Any: ...


#: The types of plain data, each before its base classes.
_PLAIN: tuple[type, ...] = (
    *(type(None), str, int, bytes, bytearray, float, complex, decimal.Decimal, uuid.UUID, pathlib.PurePath),
    *(datetime.datetime, datetime.time, datetime.date, datetime.timedelta, tuple, list, set, frozenset, OrderedDict, dict),
)


def _plain_content(value: Any, kind: Any) -> bytes:
    """The content as the methods of `kind` show it: the value's class, or one of its bases."""
    if isinstance(value, (bytes, bytearray)):
        return bytes(memoryview(value))
    if isinstance(value, str):
        return str.encode(value, "utf-8", "surrogatepass")
    if isinstance(value, int):
        return b"%x" % value
    if isinstance(value, (datetime.datetime, datetime.time)):
        return _encode((kind.isoformat(value), value.fold, getattr(value.tzinfo, "key", None)))
    if isinstance(value, (tuple, list, set, frozenset, dict)):
        parts = map(_encode, kind.items(value) if isinstance(value, dict) else kind.__iter__(value))
        return b"".join(parts if isinstance(value, (tuple, list, OrderedDict)) else sorted(parts))
    # These define no `__str__` of their own, or one that calls a method of the subclass.
    show = kind.__repr__ if kind in (float, complex) else kind.isoformat if kind is datetime.date else kind.__str__
    return _content(show(value))


def _added_attributes(value: object, base: type) -> dict[str, Any]:
    """The attributes of an instance of a subclass of `base`, except for the slots of `base`."""
    attributes = dict(getattr(value, "__dict__", {}))
    if base is tuple and hasattr(value, "_fields"):
        # Row factories give all their named tuples one class name.
        attributes["_fields"] = value._fields
    for kind in type(value).__mro__:
        # The subclasses within pathlib keep only caches in their slots.
        if kind not in base.__mro__ and (base is not pathlib.PurePath or kind.__module__ != base.__module__):
            slots = (name for name, member in vars(kind).items() if inspect.ismemberdescriptor(member))
            attributes.update({name: getattr(value, name) for name in slots if hasattr(value, name)})
    return attributes


def _dataclass_content(value: Any) -> bytes:
    kind, fields = type(value), {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if "__dataclass_fields__" not in vars(kind):
        return _encode({**_added_attributes(value, object), **fields})
    if inspect.signature(kind).parameters.keys() - fields.keys():
        # Arguments such as an `InitVar` end up in other attributes.
        added = _added_attributes(value, object)
        lazy = {name for name in added if isinstance(getattr(kind, name, None), functools.cached_property)}
        try:
            return _encode({**{name: added[name] for name in added.keys() - lazy}, **fields})
        except (TypeError, RecursionError):
            warn(f"only the fields of {kind.__name__} are part of its cache key; pass key=function to memoize")
    return _encode(fields)


def _content(value: Any) -> bytes:
    kind = type(value)
    if isinstance(value, enum.Enum):
        return _encode(value.value)
    if kind in _PLAIN:
        return _plain_content(value, kind)
    if base := next((base for base in _PLAIN if isinstance(value, base)), None):
        # A subclass may show only a part of its data, as Django's `QueryDict` does, or add to it.
        shown, stored, added = _plain_content(value, kind), _plain_content(value, base), _added_attributes(value, base)
        return _encode((shown, stored, added)) if added or shown != stored else shown
    if dataclasses.is_dataclass(kind):
        return _dataclass_content(value)
    raise TypeError(f"an argument of type {kind.__name__} has no stable cache key; pass key=function to memoize")


def _encode(value: object) -> bytes:
    content = _content(value)
    return f"{type(value).__module__}.{type(value).__qualname__}:{len(content)}:".encode() + content


def _has_unique_name(function: Callable[..., object]) -> bool:
    """Lambdas, bound methods and closures share their name with others that give different results."""
    name = getattr(function, "__name__", "<lambda>")
    captured = getattr(getattr(inspect.unwrap(function), "__code__", None), "co_freevars", ())
    return name != "<lambda>" and not inspect.ismethod(function) and set(captured) <= {name, "__class__"}


def _is_method_of_object(function: Callable[..., object]) -> bool:
    """A built-in or wrapped method shares its name with that of every object of its type."""
    inner = inspect.unwrap(function, stop=inspect.ismethod)
    owner = getattr(inner, "__self__", None)
    is_builtin = inspect.isbuiltin(inner) and owner is not None and not inspect.ismodule(owner) and not inspect.isclass(owner)
    return is_builtin or inspect.ismethod(inner)


def _is_variant(function: Callable[..., object]) -> bool:
    """A wrapper with variables of its own has the name of a function that exists beside it, and so may other wrappers."""
    inner = inspect.unwrap(function)
    has_variables = inner is not function and len(getattr(function, "__closure__", None) or ()) > 1
    return has_variables and getattr(inner, "__globals__", {}).get(function.__qualname__) is inner


def _code_content(code: types.CodeType) -> tuple[object, ...]:
    constants = [_code_content(it) if isinstance(it, types.CodeType) else repr(it) if it is ... else it for it in code.co_consts]
    return code.co_code, code.co_names, constants


def _variables(function: types.FunctionType) -> list[object]:
    """The values in a closure, except for the function itself."""
    values = []
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or ()):
        with contextlib.suppress(ValueError):
            if name != function.__code__.co_name:
                values.append(cell.cell_contents)
    return values


def _captured(value: Any, seen: dict[int, object]) -> bytes:
    """A digest of the plain data and the code that `value` refers to. Other objects count by their
    type, because a harmless redefinition has its own locks and connections.
    """
    kind = type(value)
    parts: Iterable[object] = ()
    if id(value) in seen:
        return b""
    if kind in (tuple, list, set, frozenset, dict, OrderedDict):
        parts = list(value.items() if isinstance(value, dict) else value)
    elif kind in _PLAIN:
        return _encode(value)
    elif kind is types.FunctionType:
        parts = (*_variables(value), value.__defaults__, value.__kwdefaults__, _encode(_code_content(value.__code__)))
    elif kind is functools.partial:
        parts = value.func, value.args, value.keywords
    elif kind is types.MethodType:
        parts = value.__func__, value.__self__
    elif issubclass(kind, (type, types.BuiltinFunctionType, types.ModuleType)):
        parts = (value.__name__,)
    elif issubclass(kind, enum.Enum):
        parts = (value.value,)
    elif issubclass(kind, tuple):
        parts = value
    elif dataclasses.is_dataclass(kind):
        parts = [getattr(value, field.name, None) for field in dataclasses.fields(kind)]
    seen[id(value)] = value
    digests = [_captured(part, seen) for part in parts]
    del seen[id(value)]
    return hashlib.sha256(_encode((kind.__qualname__, sorted(digests) if kind in (set, frozenset, dict) else digests))).digest()


def _wrapper_digest(function: Any) -> bytes:
    """Omits the innermost function, which its name and its arguments stand for."""
    inner = inspect.unwrap(function)
    # The data may be nested too deeply, or be changed by another thread.
    with contextlib.suppress(RuntimeError, TypeError):
        return _captured(function, {id(inner): inner})
    return b""


def _origin(function: Callable[..., object]) -> str:
    """The function's module. All scripts have one name, so their path stands for it, or else the function's code."""
    module, inner = function.__module__, inspect.unwrap(function)
    if module not in ("__main__", "__mp_main__", "<run_path>"):
        return module
    script: dict[str, Any] = getattr(inner, "__globals__", None) or getattr(sys.modules.get(module), "__dict__", {})
    spec, file = script.get("__spec__"), inner.__code__.co_filename if inspect.isfunction(inner) else script.get("__file__")
    if spec is not None and spec.name != "__main__":
        return str(spec.name)
    if file and os.path.isfile(file) and not file.startswith(("/dev/fd/", "/dev/stdin", "/proc/")):
        return str(os.path.abspath(file))
    return hashlib.sha256(_encode(_code_content(inner.__code__))).hexdigest() if inspect.isfunction(inner) else module


@dataclasses.dataclass
class Memoizer:
    """Decorates a function, and gives it `invalidate(*args)`, `cache_clear()` and `cache_key(*args)`."""

    cache: Cache
    async_cache: Callable[[], AsyncCache]
    name: Optional[str]
    key: Optional[Callable[..., object]]
    serializer: Serializer
    options: dict[str, Any]

    def __call__(self, function: Callable[P, T]) -> Memoized[P, T]:
        if self.name is None and not _has_unique_name(function):
            raise TypeError(f"{function!r} has no unique name; pass name= to memoize")
        if self.name is None and _is_method_of_object(function):
            warn(f"{function!r} shares its cached results with that method of all objects of its type; pass name= to memoize")
        name = f"{_origin(function)}.{function.__qualname__}" if self.name is None else self.name
        is_rival = self.name is None and self._replaces_another(name, function)
        if self.name is None and _is_variant(function):
            warn(f"{function!r} shares its cached results with the function that it wraps; pass name= to memoize")
        elif is_rival:
            warn(f"{function!r} shares its cached results with a different closure of that name; pass name= to memoize")
        prefix, signature = f"memoize:{name}\0".encode(errors="surrogateescape"), inspect.signature(function)
        call = cast(Callable[..., Any], function)

        def cache_key(*args: Any, **kwargs: Any) -> bytes:
            bound = signature.bind(*args, **kwargs)
            bound.apply_defaults()
            identity = dict(bound.arguments) if self.key is None else self.key(*bound.args, **bound.kwargs)
            return prefix + hashlib.sha256(_encode(identity)).digest()

        def cached(*args: Any, **kwargs: Any) -> Any:
            def load() -> bytes:
                return self._dump(finished(call(*args, **kwargs)))

            return self.serializer.loads(self.cache.get_or_load(cache_key(*args, **kwargs), load, **self.options))

        async def cached_async(*args: Any, **kwargs: Any) -> Any:
            async def load() -> bytes:
                return self._dump(await call(*args, **kwargs))

            return self.serializer.loads(await self.async_cache().get_or_load(cache_key(*args, **kwargs), load, **self.options))

        def invalidate(*args: Any, **kwargs: Any) -> bool:
            return self.cache.invalidate(cache_key(*args, **kwargs))

        async def invalidate_async(*args: Any, **kwargs: Any) -> bool:
            return await self.async_cache().invalidate(cache_key(*args, **kwargs))

        async def clear_async() -> None:
            await self.async_cache().clear(prefix)

        is_async = inspect.iscoroutinefunction(call)
        wrapper: Any = functools.wraps(call)(cached_async if is_async else cached)
        wrapper.cache_key = cache_key
        wrapper.invalidate = invalidate_async if is_async else invalidate
        wrapper.cache_clear = clear_async if is_async else functools.partial(self.cache.clear, prefix)
        return cast("Memoized[P, T]", wrapper)

    def _replaces_another(self, name: str, function: Callable[..., object]) -> bool:
        """Records `function`, and returns whether the last one of that name had other variables."""
        memoized, key, digest = self.cache._db._home.memoized, (self.cache._keyspace, name), _wrapper_digest(function)
        last = memoized.get(key)
        memoized[key] = digest, weakref.ref(function) if inspect.isfunction(function) else lambda: None
        if last is None or last[0] == digest:
            return False
        # Both may refer to one object that has changed since.
        earlier = last[1]()
        return earlier is None or _wrapper_digest(earlier) != digest

    def _dump(self, value: object) -> bytes:
        data = self.serializer.dumps(value)
        return data.encode() if isinstance(data, str) else data
