"""The reference of the supported S3, IAM and STS operations, from the dispatch tables in the sources."""

import re
from collections.abc import Iterator

from .common import Request, code_list, expect_some, rust_source, table

SERVICE = "api/s3/src/service/mod.rs"
ACTIONS = "api/ops/src/actions.rs"
NAME_PATTERNS = {
    "iam": ("api/admin/src/iam/table.rs", r'\(\s*"([A-Z]\w+)",'),
    "sts": ("api/admin/src/sts/mod.rs", r'"([A-Z]\w+)" =>'),
}


def iam_actions() -> dict[str, list[str]]:
    """Returns the actions of each operation. Those for a request with a version id are under `OPERATION?versionId`."""
    source = rust_source(ACTIONS)
    constants = dict(re.findall(r'const (\w+): &str = "(.*)";', source))
    actions = {}
    for function, body in re.findall(r"^fn (for_\w+)\(operation_name(.*?)^}", source, re.M | re.S):
        suffix = "?versionId" if function.endswith("version_id") else ""
        for names, values in re.findall(r'((?:"\w+"\s*\|?\s*)+)=>\s*{?\s*&\[(.*?)\]', body, re.S):
            for name in re.findall(r"\w+", names):
                actions[name + suffix] = [constants.get(value, value) for value in re.findall(r"[\w:]+", values)]
    expect_some(list(actions), "actions", ACTIONS)
    return actions


def handlers() -> dict[str, tuple[str, str]]:
    """Returns each operation's handler and its argument."""
    source = rust_source(SERVICE).partition("impl S3 for Operations")[2]
    found = {name: ("", "") for name in re.findall(r"S3Request<dto::(\w+)Input>", source)}
    found |= {name: (handler, argument) for handler, argument, name in re.findall(r"= (\w+)\((.*)\): (\w+)Input ->", source)}
    expect_some(list(found), "operations", SERVICE)
    return dict(sorted(found.items()))


def operations(request: Request) -> Iterator[str]:
    if request.argument in NAME_PATTERNS:
        path, pattern = NAME_PATTERNS[request.argument]
        names = sorted(re.findall(pattern, rust_source(path)))
        expect_some(names, "operations", path)
        yield code_list(names) + "."
        return
    actions = iam_actions()
    fixed_errors = re.findall(r'const (\w+): FixedError = \(\s*"(\w+)",\s*(\d+)', rust_source("api/s3/src/service/settings.rs"))
    responses = {f"settings::{constant}": f"{status} `{code}`" for constant, code, status in fixed_errors} | {"": "an empty success"}
    implemented, fixed = [], []
    for name, (handler, argument) in handlers().items():
        if handler in ("error_response", "empty_response"):
            fixed.append([f"`{name}`", responses[argument]])
        elif request.argument == "s3":
            needs = code_list(actions.get(name, []))
            if for_version := actions.get(f"{name}?versionId"):
                needs += f"; for a version, {code_list(for_version)}"
            implemented.append([f"`{name}`", request.describe(name, needs).removesuffix(".")])
    yield table(["operation", "needs"], implemented) if request.argument == "s3" else table(["operation", "response"], fixed)
