"""The reference of the configuration files. Names, types and descriptions come from the serde structs, and defaults from `tenfour config show`."""

import json
import re
import tempfile
from collections.abc import Iterator
from functools import cache
from typing import Any

from .common import ROOT, Field, ManualError, Program, Request, expect_some, rust_fields, rust_source

SOURCES = [*sorted((ROOT / "daemon/src/config").rglob("*.rs")), ROOT / "api/s3/src/server/tls.rs"]
ROLES = {"MetaFile": "meta", "NodeFile": "node", "GatewayFile": "gateway"}
# `config show --defaults` omits the sections. This file has each of them, with only its required options, by the name of its struct.
SECTIONS = {
    "ClusterSection": 'cluster = { id = "", key_file = "", metadata = [] }',
    "AuditSection": "audit = {}",
    "TracingSection": 'tracing = { endpoint = "" }',
    "KmsSection": "kms = [{ keys = [] }]",
}
TYPE_NAMES = {
    "String": "string",
    "bool": "boolean",
    "ByteSize": "size",
    "Period": "time",
    "PathBuf": "path",
    "HostPort": "address",
    "WireEncryption": "string",
    "LogFormat": "string",
    "Level": "number",
    "TimeScale": "number",
    "RoleSetting": "boolean or table",
    "BTreeMap<String, HostPort>": "table",
}
# The structs that an option refers to, and those that a page has shown. They must be the same in the end.
referenced_structs = set(ROLES)
shown_structs: set[str] = set()


@cache
def section_defaults(program: Program) -> Any:
    with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
        file.write("\n".join(['listen = "127.0.0.1:9000"', *SECTIONS.values()]))
        file.flush()
        return json.loads(program.run("config", "show", "gateway", "--config", file.name, "--json"))


def defaults_of(program: Program, struct: str) -> Any:
    if struct in ROLES:
        return json.loads(program.run("config", "show", ROLES[struct], "--defaults", "--json"))
    if struct not in SECTIONS:
        return {}
    section = section_defaults(program)[SECTIONS[struct].split()[0]]
    return section[0] if isinstance(section, list) else section


def type_name(rust_type: str) -> str:
    if match := re.fullmatch(r"(Option|Vec)<(.*)>", rust_type):
        name = type_name(match[2])
        return name if match[1] == "Option" else f"list of {name}{'es' if name.endswith('s') else 's'}"
    if re.fullmatch(r"[uif](\d+|size)", rust_type):
        return "number"
    if rust_type.endswith(("Section", "Files")):
        referenced_structs.add(rust_type)
        return "table"
    if rust_type not in TYPE_NAMES:
        raise ManualError(f"an option has the type {rust_type}: add it to TYPE_NAMES in tools/manual/options.py")
    return TYPE_NAMES[rust_type]


def default_of(field: Field, name: str, defaults: Any) -> str:
    if not re.search(r"[(\s]default\b", field.attributes):
        return "" if field.type.startswith("Option<") else "required"
    value = defaults.get(name, False if field.type == "bool" else None)
    if value is None and 'default = "' in field.attributes:
        raise ManualError(f"`tenfour config show` has no default for `{name}`: rebuild the binary, or extend SECTIONS in tools/manual/options.py")
    if value is None or value == []:
        return ""
    return "default `" + json.dumps(value).replace('days"', 'd"').replace('"0B"', "0") + "`"


def options(request: Request) -> Iterator[str]:
    struct = request.argument
    fields = [field for path in SOURCES for field in rust_fields(rust_source(path), struct)]
    expect_some(fields, f"struct {struct}", "daemon/src/config")
    shown_structs.add(struct)
    defaults = defaults_of(request.program, struct)
    for field in fields:
        renamed = re.search(r'rename = "(\w+)"', field.attributes)
        name = renamed[1] if renamed else field.name
        text = request.describe(name, field.doc)
        default = default_of(field, name, defaults)
        # The binary does not show a default that it applies only when it uses the option, so a note gives that.
        if noted := re.search(r" Default: (`[^`]+`)\.", text):
            default = default or f"default {noted[1]}"
            text = text.replace(noted[0], "")
        facts = ", ".join(fact for fact in (type_name(field.type), default) if fact)
        # Under a heading, the search finds the option itself rather than its section.
        yield f"#### `{name}`\n\n*{facts[0].upper()}{facts[1:]}.* {text}"


def check_all_sections_shown() -> None:
    if missing := sorted(referenced_structs - shown_structs):
        raise ManualError(f"docs/operations/configuration.md lacks the marker `<!-- generated: options {missing[0]} -->`")
