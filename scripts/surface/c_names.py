"""C API: functions, constants, compiled struct layouts, and the shared library's exports."""

from __future__ import annotations

import re
import subprocess
import tempfile
from pathlib import Path

from text import output, words


def header(path: Path) -> dict[str, str]:
    text = re.sub(r"/\*.*?\*/|//[^\n]*", "", path.read_text(), flags=re.DOTALL)
    names = {f"c.define.{name}": words(value) for name, value in re.findall(r"^#define (CORERING_\w+) +(\S.*)$", text, flags=re.MULTILINE)}
    plain = re.sub(r"^#.*$", "", text, flags=re.MULTILINE)
    for body in re.findall(r"enum \w+\s*(?::\s*\w+)?\s*\{(.*?)\}", plain, flags=re.DOTALL):
        names.update({f"c.constant.{name}": value for name, value in re.findall(r"(CORERING_\w+)\s*=\s*(-?\w+)", body)})
    functions = re.findall(r"^([\w \*]+?[ \*])(corering_\w+)\(([^;{]*?)\);", plain, flags=re.MULTILINE | re.DOTALL)
    for return_type, name, arguments in functions:
        names[f"c.function.{name}"] = words(f"{return_type}({arguments})").replace("* ", "*")
    return {**names, **layouts(path, plain)}


def layouts(path: Path, plain: str) -> dict[str, str]:
    """Returns struct sizes and field offsets, printed by a generated C program."""
    program = ["#include <stdio.h>", f'#include "{path.resolve()}"', "int main(void) {"]
    for name, body in re.findall(r"typedef struct (corering_\w+)\s*\{(.*?)\}\s*\1;", plain, flags=re.DOTALL):
        program.append(f'printf("{name} %zu\\n", sizeof({name}));')
        for line in body.split(";"):
            field = re.match(r"\s*(.*?[ \*])(\w+)(\[\w+\])?\s*$", line, flags=re.DOTALL)
            if field:
                kind = words(field[1] + (field[3] or ""))
                extent = f"offsetof({name}, {field[2]}), sizeof((({name}*)0)->{field[2]})"
                program.append(f'printf("{name}.{field[2]} %zu+%zu {kind}\\n", {extent});')
    program.append("return 0; }")
    with tempfile.TemporaryDirectory() as work:
        source = Path(work, "layouts.c")
        source.write_text("\n".join(program))
        subprocess.run(["cc", "-o", f"{work}/layouts", source], check=True)
        lines = output(f"{work}/layouts").splitlines()
    return {f"c.struct.{name}": value for name, _, value in (line.partition(" ") for line in lines)}


def library(path: Path) -> dict[str, str]:
    soname = re.search(r"soname: \[(.*?)\]", output("readelf", "-dW", path))
    names = {"c.soname": soname[1] if soname else ""}
    for line in output("nm", "-D", "--defined-only", path).splitlines():
        _, kind, name = line.split()
        names[f"c.symbol.{name}"] = kind
    versions = re.findall(r"GLIBC_([\d.]+)", output("objdump", "-T", path))
    names["c.needs.glibc"] = max(versions, key=lambda version: [int(part) for part in version.split(".")])
    return names
