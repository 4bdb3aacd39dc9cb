"""Reads commands and files from the manual, and types the commands on guests."""

import re
import shlex
import textwrap
from collections.abc import Mapping

from tests.guests.guest import Guest
from tests.guests.system import CHECKOUT, SOURCE

_BLOCK = re.compile(r"^( *)```(\w+)[^\n]*\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)
_HEADING = re.compile(r"^(#{2,}) (.+)$", re.MULTILINE)
_COMMAND = re.compile(r"^(\w*)\$ ((?:.*\\\n)*.*)$", re.MULTILINE)


def section(place: str) -> str:
    """Return the text from a heading to the next one.

    `place`: as in "docs/running.md: One machine".  The page is in the checkout, unless its path is absolute.
    """
    page, _, heading = place.partition(": ")
    _, *parts = _HEADING.split((CHECKOUT / page).read_text())
    texts = dict(zip(parts[1::3], parts[2::3], strict=True))
    assert heading in texts, f"{page} has no heading {heading!r}"
    return texts[heading]


def blocks(place: str, language: str) -> list[str]:
    return [textwrap.dedent(text) for _, kind, text in _BLOCK.findall(section(place)) if kind == language]


def commands(place: str) -> list[tuple[str, str]]:
    """Return the commands of a section, each with the machine in its prompt."""
    return [command for block in blocks(place, "console") for command in _COMMAND.findall(block)]


def mentioned(place: str, code: str) -> str:
    """Return a command or a setting that a section gives within a sentence.  Fails if it does not."""
    assert f"`{code}`" in " ".join(section(place).split()), f"{place} does not say `{code}`"
    return code


def write_files(place: str, guest: Guest) -> None:
    """Write the section's units, each to the path in its first line."""
    for block in blocks(place, "ini"):
        guest.write(block.splitlines()[0].removeprefix("# "), block)


class Reader:
    """Types commands, and pastes what `coord init` has printed.

    A command with the prompt `app$` runs as an ordinary user.  All others run as root, in a copy of the repository.
    """

    def __init__(self, guests: Mapping[str, Guest]) -> None:
        self.guests = guests
        self.secret = ""
        self.url = ""

    def follow(self, place: str, *, on: str = "", source: str = SOURCE) -> str:
        """Run the commands of a section, and return what the last one has printed.  `on`: the machine for all of them."""
        found = commands(place)
        assert found, f"no commands in {place}"
        if on:
            return self.type(on, "\n".join(command for _, command in found), source=source)
        return [self.type(machine, command, source=source) for machine, command in found][-1]

    def type(self, machine: str, script: str, *, source: str = SOURCE) -> str:
        script = script.replace("coords://...", self.url)
        if machine == "app":
            return self.guests[machine].run(f"runuser --login app --command {shlex.quote(script)}")
        # `set -e` alone ignores a failure before `&&`.
        checked = "".join(f"{{ {line}\n}} || exit\n" for line in re.split(r"(?<!\\)\n", script))
        printed = self.guests[machine].run(f"cd {source}\n{checked}", stdin=self.secret if "coord install" in script else "")
        if script.startswith("coord init"):
            values = dict(line.split("=", 1) for line in printed.splitlines())
            self.secret = values["COORD_SECRET"]
            self.url = values["COORD_URL"]
        return printed
