"""Python API: classes, functions and signatures, from the interpreter that has the package installed."""

from __future__ import annotations

import json
import subprocess

# Runs in that interpreter, which cannot import from this directory.
PROGRAM = r'''
import importlib, inspect, json, re

SPECIAL = """getitem setitem delitem contains iter next len enter exit aenter aexit aiter anext bool await""".split()
names = {}

def sign(what):
    try:
        return re.sub(r" at 0x[0-9a-f]+", "", str(inspect.signature(what)))
    except (TypeError, ValueError):
        return "?"

def add_class(path, cls):
    names[path] = "class(" + ", ".join(base.__name__ for base in cls.__mro__[1:] if base is not object) + ")"
    if not issubclass(cls, BaseException):
        names[path + ".()"] = sign(cls)
    members = getattr(inspect, "getmembers_static", inspect.getmembers)
    for name, of in members(cls):
        if name.startswith("_") and name.strip("_") not in SPECIAL:
            continue
        if not any(name in vars(base) for base in cls.__mro__ if base.__module__.startswith("corering")):
            continue
        raw = of.__func__ if isinstance(of, (staticmethod, classmethod)) else of
        if callable(raw):
            names[f"{path}.{name}"] = ("async " if inspect.iscoroutinefunction(raw) else "") + sign(raw)
        elif isinstance(of, property):
            names[f"{path}.{name}"] = "property " + sign(of.fget).partition("->")[2].strip()
        else:
            names[f"{path}.{name}"] = type(of).__name__ + (" " + repr(of) if isinstance(of, (int, str, float, bool)) else "")

def add_module(name):
    module = importlib.import_module(name)
    for key, of in vars(module).items():
        if key.startswith("_") and key != "__version__" or inspect.ismodule(of):
            continue
        if hasattr(module, "__all__") and key not in module.__all__:
            continue
        home = getattr(of, "__module__", name)
        if home.split(".")[0] != "corering" or name != "corering" and home != name:
            continue
        path = f"python.{name}.{key}"
        if inspect.isclass(of):
            add_class(path, of)
        elif callable(of):
            names[path] = ("async " if inspect.iscoroutinefunction(of) else "") + sign(of)
        elif isinstance(of, (int, str, float, bool)):
            names[path] = repr(of)

for name in ("corering", "corering.aio", "corering.recipes"):
    add_module(name)
print(json.dumps(names))
'''


def take(python: str) -> dict[str, str]:
    stdout = subprocess.run([python, "-c", PROGRAM], check=True, capture_output=True, text=True, cwd="/").stdout
    names: dict[str, str] = json.loads(stdout)
    return names
