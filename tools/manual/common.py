"""What the generators of the references share: access to the program and the Rust sources, and Markdown output."""

import json
import re
import subprocess
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]


class ManualError(Exception):
    """A fault in a page or in a source that a reference is generated from."""


class Program:
    """The `tenfour` binary."""

    def __init__(self, path: Path) -> None:
        self.path = path.resolve()

    def run(self, *arguments: str) -> str:
        # The environment is empty because `--help` shows the values of variables, and `config show` applies them.
        result = subprocess.run([self.path, *arguments], env={}, capture_output=True, text=True, timeout=60)
        if result.returncode != 0:
            raise ManualError(f"`tenfour {' '.join(arguments)}` failed: {result.stderr.strip()}")
        return result.stdout

    @cached_property
    def openapi(self) -> Any:
        return json.loads(self.run("openapi"))


@dataclass
class Request:
    """A `<!-- generated: KIND ARGUMENT -->` marker in a page, with the notes below it, by the name of the entry that they add to."""

    program: Program
    argument: str
    notes: dict[str, str]
    used_notes: set[str] = field(default_factory=set)

    def note(self, name: str) -> str:
        self.used_notes.add(name)
        return self.notes.get(name, "")

    def describe(self, name: str, text_from_code: str) -> str:
        """Returns the code's description of an entry, followed by the page's note. At least one of them must exist."""
        separator = "\n\n" if "\n\n" in text_from_code else " "
        text = f"{sentence(text_from_code)}{separator}{self.note(name)}".strip()
        if not text:
            raise ManualError(f"`{name}` has no description: give it a doc comment, or a note below the marker")
        return text


@dataclass
class Field:
    """A field of a Rust struct."""

    name: str
    type: str
    doc: str
    attributes: str


def rust_source(path: str | Path) -> str:
    """Returns a Rust file without its unit tests."""
    return (ROOT / path).read_text().split("#[cfg(test)]\nmod tests")[0]


def rust_fields(source: str, struct: str = r"\w+") -> list[Field]:
    """Returns the fields of the structs whose names match `struct`. Relies on rustfmt's layout."""
    fields = []
    for body in re.findall(rf"^(?:pub(?:\(\w+\))? )?struct {struct} {{\n(.*?)^}}", source, re.M | re.S):
        for prefix, name, rust_type in re.findall(r"(.*?)^    (?:pub(?:\(\w+\))? )?(\w+): ([^\n]+),$", body, re.M | re.S):
            doc = "\n".join(re.findall(r"^    /// ?(.*)", prefix, re.M))
            fields.append(Field(name, rust_type, doc, re.sub(r"//.*", "", prefix)))
    return fields


def expect_some(items: Sequence[object], what: str, path: str) -> None:
    """Guards against a refactoring that would silently leave a reference empty."""
    if not items:
        raise ManualError(f"found no {what} in {path}: if the code has moved or changed its form, update tools/manual")


def sentence(text: str) -> str:
    text = text.strip()
    return text if not text or text.endswith((".", ":")) else text + "."


def escape(text: str) -> str:
    """Makes plain text safe as Markdown, and leaves its code spans alone."""
    parts = re.split(r"(`[^`]*`)", text)
    # Flags become code, as on the other pages.
    plain = [re.sub(r"(?<![\w-])--[a-z][a-z0-9-]*", r"`\g<0>`", re.sub(r"[*\[\]]", r"\\\g<0>", part).replace("<", "&lt;")) for part in parts]
    return "".join(part if index % 2 else plain[index] for index, part in enumerate(parts))


def code_list(names: Iterable[object]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def definition(term: str, text: str) -> str:
    """Returns an entry of a definition list. Unlike a table with long cells, it is readable on a phone."""
    return f"{term}\n:   " + re.sub(r"\n(?=.)", "\n    ", text.strip())


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in (header, *rows)]
    return "\n".join([lines[0], "|---" * len(header) + "|", *lines[1:]])
