"""Turns the docstrings of the public names into Markdown with links, for mkdocstrings: an extension that `zensical.toml` names."""

import ast
import contextlib
import functools
import re
import textwrap
from typing import Any

import griffe

from scripts.public_api import find, members_of, pages

_SECTION = re.compile(r"^(Args|Attributes|Returns|Raises):\n((?: {4}.*\n?)+)", re.MULTILINE)
_EXAMPLE = re.compile(r"(?<=\n\n)((?: {4}.*\n?|\n(?= {4}))+)")
#: The plugins describe an argument in a line that starts with its name.
_ARGUMENT = re.compile(r"^(?=`\w+`(?:, `\w+`)*: )", re.MULTILINE)
_CODE = re.compile(r"```.*?```|`([^`]+)`", re.DOTALL)


class Docstrings(griffe.Extension):
    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        for path, members in _listed().items():
            if path.startswith(f"{pkg.name}."):
                thing = pkg.modules_collection[path]
                if thing.is_class and "__init__" in thing.all_members:
                    thing["__init__"].docstring = None  # it is for maintainers: the class describes the arguments
                    _show_defaults(thing["__init__"])
                for name in (path, *(f"{path}.{member}" for member in methods(path, members))):
                    target = pkg.modules_collection[name]
                    target.docstring = griffe.Docstring(_markdown(name), parent=target.final_target if target.is_alias else target)
                    if target.is_function:
                        _show_defaults(target)


def _show_defaults(function: Any) -> None:
    """Replace the defaults that are named constants with their values."""
    for parameter in function.parameters:
        with contextlib.suppress(AttributeError, KeyError, ValueError, griffe.AliasResolutionError):  # the default is no constant
            value = str(find(parameter.default.canonical_path).value)
            ast.literal_eval(value)
            parameter.default = value


@functools.cache
def _listed() -> dict[str, list[str]]:
    return {path: members for page in pages() for path, members in page.names.items()}


def methods(path: str, members: list[str]) -> list[str]:
    return [name for name in members if name != "__init__" and members_of(path)[name].is_function]


def _markdown(path: str) -> str:
    thing = find(path)
    text = _EXAMPLE.sub(lambda found: f"```python\n{textwrap.dedent(found[1])}```\n", _text_of(thing) + "\n")
    text = _SECTION.sub(lambda found: _section(found[1], found[2]), _ARGUMENT.sub("\n- ", text))
    if thing.is_class:
        text += _attributes(path)
    text = _CODE.sub(lambda found: _link(found[1], thing, path) if found[1] else found[0], text)
    module = path.rpartition(".")[0]
    return f"In `{module}`.\n\n{text}" if path in _listed() and "." in module else text


def _text_of(thing: Any) -> str:
    return thing.docstring.value if thing.docstring else ""


def _items(text: str) -> list[tuple[list[str], str]]:
    """Return the names and the description of each item of a section."""
    items = (line.strip().partition(": ") for line in re.sub(r"\n {5,}", " ", text).splitlines())
    return [(names.split(", "), description) for names, _, description in items]


def _section(title: str, text: str) -> str:
    if title == "Attributes":
        return ""
    if title == "Returns":
        return f"**Returns:** {' '.join(text.split())}\n"
    items = (f"- {', '.join(f'`{name}`' for name in names)}: {description}\n" for names, description in _items(text))
    return f"**{'Arguments' if title == 'Args' else title}:**\n\n{''.join(items)}"


def _attributes(path: str) -> str:
    """Return the list of a class's attributes, from its section `Attributes`, from `#:` comments and from properties."""
    kind, members = find(path), members_of(path)
    sections = (dict(_SECTION.findall(_text_of(each) + "\n")).get("Attributes", "") for each in (*reversed(kind.mro()), kind))
    described = {name: description for names, description in _items("".join(sections)) for name in names}
    lines = []
    for name in _listed()[path]:
        if name != "__init__" and (member := members[name]).is_attribute:
            description = described.get(name) or " ".join(_text_of(member).split())
            if (is_alias := isinstance(member.value, griffe.ExprName)) and str(member.value) in _listed()[path]:
                description = description or f"Another name of `{member.value}`."
            facts = [_type(member.annotation, kind, path)] if member.annotation else []
            if "dataclass" in kind.labels and path.startswith("coord_celery") and member.value and not is_alias:
                facts.append(f"default `{member.value}`")
            head = f"- **`{name}`** ({', '.join(facts)})" if facts else f"- **`{name}`**"
            lines.append(f"{head}: {description}\n" if description else f"{head}\n")
    return f"\n\n**Attributes:**\n\n{''.join(lines)}" if lines else ""


def _type(annotation: Any, owner: Any, path: str) -> str:
    """Return an annotation as code, with links."""

    def link(found: re.Match[str]) -> str:
        target = _target(found[0], owner, path)
        return f"[{found[0]}][{target}]" if target else found[0]

    text = str(annotation).replace("[", "&#91;").replace("]", "&#93;").replace("_Duration", "float | timedelta")
    return f"<code>{re.sub(r'[A-Z][A-Za-z]+', link, text)}</code>"


def _link(name: str, owner: Any, path: str) -> str:
    target = _target(name, owner, path)
    return f"[`{name}`][{target}]" if target else f"`{name}`"


def _target(name: str, owner: Any, path: str) -> str | None:
    """Return the entry of the reference that a name in the docstring of `path` means: `Grant`, `Client.lock` or `release`."""
    first, _, member = name.partition(".")
    if first in getattr(owner, "parameters", ()):
        return None
    kind = path if path in _listed() else path.rpartition(".")[0]
    if name in methods(kind, _listed()[kind]):
        return None if f"{kind}.{name}" == path else f"{kind}.{name}"
    for package in (path.partition(".")[0], "coord_core"):
        for other, members in _listed().items():
            is_fixture = other.startswith("coord_core.testing.") and first.islower()  # `coord` usually means the command
            if other.startswith(f"{package}.") and other.endswith(f".{first}") and (other != path or member) and not is_fixture:
                return f"{other}.{member}" if member in methods(other, members) else other
    return None
