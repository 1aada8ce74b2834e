"""The references of the command line, from `--help`, and of the admin API, from `tenfour openapi`."""

import re
import textwrap
from collections.abc import Iterator
from typing import Any

from .common import ManualError, Program, Request, code_list, definition, escape, expect_some, sentence, table

API_PREFIX = "/-/admin/v1/"
# The section of `--help` that many commands have in common.
SHARED_SECTION = "Cluster and output"


def parse_help(text: str) -> tuple[str, str, dict[str, dict[str, str]]]:
    """Returns a command's description, its usage, and the entries of each section. Handles both of clap's layouts."""
    description, _, rest = text.partition("Usage: ")
    usage, *titles_and_bodies = re.split(r"^(\S.*):\n", rest, flags=re.M)
    sections = {}
    for title, body in zip(titles_and_bodies[::2], titles_and_bodies[1::2]):
        entries = {}
        for entry in re.split(r"\n(?= {2,6}\S)", body):
            term, *explanation = re.split(r"\s{2,}", entry.strip())
            if term not in ("help", "-h, --help", "-V, --version"):
                entries[term] = " ".join(explanation)
        sections[title] = entries
    return description.strip(), textwrap.dedent("       " + usage).strip(), sections


def render_arguments(entries: dict[str, str]) -> Iterator[str]:
    for term, text in entries.items():
        details = re.compile(r" ?\[(default|env|alias|possible values): ([^\]]*?)=?\]")
        labels = {"env": "Environment variable"}
        extras = [f"*{labels.get(label, label.capitalize())}:* {escape(value)}." for label, value in details.findall(text)]
        yield definition(f"`{term}`", " ".join([escape(sentence(details.sub("", text))), *extras]))


def required_rights(operation: Any) -> str:
    rights = code_list([operation["x-iam-action"], *operation.get("x-iam-additional-actions", [])])
    if action := operation.get("x-iam-action-without-arguments"):
        rights += f"; without arguments, `{action}`"
    return rights


def render_command(request: Request, words: list[str]) -> Iterator[str]:
    description, usage, sections = parse_help(request.program.run(*words, "--help"))
    name = " ".join(words)
    yield f"{'#' * (len(words) + 1)} `tenfour {name}`"
    yield request.describe(name, escape(description))
    subcommands = sections.pop("Commands", {})
    is_shared = sections.pop(SHARED_SECTION, None) is not None
    if not subcommands or any(sections.values()):
        yield f"```text\n{usage}\n```"
        for entries in sections.values():
            yield from render_arguments(entries)
        route = request.program.openapi["paths"].get(f"{API_PREFIX}commands/{'/'.join(words)}")
        if is_shared and route:
            yield f"Takes the [common options](#common-options). Through a gateway it needs {required_rights(route['post'])}."
        elif is_shared:
            yield "Takes the [common options](#common-options), but needs the cluster key: it does not run through a gateway."
    for subcommand in subcommands:
        yield from render_command(request, [*words, subcommand])


def top_level_commands(program: Program) -> dict[str, str]:
    return parse_help(program.run("--help"))[2]["Commands"]


def commands(request: Request) -> Iterator[str]:
    summaries = top_level_commands(request.program)
    yield table(["command", "purpose"], ([f"[`{name}`](#tenfour-{name})", escape(text)] for name, text in summaries.items()))
    yield "## Common options"
    yield from render_arguments(parse_help(request.program.run("admin", "--help"))[2][SHARED_SECTION])
    for name in summaries:
        yield from render_command(request, [name])


def type_name(schema: Any) -> str:
    if "enum" in schema:
        return "one of " + code_list(schema["enum"])
    kinds = schema.get("type", "any")
    if kinds == "array":
        return f"array of {type_name(schema['items'])}"
    limits = [f"{limit} {schema[limit]}" for limit in ("minimum", "maximum", "default") if limit in schema]
    return ", ".join([kinds if isinstance(kinds, str) else " or ".join(kinds), *limits])


def render_fields(schema: Any, depth: int = 0) -> Iterator[str]:
    for name, member in schema.get("properties", {}).items():
        required = ", required" if name in schema.get("required", []) else ""
        yield f"{'    ' * depth}- `{name}`: {type_name(member)}{required}"
        yield from render_fields(member.get("items", member), depth + 1)


def json_schema(body: Any) -> Any:
    return body.get("content", {}).get("application/json", {}).get("schema", {})


def operations(program: Program, of_commands: bool) -> list[tuple[str, str, Any]]:
    """Returns the method, the path below the API's prefix, and the description of each operation."""
    found = []
    for path, methods in program.openapi["paths"].items():
        if not path.startswith(API_PREFIX):
            raise ManualError(f"the route {path} is outside {API_PREFIX}")
        if path.startswith(f"{API_PREFIX}commands/") == of_commands:
            found += [(method.upper(), path.removeprefix(API_PREFIX), operation) for method, operation in methods.items()]
    expect_some(found, "routes", "the output of `tenfour openapi`")
    return found


def admin_routes(request: Request) -> Iterator[str]:
    for method, path, operation in operations(request.program, of_commands=False):
        yield f"### `{method} {path}`"
        rights = f" Needs {required_rights(operation)}." if "x-iam-action" in operation else ""
        yield request.describe(path, operation["summary"]) + rights
        query = {parameter["name"]: parameter["schema"] for parameter in operation.get("parameters", []) if parameter["in"] == "query"}
        schemas = {
            "Query": {"properties": query},
            "Body": json_schema(operation.get("requestBody", {})),
            "Response": json_schema(operation["responses"]["200"]),
        }
        for title, schema in schemas.items():
            if fields := "\n".join(render_fields(schema)):
                yield definition(title, fields)


def admin_commands(request: Request) -> Iterator[str]:
    rows = []
    for _, path, operation in operations(request.program, of_commands=True):
        command = path.removeprefix("commands/")
        schema = json_schema(operation["requestBody"])
        fields = [f"**`{name}`**" if name in schema["required"] else f"`{name}`" for name in schema["properties"]]
        rows.append([f"[`{command}`](commands.md#tenfour-{command.replace('/', '-')})", ", ".join(fields), required_rights(operation)])
    yield table(["`POST commands/…`", "fields (required ones in bold)", "needs"], rows)
