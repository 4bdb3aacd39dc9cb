"""Changes an access file in one step, while no other `coord` command changes it.

The text stays as people have written it, with their comments.  This works on lines, because every entry is a table of its own: a
line `[NAME]`, and one assignment for each key.  If somebody has written an entry in another way that TOML allows, the result does
not have the expected entries, and the file is left as it is.
"""

import json
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

from coord_core.access.entries import NAMES_MAX
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.files import locked, write
from coord_core.config.access import END, NamedToken, parse_access, read_access_file
from coord_core.config.text_files import read_text
from coord_core.errors import InvalidConfig

#: The value of a key in an entry of the access file.  None: the entry does not have the key.
type Value = str | Sequence[str] | datetime | None

_HEADER = re.compile(r"\s*\[\s*([\"']?)([^\[\]\"']+?)\1\s*\]\s*(#.*)?")


class AccessFile:
    """An access file that is locked for editing.  `changing` creates it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._entries = _by_name(read_access_file(path))

    def get(self, name: str) -> NamedToken | None:
        return self._entries.get(name)

    def put(self, entry: NamedToken, others: Mapping[Path, bytes] | None = None) -> None:
        """Add or replace an entry.  `others`: files that are written together with this one."""
        name = entry.rights.name
        if name not in self._entries and len(self._entries) == NAMES_MAX:
            raise CommandFailed(Exit.CONFLICT, f"{self._path} has {NAMES_MAX} names already, which is the maximum")
        new, old = _entry_values(entry), _entry_values(self._entries[name]) if name in self._entries else {}
        # Rewrite only the lines whose values change, because the others may have comments.
        changed = {key: value for key, value in new.items() if value != old.get(key)}
        self._write_validated(_with_entry(self._read_text(), name, changed), {**self._entries, name: entry}, others or {})

    def remove(self, name: str) -> None:
        others = {key: entry for key, entry in self._entries.items() if key != name}
        self._write_validated(_without_entry(self._read_text(), name), others, {})

    def _read_text(self) -> str:
        """Return the text without its last line: `_write_validated` adds it again, below new entries."""
        return "\n".join(line for line in read_text(self._path).split("\n") if line.strip() != END)

    def _write_validated(self, text: str, expected: Mapping[str, NamedToken], others: Mapping[Path, bytes]) -> None:
        """Raises `CommandFailed`, and writes nothing, if the text has not the expected entries."""
        text = f"{text.rstrip()}\n\n{END}\n" if text.strip() else f"{END}\n"
        try:
            found = _by_name(parse_access(text, self._path))
        except InvalidConfig:
            found = {}
        if found != expected:
            raise CommandFailed(
                Exit.CONFLICT,
                f"{self._path} is written in a way that this command cannot change: give each name a table of its own, such as "
                "[shop-worker], with one line for each key",
            )
        write({**others, self._path: text.encode()}, secret=others)


@contextmanager
def changing(path: Path) -> Iterator[AccessFile]:
    """Lock the file and read it.  A missing file is created.  Raises `InvalidConfig` if it has errors."""
    with locked(path):
        yield AccessFile(path)


def _by_name(entries: tuple[NamedToken, ...]) -> dict[str, NamedToken]:
    return {entry.rights.name: entry for entry in entries}


def _entry_values(entry: NamedToken) -> dict[str, Value]:
    """Return the values of an entry by their keys in the file."""
    return {
        "role": entry.rights.role.name.lower(),
        "namespaces": entry.rights.namespaces or None,
        "hashes": entry.hashes,
        "expires": entry.expires,
    }


def _with_entry(text: str, name: str, values: Mapping[str, Value]) -> str:
    """Return the text with these values in the entry.  If the entry is missing, it is added at the end."""
    before, entry, after = _split_at_entry(text, name)
    if not entry:
        before = [*before, ""] if before and before[-1] else before
        # A name with a dot needs quotes, because [a.b] is a nested table in TOML.
        entry = [f"[{json.dumps(name) if '.' in name else name}]"]
    for key, value in values.items():
        start, end = _find_assignment(entry, key)
        entry[start:end] = [] if value is None else [f"{key} = {_format_toml_value(value)}"]
    return _join_sections(before, entry, after)


def _without_entry(text: str, name: str) -> str:
    before, _, after = _split_at_entry(text, name)
    # Remove the empty lines that separated the entry from the others.
    while before and not before[-1] and not after:
        before = before[:-1]
    while after and not after[0] and not (before and before[-1]):
        after = after[1:]
    return _join_sections(before, after)


def _split_at_entry(text: str, name: str) -> tuple[list[str], list[str], list[str]]:
    """Return the lines before the entry, its own lines, and those after it, which include comments above the next entry."""
    lines = text.rstrip("\n").split("\n") if text.strip() else []
    headers = {at: found[2] for at, line in enumerate(lines) if (found := _HEADER.fullmatch(line))}
    start = next((at for at, found in headers.items() if found == name), len(lines))
    end = next((at for at in headers if at > start), len(lines))
    while end > start and (not (line := lines[end - 1].strip()) or line.startswith("#")):
        end -= 1
    return lines[:start], lines[start:end], lines[end:]


def _find_assignment(entry: Sequence[str], key: str) -> tuple[int, int]:
    """Return the start and end (exclusive) of the lines that assign `key`; an empty range at the entry's end if it is missing."""
    start = next((at for at, line in enumerate(entry) if re.match(rf"\s*{key}\s*=", line)), len(entry))
    for end in range(start + 1, len(entry) + 1):
        try:
            tomllib.loads("\n".join(entry[start:end]))
        except tomllib.TOMLDecodeError:
            continue  # the value, such as a list, continues on the next line
        return start, end
    return len(entry), len(entry)


def _format_toml_value(value: str | Sequence[str] | datetime) -> str:
    if isinstance(value, datetime):
        return value.isoformat().replace("+00:00", "Z")
    # `json.dumps` gives valid TOML: both formats escape the same characters in the same way, except that TOML also escapes DEL.
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def _join_sections(*parts: Sequence[str]) -> str:
    lines = [line for part in parts for line in part]
    return "\n".join([*lines, ""]) if lines else ""
