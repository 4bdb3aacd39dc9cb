"""Turns the parsers of `coord` and `celery coord` into pages of the reference: the same text as `--help`."""

import html
import inspect
import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass

import click
from coord_celery.commands.main import coord as celery_coord

from coord_core.cli.main import coord

#: An option in running text.
_OPTION = re.compile(r"(?<![\w-])(--[a-z][\w-]*)")
#: A paragraph that keeps its lines, with its title if it has one.
_VERBATIM = re.compile(r"(Example: |[^\n]*:\n)?(.*)", re.DOTALL)


@dataclass(frozen=True)
class CommandPage:
    title: str
    summary: str
    text: str


def pages() -> list[CommandPage]:
    """Return a page for `coord`, one for each of its commands, and one for `celery coord`."""
    root = click.Context(coord, info_name="coord")
    found = [_page(root, [root]), *(_page(context, [*_with_subcommands(context)]) for context in _subcommands(root))]
    celery = click.Context(celery_coord, info_name="celery coord")
    return [*found, _page(celery, [*_with_subcommands(celery)])]


def _page(top: click.Context, contexts: list[click.Context]) -> CommandPage:
    parts = (part for context in contexts for part in _describe(context, "#" if context is top else "##"))
    return CommandPage(top.command_path, _prose(top.command.get_short_help_str(200)), "\n\n".join(parts) + "\n")


def _subcommands(context: click.Context) -> Iterator[click.Context]:
    group = context.command
    for name in group.list_commands(context) if isinstance(group, click.Group) else ():
        command = group.get_command(context, name)
        if not command.hidden:
            yield click.Context(command, parent=context, info_name=name)


def _with_subcommands(context: click.Context) -> Iterator[click.Context]:
    yield context
    for each in _subcommands(context):
        yield from _with_subcommands(each)


def _describe(context: click.Context, heading: str) -> Iterator[str]:
    command = context.command
    yield f"{heading} {context.command_path}"
    yield f"```text\n{context.command_path} {' '.join(command.collect_usage_pieces(context))}\n```"
    yield from _paragraphs(command.help)
    yield from _paragraphs(command.epilog)
    options = [each.get_help_record(context) for each in command.params if isinstance(each, click.Option) and not each.hidden]
    if options and heading == "#":
        yield "## Options"
    for names, text in options:
        yield f"### `{names}`\n\n{_prose(text)}"  # a heading, because the search ranks those first


def _paragraphs(text: str | None) -> Iterator[str]:
    """Yield a help text as Markdown.  `\\b` is click's mark for a paragraph that keeps its lines."""
    for paragraph in filter(None, inspect.cleandoc(text or "").split("\n\n")):
        if paragraph.startswith(("\b", "Example: ")):
            title, lines = _VERBATIM.fullmatch(paragraph.removeprefix("\b\n")).groups("")
            yield f"{_prose(title)}\n\n```text\n{textwrap.dedent(lines)}\n```"
        else:
            yield _prose(paragraph)


def _prose(text: str) -> str:
    """Return plain text as Markdown, with options as code."""
    parts = " ".join(text.split()).split("`")
    parts[::2] = (_OPTION.sub(r"`\1`", re.sub(r"[\[*]", r"\\\g<0>", html.escape(part, quote=False))) for part in parts[::2])
    return "`".join(parts)
