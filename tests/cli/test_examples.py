"""The example command lines in the help and in the documentation are valid: the parser accepts each one unchanged."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from coord_core.cli.main import coord

ROOT = Path(__file__).resolve().parents[2]
SHELL_BLOCK = re.compile(r"^```(?:console|sh|bash|shell)\n(.*?)^```", re.MULTILINE | re.DOTALL)
PAGES = [page for page in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))) if SHELL_BLOCK.search(page.read_text())]


def commands(command: click.Command = coord, *path: str) -> Iterator[tuple[str, click.Command]]:
    """Yield every command and subcommand, with its name."""
    yield " ".join(("coord", *path)), command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            found = command.get_command(context, name)
            assert found is not None
            yield from commands(found, *path, name)


ALL = dict(commands())


def words_after_coord(line: str) -> list[str] | None:
    """Return the arguments of `coord` in a shell line, up to a pipe, a redirection or a comment; None if it is not called."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars="|>&;")
    lexer.whitespace_split = True
    words = list(lexer)
    if "coord" not in words:
        return None
    words = words[words.index("coord") + 1 :]
    end = next((at for at, word in enumerate(words) if word[0] in "|>&;"), len(words))
    return words[:end]


@pytest.fixture
def parse(monkeypatch: pytest.MonkeyPatch):
    """Return a function that parses a command line and returns which command would run."""
    ran: list[str] = []
    # Do not check whether files exist.
    monkeypatch.setattr(click.Path, "convert", lambda self, value, param, ctx: value)
    for path, command in ALL.items():
        if not isinstance(command, click.Group):
            monkeypatch.setattr(command, "callback", lambda *_, path=path, **__: ran.append(path))

    def parse(words: list[str]) -> str:
        ran.clear()
        coord.main(words, prog_name="coord", standalone_mode=False)
        return ran[0] if ran else "coord"

    return parse


@pytest.mark.parametrize("path", ALL)
def test_help_ends_with_an_example_of_that_command(path: str, parse) -> None:
    command = ALL[path]
    help_text = command.get_help(click.Context(command, info_name=path))
    said = re.split(r"^ *Examples?:", help_text, flags=re.MULTILINE)[1:]
    assert len(said) == 1, f"`{path} --help` does not end with an example"
    examples = [words_after_coord(line) for line in (command.epilog or "").replace("Example:", "").splitlines() if "coord " in line]
    parsed = [f"{parse(words)} " for words in examples if words is not None]
    assert [one for one in parsed if one.startswith(f"{path} ")], f"no example of `{path} --help` is one of it"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_command_lines_in_the_documentation_parse(page: Path, parse) -> None:
    """This covers the shell code blocks."""
    blocks = SHELL_BLOCK.findall(page.read_text())
    lines = "\n".join(blocks).replace("\\\n", " ").splitlines()
    for line in lines:
        if re.match(r"(\$ )?(\w+=\S+ )*coord ", line) and (words := words_after_coord(line)) is not None:
            parse(words)
