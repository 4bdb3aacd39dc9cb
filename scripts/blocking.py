"""Writes the blocking client from the async one: most files of `coord_core/client/blocking`.

Each public method of an async class gets a blocking form: the same arguments and words, and a body that runs the async method on
the client's event loop.  The decorators of `coord_core.client.forms` say what a blocking form needs besides.  The bodies of the few
methods that follow no rule are in `coord_core.client.blocking.by_hand`.

    python -m scripts.blocking            # writes the files
    python -m scripts.blocking --check    # fails if a file is not up to date
"""

import argparse
import ast
import builtins
import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

CLIENT = Path(__file__).parents[1] / "coord_core/client"
PACKAGE = "coord_core.client"

#: The blocking forms that are not generated, and their files.
HANDWRITTEN_CLASSES = {
    "AsyncAttempt": ("Attempt", "lock_handle"),
    "AsyncGrant": ("Grant", "lock_handle"),
    "AsyncLockHandle": ("LockHandle", "lock_handle"),
    "AsyncWatch": ("Watch", "watch"),
    "Consumer": ("Subscription", "subscription"),
    "AsyncLeadership": ("Leadership", "leadership"),
}


def classes_of(module: str) -> tuple[str, ...]:
    """Return the async classes of a module that need a generated blocking form."""
    tree = ast.parse((CLIENT / f"{module.replace('.', '/')}.py").read_text())
    names = (node.name for node in tree.body if isinstance(node, ast.ClassDef))
    return tuple(name for name in names if name.startswith("Async") and name not in HANDWRITTEN_CLASSES)


#: The generated files, and the async classes that each one has the blocking forms of, by module.
FILES = {path.stem: {f"resources.{path.stem}": classes_of(f"resources.{path.stem}")} for path in CLIENT.glob("resources/*.py")}
FILES = {file: sources for file, sources in sorted(FILES.items()) if any(sources.values())}
FILES |= {"bus": {"bus.bus": classes_of("bus.bus")}, "client": {"client": classes_of("client")}}
FILES |= {"resource_factory": {"resource_factory": classes_of("resource_factory")}}
NOTICE = "Written by `scripts/blocking.py`: change the async classes instead."
#: Replacements that turn the docstring of an async class or method into that of the blocking one.
REPLACEMENTS = {
    "async with await coord_core.connect_async(": "with coord_core.connect(",
    "await anext(": "next(",
    "connect_async": "connect",
    "aclose": "close",
    "A client of one cluster, for asyncio:": "A client of one cluster:",
    "Use the client on one event loop at a time.": "Any number of threads may use the client.",
    "Several tasks": "Several threads",
    "whichever task": "whichever thread",
    "the task is cancelled": "the wait is interrupted",
    "the body is cancelled, and each write": "each write",
    "to coord inside it": "to coord inside the body",
    "is cancelled": "is interrupted",
    "`Consumer`": "`Subscription`",
    # for the docstrings of `on_election`, and of the message bus's `consumer`
    "Function or coroutine function. A coroutine is cancelled when leadership is lost; a plain function runs": "Runs",
    "where other callbacks wait for it.": "where other callbacks wait for it. Start a thread for work that lasts.",
    "handler: Function or coroutine function.": "handler: Runs on a thread of its own.",
    "None: 64 for a coroutine function; 1 for a plain function, which runs on a thread of its own.": "None: 1.",
}
#: The methods that `BaseClient` has, and those that make the async client a coroutine.
LEFT_OUT = {"AsyncClient": {"abandon", "close", "hand_off", "session", "wait_connected", "send", "throw"}}
#: The modules of the names that only the blocking forms use.
EXTRA_IMPORTS = {
    "Blocking": f"{PACKAGE}.blocking.bridge",
    "BlockingContext": f"{PACKAGE}.blocking.bridge",
    "BaseClient": f"{PACKAGE}.blocking.base_client",
    "by_hand": f"{PACKAGE}.blocking",
}

Method = ast.FunctionDef | ast.AsyncFunctionDef


def blocking_classes() -> dict[str, tuple[str, str]]:
    """Return, by async class, the name and the file of its blocking form."""
    generated = {
        name: (name.removeprefix("Async"), file) for file, sources in FILES.items() for names in sources.values() for name in names
    }
    return generated | HANDWRITTEN_CLASSES


def written_by_hand() -> dict[tuple[str, str], ast.FunctionDef]:
    """Return the functions of `by_hand`, by async class and method."""
    found = {}
    for node in ast.parse((CLIENT / "blocking/by_hand.py").read_text()).body:
        if isinstance(node, ast.FunctionDef):
            owner = re.search(r": (?:Blocking\[(\w+)\]|BaseClient)", ast.unparse(node.args))
            assert owner, f"the first parameter of by_hand.{node.name} names no blocking class"
            found[owner[1] or "AsyncResourceFactory", node.name] = node
    return found


BLOCKING_CLASSES = blocking_classes()
BY_HAND = written_by_hand()
_ASYNC = re.compile(r"\b(" + "|".join(BLOCKING_CLASSES) + r")\b")


def blocking_type(annotation: str) -> str:
    """Return the type of a result in the blocking client."""
    annotation = re.sub(r"Coroutine\[Any, Any, (\w+)\]", r"\1", annotation)
    return _ASYNC.sub(lambda found: BLOCKING_CLASSES[found[1]][0], annotation)


class Source:
    """A module of the async client."""

    def __init__(self, module: str) -> None:
        self.name = f"{PACKAGE}.{module}"
        self.tree = ast.parse((CLIENT / f"{module.replace('.', '/')}.py").read_text())
        self.classes = {node.name: node for node in self.tree.body if isinstance(node, ast.ClassDef)}
        self.origins = dict(self._name_origins())

    def _name_origins(self) -> Iterator[tuple[str, str]]:
        """Return where each name comes from that the module uses."""
        for node in ast.walk(self.tree):
            if isinstance(node, ast.ImportFrom) and node.module:
                for alias in node.names:
                    yield alias.asname or alias.name, node.module
        for node in self.tree.body:
            if isinstance(node, ast.ClassDef):
                yield node.name, self.name
            elif isinstance(node, ast.TypeAlias):
                yield node.name.id, self.name
            elif isinstance(node, ast.Assign | ast.AnnAssign):
                for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                    yield ast.unparse(target), self.name


class Form:
    """The blocking form of one class."""

    def __init__(self, node: ast.ClassDef) -> None:
        self._node = node
        self._name = BLOCKING_CLASSES[node.name][0]
        self._is_client = node.name in ("AsyncClient", "AsyncResourceFactory")

    def text(self) -> str:
        bases = [ast.unparse(base) for base in self._node.bases if ast.unparse(base) in BLOCKING_CLASSES]
        is_context = any(isinstance(each, Method) and each.name == "__aenter__" for each in self._node.body)
        base = BLOCKING_CLASSES[bases[0]][0] if bases else "BlockingContext" if is_context else "Blocking"
        if self._is_client and not bases:
            base = "BaseClient"
        head = f"class {self._name}({base}):" if self._is_client else f"class {self._name}({base}[{self._node.name}]):"
        return "\n\n".join([head + "\n" + _indent(_docstring(self._node)), *map(_indent, self._members())])

    def _members(self) -> Iterator[str]:
        class_docstring = ast.get_docstring(self._node) or ""
        for node in self._node.body:
            if isinstance(node, ast.AnnAssign) and ast.unparse(node.target)[0] != "_":
                yield _property_source(ast.unparse(node.target), ast.unparse(node.annotation), class_docstring)
            elif isinstance(node, ast.Assign):
                yield ast.unparse(node)
            elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                yield from self._method(node)

    def _method(self, node: Method) -> Iterator[str]:
        if node.name in LEFT_OUT.get(self._node.name, ()):
            return
        if node.name == "__aiter__":  # the method awaits nothing, so the body is the same
            yield f"def __iter__(self) -> {blocking_type(_return_annotation(node))}:\n    {ast.unparse(node.body[-1])}"
        elif "overload" in map(ast.unparse, node.decorator_list):
            yield f"@overload\ndef {node.name}({ast.unparse(node.args)}) -> {blocking_type(_return_annotation(node))}: ..."
        elif node.name[0] != "_":
            by_hand = BY_HAND.get((self._node.name, node.name))
            body = _call_by_hand(node, by_hand) if by_hand else self._body(node)
            if _return_annotation(node) == "None":
                body = body.removeprefix("return ")
            result = blocking_type(_return_annotation(node))
            decorator, parameters = _property_decorator(node), blocking_type(ast.unparse(node.args))
            head = f"{decorator}def {node.name}{_type_parameters(node)}({parameters}) -> {result}:"
            yield f"{head}\n" + _indent(f"{_docstring(node, by_hand)}\n{body}".lstrip())

    def _body(self, node: Method) -> str:
        """Return the statement that runs the async method."""
        given, result = _forwarded_arguments(node.args), _return_annotation(node)
        method = f"self._inner.{node.name}"
        if _property_decorator(node):
            return f"return {method}"
        undo, call = _undo_method_name(node), f"{method}({given})"
        result_class = re.match(r"(\w+)", result)
        form = BLOCKING_CLASSES[result_class[1]][0] if result_class and result_class[1] in BLOCKING_CLASSES else ""
        if result_class and form and undo:
            wrap = f"lambda inner: {form}(self._client, inner)"
            return f"return self._client.acquire(lambda: {call}, {result_class[1]}.{undo}, {wrap})"
        if isinstance(node, ast.AsyncFunctionDef):
            if result == "AsyncGrant | None":
                return f"return self._client.acquire(lambda: {call}, self._inner._release_grant, self._to_blocking_grant)"
            decorators = set(map(ast.unparse, node.decorator_list))
            option = ", finish=True" if "finishes" in decorators else ""
            if option and any(each.arg == "wait" for each in node.args.kwonlyargs):
                option += ", wait=wait"
            if undo:
                option = f", lambda _: self._inner.{undo}({self._shared_arguments(node, undo)})"
            run = "end" if "ends" in decorators else "run"
            call = f"self._client.{run}({f'lambda: {call}' if given else method}{option})"
        return f"return {form}(self._client, {call})" if form else f"return {call}"

    def _shared_arguments(self, node: Method, other: str) -> str:
        """Return the arguments of a call of another method of the class: those that both have."""
        (method,) = (
            each for each in self._node.body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef) and each.name == other
        )
        return ", ".join(each.arg for each in method.args.args[1:] if each.arg in {given.arg for given in node.args.args})


def _call_by_hand(node: Method, by_hand: ast.FunctionDef) -> str:
    """Return the statement that calls the function of `by_hand` for a method."""
    call, result = f"by_hand.{node.name}(self, {_forwarded_arguments(node.args)})", _return_annotation(by_hand)
    if result in BLOCKING_CLASSES:
        return f"return {BLOCKING_CLASSES[result][0]}(self._client, {call})"
    return f"return {call}"


def _undo_method_name(node: Method) -> str:
    """Return the name of the method that undoes a call; empty if there is none."""
    found = (re.fullmatch(r"undone_by\('(\w+)'\)", ast.unparse(decorator)) for decorator in node.decorator_list)
    return next((each[1] for each in found if each), "")


def _property_decorator(node: Method) -> str:
    """Return the line that makes a method a property; empty if it is none."""
    for decorator in map(ast.unparse, node.decorator_list):
        if decorator in ("property", "cached_property"):
            return f"@{decorator}\n"
    return ""


def _property_source(name: str, annotation: str, class_docstring: str) -> str:
    """Return a property for an attribute, with the description from the docstring of its class."""
    found = re.search(rf"^    {name}: (.*(?:\n {{8}}.*)*)", class_docstring, re.MULTILINE)
    assert found, f"the attribute {name} is not explained in the docstring of its class"
    words = blocking_words(" ".join(found[1].split()))
    return f'@property\ndef {name}(self) -> {blocking_type(annotation)}:\n    """{words}"""\n    return self._inner.{name}'


def _return_annotation(node: Method) -> str:
    return "None" if node.returns is None else ast.unparse(node.returns)


def _type_parameters(node: Method) -> str:
    return f"[{', '.join(map(ast.unparse, node.type_params))}]" if node.type_params else ""


def _forwarded_arguments(arguments: ast.arguments) -> str:
    """Return the arguments of a call that forwards all parameters of a method."""
    by_place = [argument.arg for argument in (*arguments.posonlyargs, *arguments.args)][1:]
    rest = [f"*{arguments.vararg.arg}"] if arguments.vararg else []
    by_name = [f"{argument.arg}={argument.arg}" for argument in arguments.kwonlyargs]
    return ", ".join([*by_place, *rest, *by_name, *([f"**{arguments.kwarg.arg}"] if arguments.kwarg else [])])


def _docstring(node: ast.ClassDef | Method, by_hand: ast.FunctionDef | None = None) -> str:
    text = (by_hand and ast.get_docstring(by_hand)) or blocking_words(ast.get_docstring(node) or "")
    return "" if not text else '"""' + text.rstrip() + ('\n"""' if "\n" in text.rstrip() else '"""')


# --- docstrings -------------------------------------------------------------------------------------------------------------------

_WIDTH_MAX = 88
_SECTION = re.compile(r"(Args|Attributes|Returns|Raises):$")


def blocking_words(text: str) -> str:
    """Return an async docstring as it reads for the blocking form, with lines that are as long."""
    parts = re.split(r"(\n\n+)", text)
    return "".join(part if part.isspace() else _blocking_part(part) for part in parts)


def _blocking_part(part: str) -> str:
    """Return a paragraph, an example, or a section with its items."""
    lines = part.split("\n")
    if _SECTION.match(lines[0]):
        items: list[list[str]] = []
        for line in lines[1:]:
            is_next = not items or (line[4] != " " and lines[0] != "Returns:")
            items += [[line]] if is_next else []
            if not is_next:
                items[-1].append(line)
        return "\n".join([lines[0], *(_rewrap(item) for item in items)])
    if lines[0].startswith(" "):
        return "\n".join(map(_apply_replacements, lines))
    return _rewrap(lines)


def _rewrap(lines: list[str]) -> str:
    """Return a paragraph with the replacements for the blocking form, rewrapped if it has changed."""
    text = " ".join(line.strip() for line in lines)
    if (replaced := _apply_replacements(text)) == text:
        return "\n".join(lines)
    first, rest = (line[: len(line) - len(line.lstrip())] for line in (lines[0], lines[-1]))
    if len(lines) == 1 and first:
        rest = first + "    "
    return textwrap.fill(replaced, _WIDTH_MAX, initial_indent=first, subsequent_indent=rest, break_on_hyphens=False)


def _apply_replacements(text: str) -> str:
    for word, other in REPLACEMENTS.items():
        text = text.replace(word, other)
    return re.sub(r"\b(await|async) (?=\S)|\bAsync(?=[A-Z])", "", text)


def _indent(text: str) -> str:
    return "\n".join(f"    {line}" if line else "" for line in text.split("\n"))


# --- files -----------------------------------------------------------------------------------------------------------------------


def generate_file(file: str) -> str:
    """Return the text of a generated file."""
    sources = [Source(module) for module in FILES[file]]
    classes = [
        Form(source.classes[name]).text() for source, names in zip(sources, FILES[file].values(), strict=True) for name in names
    ]
    body = "\n\n\n".join(classes)
    of = " and ".join(f"`{module}`" for module in FILES[file])
    head = f'"""The blocking forms of the classes in {of}.\n\n{NOTICE}\n"""'
    return "\n\n".join([head, "\n".join(_imports(file, body, sources)), body]) + "\n"


def _imports(file: str, body: str, sources: list[Source]) -> Iterator[str]:
    tree = ast.parse(body)
    defined = {node.name for node in tree.body if isinstance(node, ast.ClassDef)}
    used = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
    origins = {name: home for source in sources for name, home in source.origins.items()}
    forms = {name: f"{PACKAGE}.blocking.{where}" for name, where in BLOCKING_CLASSES.values()}
    for name in sorted(used - defined - set(dir(builtins))):
        if home := forms.get(name) or EXTRA_IMPORTS.get(name) or origins.get(name):
            yield f"from {home} import {name}"


def format_with_ruff(text: str) -> str:
    """Sort imports and break lines as everywhere else."""
    for command in (["check", "--select", "I,F401", "--fix-only", "--quiet"], ["format", "--quiet"]):
        run = [sys.executable, "-m", "ruff", *command, "--stdin-filename", str(CLIENT / "blocking/generated.py"), "-"]
        text = subprocess.run(run, input=text, capture_output=True, text=True, check=True).stdout
    return text


def main() -> int:
    parser = argparse.ArgumentParser(description="Write the blocking client from the async one.")
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a file is not up to date")
    is_check = parser.parse_args().check
    stale = []
    for file in FILES:
        path, text = CLIENT / f"blocking/{file}.py", format_with_ruff(generate_file(file))
        if not path.exists() or path.read_text() != text:
            stale.append(path.name)
            if not is_check:
                path.write_text(text)
    for path in sorted(CLIENT.glob("blocking/*.py")):
        if path.stem not in FILES and NOTICE in path.read_text():  # the file's async classes were removed
            stale.append(path.name)
            if not is_check:
                path.unlink()
    if stale and is_check:
        print(f"not up to date: {', '.join(stale)}; run `make blocking`", file=sys.stderr)
    return int(bool(stale) and is_check)


if __name__ == "__main__":
    sys.exit(main())
