"""The reference of the Python package, from its signatures and docstrings. The sources are parsed, so neither the extension nor PyTorch is needed."""

import ast
import re
from collections.abc import Iterator
from functools import cache

from .common import ROOT, ManualError, Request, definition

PACKAGE = ROOT / "client/python/python/tenfour"
SIGNATURE_COLUMNS_MAX = 88
Function = ast.FunctionDef | ast.AsyncFunctionDef


@cache
def parse(module: str) -> list[ast.stmt]:
    path = PACKAGE / f"{module}.py"
    return ast.parse((path if path.exists() else path.with_suffix(".pyi")).read_text()).body


def resolve(module: str, name: str) -> tuple[str, ast.stmt]:
    """Returns the definition of a name and its module, following imports within the package."""
    for node in reversed(parse(module)):
        if isinstance(node, ast.ClassDef | Function) and node.name == name:
            return module, node
        if isinstance(node, ast.ImportFrom) and node.level == 1 and node.module:
            for alias in node.names:
                if (alias.asname or alias.name) == name:
                    return resolve(node.module, alias.name)
    raise ManualError(f"found no class or function `{name}` in {PACKAGE / module}.py")


def render_docstring(text: str | None) -> Iterator[str]:
    """Converts the reStructuredText that the package uses: literals, roles, examples and parameters."""
    for paragraph in (text or "").split("\n\n"):
        if paragraph.startswith(">>>"):
            yield f"```pycon\n{paragraph}\n```"
            continue
        paragraph = re.sub(r":\w+:(?=`)", "", paragraph).replace("``", "`")
        prose, *parameters = re.split(r"^:param (\w+): ", paragraph, flags=re.M)
        if prose:
            yield prose
        for name, explanation in zip(parameters[::2], parameters[1::2]):
            yield definition(f"`{name}`", " ".join(explanation.split()))


def render_signature(name: str, function: Function, is_constructor: bool = False) -> str:
    def parameter(argument: ast.arg, default: ast.expr | None = None, stars: str = "") -> str:
        annotation = f": {ast.unparse(argument.annotation)}" if argument.annotation else ""
        return f"{stars}{argument.arg}{annotation}" + (f" = {ast.unparse(default)}" if default else "")

    arguments = function.args
    positional = arguments.posonlyargs + arguments.args
    defaults: list[ast.expr | None] = [None] * (len(positional) - len(arguments.defaults))
    parts = [parameter(argument, default) for argument, default in zip(positional, [*defaults, *arguments.defaults]) if argument.arg not in ("self", "cls")]
    if arguments.vararg or arguments.kwonlyargs:
        parts.append(parameter(arguments.vararg, stars="*") if arguments.vararg else "*")
    parts += [parameter(argument, default) for argument, default in zip(arguments.kwonlyargs, arguments.kw_defaults)]
    if arguments.kwarg:
        parts.append(parameter(arguments.kwarg, stars="**"))
    is_async = isinstance(function, ast.AsyncFunctionDef) and "blocking" not in decorators(function)
    start = f"{'async ' if is_async else ''}{name}("
    end = ")" if is_constructor or not function.returns else f") -> {ast.unparse(function.returns)}"
    signature = start + ", ".join(parts) + end
    if len(signature) > SIGNATURE_COLUMNS_MAX:
        signature = start + "\n" + "".join(f"    {part},\n" for part in parts) + end
    return f"```python\n{signature}\n```"


def decorators(function: Function) -> list[str]:
    return [ast.unparse(decorator) for decorator in function.decorator_list]


def render_class(module: str, node: ast.ClassDef) -> Iterator[str]:
    bases = [ast.unparse(base) for base in node.bases]
    private_bases = [resolve(module, base)[1] for base in bases if base.startswith("_")]
    members = [*node.body, *(member for base in private_bases if isinstance(base, ast.ClassDef) for member in base.body)]
    public_bases = [base for base in bases if not base.startswith("_")]
    constructor = next((member for member in members if isinstance(member, Function) and member.name == "__init__"), None)
    if constructor:
        yield render_signature(node.name, constructor, is_constructor=True)
    if public_bases:
        yield "Extends " + " and ".join(f"`{base}`" for base in public_bases) + "."
    yield from render_docstring(ast.get_docstring(node))

    attributes, wrapped, methods = [], [], []
    for member, following in zip(node.body, [*node.body[1:], None]):
        if isinstance(member, ast.AnnAssign) and not (name := ast.unparse(member.target)).startswith("_"):
            has_docstring = isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
            text = ast.literal_eval(following.value) if isinstance(following, ast.Expr) and has_docstring else None
            attributes.append((f"{name}: {ast.unparse(member.annotation)}", text))
        elif isinstance(member, ast.Assign) and (match := re.match(r"(\w+) = _awaited\((\w+)\.(\w+)", ast.unparse(member))):
            wrapped.append(f"[`{match[1]}`](#{match[2].lower()}{match[3]})")
        elif isinstance(member, Function) and not member.name.startswith("_") and "overload" not in decorators(member):
            if "property" in decorators(member) and member.returns:
                attributes.append((f"{member.name}: {ast.unparse(member.returns)}", ast.get_docstring(member)))
            # An undocumented method of a subclass implements the interface of PyTorch or fsspec.
            elif ast.get_docstring(member) or not public_bases:
                methods.append(member)
    if attributes:
        yield "\n".join(f"- `{term}` {' '.join(' '.join(render_docstring(text)).split())}".rstrip() for term, text in attributes)
    if wrapped:
        yield f"Coroutines with the same arguments as in the synchronous class: {', '.join(wrapped)}."
    for method in methods:
        yield f"#### `{node.name}.{method.name}`"
        yield render_signature(method.name, method)
        yield from render_docstring(ast.get_docstring(method))


def exported_names(module: str) -> list[str]:
    for node in parse(module):
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
            return list(ast.literal_eval(node.value))
    raise ManualError(f"{PACKAGE / module}.py has no __all__")


def python_api(request: Request) -> Iterator[str]:
    # The exceptions are exported by the package too, but have a section of their own.
    modules = ["__init__", *sorted(path.stem for path in PACKAGE.glob("[a-z]*.py"))]
    for module in modules:
        yield "## `tenfour`" if module == "__init__" else f"## `tenfour.{module}`"
        yield from render_docstring(ast.get_docstring(ast.Module(parse(module), [])))
        for name in sorted(exported_names(module), key=lambda name: (name not in ("Client", "Error"), name)):
            home, node = resolve(module, name)
            if home != module and home in modules:
                continue
            yield f"### `{name}`"
            if note := request.note(name):
                yield note
            if isinstance(node, ast.ClassDef):
                yield from render_class(home, node)
            elif isinstance(node, Function):
                yield render_signature(name, node)
                yield from render_docstring(ast.get_docstring(node))
