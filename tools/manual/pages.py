"""Expands the markers in the repository's Markdown, and adapts pages that are written for GitHub's renderer to Zensical's."""

import os
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from . import commands, metrics, options, python_api, s3
from .common import ROOT, ManualError, Program, Request

GENERATORS: dict[str, Callable[[Request], Iterator[str]]] = {
    "commands": commands.commands,
    "admin-routes": commands.admin_routes,
    "admin-commands": commands.admin_commands,
    "options": options.options,
    "metrics": metrics.metrics,
    "operations": s3.operations,
    "python": python_api.python_api,
}
# A marker, and the list of notes directly below it.
MARKER = re.compile(r"^<!-- generated: ([\w-]+) ?(.*?) -->\n((?:(?:- |  ).*\n)*)", re.M)
# A paragraph that tells readers of the unexpanded page where the reference is.
SOURCE_ONLY = re.compile(r"^<!-- source only -->\n(?:.+\n)+\n?", re.M)
CODE = r"(?P<code>^ *```.*?^ *```$|`[^`]+`)"
LINK = r"(?P<image>!?)\[(?P<label>(?:[^\[\]`]|`[^`]*`)*)\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)]*)?\)"
CONTENTS = Path("docs/README.md")


def parse_notes(text: str) -> dict[str, str]:
    notes: dict[str, str] = {}
    for item in re.split(r"^- ", text, flags=re.M)[1:]:
        match = re.fullmatch(r"((?:`[^`]+`(?:, )?)+): (.*)", " ".join(item.split()))
        if not match:
            raise ManualError(f"a note must have the form \"- `name`: text\": {item.strip()}")
        notes |= dict.fromkeys(re.findall(r"`([^`]+)`", match[1]), match[2])
    return notes


def expand(page: Path, program: Program) -> str:
    def generate(marker: re.Match[str]) -> str:
        if marker[1] not in GENERATORS:
            raise ManualError(f"unknown marker `{marker[1]}`; the markers are {', '.join(GENERATORS)}")
        request = Request(program, marker[2], parse_notes(marker[3]))
        text = "\n\n".join(GENERATORS[marker[1]](request))
        if stale := sorted(request.notes.keys() - request.used_notes):
            raise ManualError(f"there is a note on `{stale[0]}`, which the code does not have")
        return text + "\n"

    try:
        return MARKER.sub(generate, SOURCE_ONLY.sub("", (ROOT / page).read_text()))
    except ManualError as error:
        raise ManualError(f"{page}: {error}") from None


def navigation() -> tuple[list[Any], list[Path]]:
    """Returns the site's navigation and its pages: a section for each heading of the table of contents, with the page that starts each list item."""
    sections: list[Any] = []
    pages = [CONTENTS]
    for title, body in re.findall(r"^## (.*)\n((?:(?!## ).*\n)*)", (ROOT / CONTENTS).read_text(), re.M):
        entries: list[Any] = []
        group = entries
        for subtitle, label, link in re.findall(r"^### (.*)|^- \[(.*?)\]\((.*?)\)", body, re.M):
            if subtitle:
                group = []
                entries.append({subtitle: group})
                continue
            page = Path(os.path.normpath(CONTENTS.parent / link))
            if not (ROOT / page).is_file():
                raise ManualError(f"{CONTENTS} lists {link}, which does not exist")
            numbered = sorted(path.relative_to(ROOT) for path in (ROOT / page.parent).glob("[0-9]*.md")) if page.name == "README.md" else []
            group.append({label: [str(path) for path in (page, *numbered)] if numbered else str(page)})
            pages += [page, *numbered]
        sections.append({title: entries})
    next(iter(sections[0].values())).append({"All pages": str(CONTENTS)})
    if unlisted := sorted({path.relative_to(ROOT) for path in (ROOT / "docs").rglob("*.md")} - set(pages)):
        raise ManualError(f"{unlisted[0]} is not listed in {CONTENTS}")
    return sections, pages


def adapt_links(page: Path, text: str, pages: list[Path], destination: Path) -> str:
    """Copies the images and source files that a page links to. Links between pages are left for Zensical to check."""

    def adapt(link: re.Match[str]) -> str:
        if link["code"]:
            return link[0]
        target = Path(os.path.normpath(page.parent / link["path"]))
        if target in pages:
            return link[0]
        if not (ROOT / target).exists() or target.parts[:1] == ("..",):
            raise ManualError(f"{page} links to {link['path']}, which does not exist")
        if target.suffix == ".md":
            raise ManualError(f"{page} links to {link['path']}, which is not listed in {CONTENTS}")
        if (ROOT / target).is_dir():
            return link["label"] if str(target) in link["label"] else f"{link['label']} (`{target}`)"
        (destination / target).parent.mkdir(parents=True, exist_ok=True)
        if link["image"]:
            shutil.copyfile(ROOT / target, destination / target)
            return link[0]
        # The suffix makes browsers show the file, and the byte order mark tells them its encoding.
        (destination / f"{target}.txt").write_text((ROOT / target).read_text(), encoding="utf-8-sig")
        return f"[{link['label']}]({link['path']}.txt)"

    return re.sub(f"{CODE}|{LINK}", adapt, text, flags=re.M | re.S)


def adapt_blocks(text: str) -> str:
    """Python-Markdown needs four spaces of indentation inside a list item, and a blank line after an item with several blocks."""
    lines: list[str] = []
    indent = 0
    is_fenced = has_blocks = False
    for line in text.splitlines():
        item = None if is_fenced else re.match(r"(- |\d+\. )", line)
        if item:
            if indent and has_blocks and lines[-1]:
                lines.append("")
            indent, has_blocks = len(item[1]), False
        elif indent and line.startswith(" " * indent):
            has_blocks |= not lines[-1]
            line = "    " + line[indent:]
        elif line:
            indent = 0
        is_fenced ^= line.lstrip().startswith("```")
        if line.startswith("|") and not is_fenced:
            # In a table, GitHub needs `\|` inside code spans, and Python-Markdown would show the backslash.
            line = re.sub(r"`[^`]*`", lambda span: span[0].replace(r"\|", "|"), line)
        lines.append(line)
    return "\n".join(lines) + "\n"
