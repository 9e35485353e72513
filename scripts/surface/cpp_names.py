"""C++ API: the public declarations that clang finds in the namespace `corering`."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path
from typing import Any

from text import words

SOURCE = """#include <corering.hpp>
#include <corering/recipes.hpp>
#if __has_include(<corering/services.hpp>)
#include <corering/services.hpp>
#endif
"""
CLASSES = {"CXXRecordDecl", "ClassTemplateDecl"}
MEMBERS = {"CXXMethodDecl", "CXXConstructorDecl", "FieldDecl", "FunctionDecl", "FunctionTemplateDecl", "VarDecl", "TypeAliasDecl"}


def take(include: Path) -> dict[str, str]:
    command = ["clang++", "-std=c++17", "-I", str(include), "-fsyntax-only", "-Xclang", "-ast-dump=json", "-x", "c++", "-"]
    tree = json.loads(subprocess.run(command, input=SOURCE, check=True, capture_output=True, text=True).stdout)
    names: dict[str, str] = {}
    for node in tree.get("inner", []):
        if node.get("kind") == "NamespaceDecl" and node.get("name") == "corering":
            walk(node, "", names)
    return names


def walk(node: dict[str, Any], path: str, names: dict[str, str]) -> None:
    access = "private" if node.get("tagUsed") == "class" else "public"
    for child in node.get("inner", []):
        kind, name = child.get("kind"), child.get("name", "")
        if kind == "AccessSpecDecl":
            access = child.get("access", access)
        elif access != "public" or child.get("isImplicit") or not name or name == "detail" or name.startswith("~"):
            continue
        elif kind == "NamespaceDecl" or (kind in CLASSES and child.get("inner")):
            if kind != "NamespaceDecl":
                add(path + name, child, names)
            walk(child, path + name + ("<>::" if kind == "ClassTemplateDecl" else "::"), names)
        elif kind in MEMBERS:
            add(path + name, declared(child), names)


def declared(node: dict[str, Any]) -> dict[str, Any]:
    """Returns the function declaration inside a function template, or else the node itself."""
    if node["kind"] != "FunctionTemplateDecl":
        return node
    inner: list[dict[str, Any]] = node.get("inner", [])
    return next((child for child in inner if "Decl" in child.get("kind", "") and child.get("type")), node)


def add(path: str, node: dict[str, Any], names: dict[str, str]) -> None:
    """Records a declaration. Overloads are numbered in header order."""
    name, number = f"cpp.{path}", 1
    kind = words(node.get("type", {}).get("qualType", "") or node["kind"])
    defaults = sum(part.get("kind") == "ParmVarDecl" and "init" in part for part in node.get("inner", []))
    if defaults:
        kind += f" [{defaults} by default]"
    while name in names and names[name] != kind:
        number += 1
        name = re.sub(r"#\d+$", "", name) + f"#{number}"
    names[name] = kind
