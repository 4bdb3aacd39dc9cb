"""Other releases for tests: an earlier one from the history of git, and the next one.

The next release is a copy of this one with one more operation, one more field of an operation, and one more field of a result.
They belong to the next machine version.  With `listed=False`, they are missing from the table of versions, as if by mistake.
"""

import json
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from coord_core.machine import VERSION_MAX
from tests.support.programs import program

ROOT = Path(__file__).resolve().parents[3]
PROTOCOL, MACHINE = "coord_core/protocol/counters.py", "coord_core/machine/values/counters.py"
NEXT_VERSION = VERSION_MAX + 1

#: The previous release, 0.9.0.  Its Celery workers run beside today's.
PREVIOUS_RELEASE_COMMIT = "d8036fee"

#: Each edit has a file, a text that occurs once in it, and the replacement.
_EDITS = (
    (
        PROTOCOL,
        "class CounterSet(",
        "class CounterTouch(OperationStruct, frozen=True, tag=999):\n    path: str\n\n\nclass CounterSet(",
    ),
    (PROTOCOL, "    delta: int\n", "    delta: int\n    twice: bool = False\n"),
    (PROTOCOL, "    before: int\n", "    before: int\n    touched: int = 0\n"),
    ("coord_core/protocol/unions.py", "    | counters.CounterSet\n", "    | counters.CounterSet\n    | counters.CounterTouch\n"),
    (MACHINE, "    CounterState,\n", "    CounterState,\n    CounterTouch,\n"),
    (MACHINE, "CounterSet: self._set}\n", "CounterSet: self._set, CounterTouch: self._touch}\n"),
    (
        MACHINE,
        "    def _add(self, ",
        "    def _touch(self, attachment, request, operation):\n        return Counted(0, 0, 1)\n\n    def _add(self, ",
    ),
    (MACHINE, "before + operation.delta)\n", "before + operation.delta * (1 + operation.twice))\n"),
    # This change has no version check, as if its author had not thought of older nodes.
    (MACHINE, "        return Counted(value, before)\n\n    # ---", "        return Counted(value, before, 7)\n\n    # ---"),
    ("coord_core/machine/base/versions.py", f"VERSION_MAX = {VERSION_MAX}\n", f"VERSION_MAX = {NEXT_VERSION}\n"),
)
_VERSION_TABLE_EDIT = (
    "coord_core/protocol/upgrades/introduced.py",
    "    1: _VERSION_1,\n",
    f'    1: _VERSION_1,\n    {NEXT_VERSION}: "CounterTouch path\\nCounterAdd twice\\nCounted touched",\n',
)

#: A script for a release to run: it calls each operation once, and prints the results.
_CLIENT_SCRIPT = """
import asyncio, json, os, sys
from coord_core.client.client import AsyncClient
from coord_core.errors import CoordError
from coord_core.protocol.counters import CounterAdd, CounterTouch

async def main():
    async with AsyncClient(sys.argv[1]) as client:
        for operation in (CounterTouch("/touched"), CounterAdd("/twice", 2, True), CounterAdd(f"/once/{os.getpid()}", 2)):
            try:
                result = await client._core.driver().run(operation, operation.path)
                print(json.dumps({"value": result.value, "touched": result.touched}))
            except CoordError as error:
                print(json.dumps({"error": error.code, "nodes": error.details.get("nodes")}))

asyncio.run(main())
"""


@dataclass(frozen=True, slots=True)
class Release:
    """A directory with a release of `coord_core`."""

    path: Path

    def node(self, *flags: str) -> Sequence[str]:
        """Return the command of a node, for `Nodes.commands`."""
        quick = ["--quick-start"] if (self.path / "coord_core/server/founding.py").exists() else []
        return self.coord("server", *quick, *flags)

    def coord(self, *words: str) -> Sequence[str]:
        return self.python("-m", "coord_core.cli.main", *words)

    def python(self, *words: str) -> Sequence[str]:
        """Return the command of a Python that imports this release, with the plugins that its directory has."""
        paths = os.pathsep.join(map(str, (self.path, *sorted(self.path.glob("integrations/*/")))))
        return ["env", f"PYTHONPATH={paths}", "PYTHONSAFEPATH=1", sys.executable, *words]

    def use(self, url: str) -> list[dict[str, Any]]:
        """Call the new operation, an old one with the new field, and an unchanged one, as a client of this release."""
        environment = {**os.environ, "PYTHONPATH": str(self.path), "PYTHONSAFEPATH": "1"}
        said = subprocess.run(
            [sys.executable, "-c", _CLIENT_SCRIPT, url], env=environment, stdout=subprocess.PIPE, text=True, timeout=60, check=True
        )
        return [json.loads(line) for line in said.stdout.splitlines()]


def released(commit: str, to: Path, *folders: str) -> Release:
    """Unpack the release of a commit into a new directory.  Skips the test in a copy of the sources without that history."""
    git = [program("git"), "-C", str(ROOT)]
    if subprocess.run([*git, "cat-file", "-e", commit], capture_output=True, check=False).returncode:
        pytest.skip(f"needs the commit {commit}: run `git fetch --unshallow`")
    archive = subprocess.run(
        [*git, "archive", commit, "pyproject.toml", "coord_core", "migrations", *folders], stdout=subprocess.PIPE, check=True
    ).stdout
    to.mkdir()
    subprocess.run(["tar", "-x", "-C", str(to)], input=archive, check=True)
    _write_metadata(to)
    return Release(to)


def _write_metadata(release: Path) -> None:
    """Give an unpacked release its own entry points.  Those of the installed one name modules that it may not have."""
    project = tomllib.loads((release / "pyproject.toml").read_text())["project"]
    folder = release / f"{project['name'].replace('-', '_')}-{project['version']}.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: {project['version']}\n")
    lines = []
    for group, points in project.get("entry-points", {}).items():
        lines += [f"[{group}]", *(f"{name} = {target}" for name, target in points.items())]
    (folder / "entry_points.txt").write_text("\n".join(lines))


def next_release(to: Path, *, listed: bool = True) -> Release:
    """Create the next release in an empty directory."""
    shutil.copytree(ROOT / "coord_core", to / "coord_core", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copytree(ROOT / "migrations", to / "migrations", ignore=shutil.ignore_patterns("__pycache__"))
    for path, old, new in (*_EDITS, *([_VERSION_TABLE_EDIT] if listed else [])):
        source = (to / path).read_text(encoding="utf-8")
        assert source.count(old) == 1, f"{path} has {old!r} {source.count(old)} times"
        (to / path).write_text(source.replace(old, new), encoding="utf-8")
    return Release(to)
