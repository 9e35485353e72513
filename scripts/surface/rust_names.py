"""Rust: the declarations and methods that `cargo doc` shows for the names at the root of `corering_engine`."""

from __future__ import annotations

import html
import re
from pathlib import Path

from text import words

ITEM_LINK = re.compile(r'<a class="(?:struct|enum|trait|constant|fn|type)" href="([^"]+)"')
METHOD = re.compile(r'<section id="(?:method|tymethod)\.(\w+)" class="method".*?<h4 class="code-header">(.*?)</h4>', re.DOTALL)
#: Former names that are still exported, with the item that each stands for.
ALIASES = {"Life": "Epoch", "Held": "WorkingCopy", "Found": "RecoveryOutcome"}


def plain(page: str) -> str:
    return words(html.unescape(re.sub(r"<[^>]+>", "", page)))


def comparable(declaration: str) -> str:
    """Removes what callers do not depend on: parameter names, the choice between an item's names, and rustdoc's layout."""
    declaration = declaration.replace(" ⓘ", "")
    for former, name in ALIASES.items():
        declaration = re.sub(rf"\b{former}\b", name, declaration)
    if re.match(r"(pub )?(const |async )?fn |pub trait ", declaration):
        declaration = re.sub(r"(?<=[(,]) ?(?:mut )?[a-z_][a-z0-9_]*: ", " ", declaration)
    # rustdoc expands aliases and moves bounds when it inlines an item of another crate.
    declaration = re.sub(r"= (\d+); // \w+$", r"= \1;", declaration.replace(", Error>", ">"))
    declaration = re.sub(r"<(\w+)>(\(.*?)where \1(: .*),$", r"<\1\3>\2", declaration)
    return re.sub(r",? ?\)", ")", declaration.replace("( ", "("))


def take(doc: Path) -> dict[str, str]:
    # The summaries beside the items have links, too.
    items = re.findall(r"<dt\b.*?</dt>", (doc / "index.html").read_text(), flags=re.DOTALL)
    names = {}
    for page in sorted(doc / link for item in items for link in ITEM_LINK.findall(item)):
        kind, _, name = page.stem.partition(".")
        text = page.read_text()
        declared = re.search(r'<pre class="rust item-decl">(.*?)</pre>', text, flags=re.DOTALL)
        names[f"rust.{name}"] = re.sub(r"\d+ (?:fields|variants)", "", plain(declared[1])) if declared else kind
        inherent = text.partition('id="trait-implementations"')[0]
        names.update({f"rust.{name}.{anchor}": plain(method) for anchor, method in METHOD.findall(inherent)})
    for former, name in ALIASES.items():
        own = {key: value for key, value in names.items() if key.split(".")[1] == name}
        names.update({key.replace(name, former, 1): value for key, value in own.items()})
    return names
