"""Today's machine does for each entry what the machine of each release did."""

from collections import Counter
from pathlib import Path
from typing import get_args

import pytest

from coord_core.machine import Machine
from coord_core.protocol.commands import SetMachineVersion
from coord_core.protocol.unions import Call, Command, Operation
from coord_core.protocol.upgrades.versions import FIRST, TABLE
from tests.released import entries, releases
from tests.released.machine_versions import RELEASED

each_release = pytest.mark.parametrize("release", releases.RELEASES, ids=lambda release: release.name)


@each_release
def test_every_entry_has_the_effects_that_it_had_in_that_release(release: Path) -> None:
    """Otherwise, in a cluster with nodes of both releases, they would consider each other's state damaged.

    A change of what an entry does belongs behind a new version of the machine: `coord_core/machine/base/versions.py`.
    """
    machine = Machine()
    for index, time_ms, command, expected in entries.read(release / releases.ENTRIES):
        applied = machine.apply(index, time_ms, command)
        assert entries.hash_of(machine) == expected, f"entry {index}, {command}, makes {applied}"


def test_machine_version_of_every_release_is_listed_as_released() -> None:
    """Otherwise somebody adds a record to a version that nodes of that release already have, without the record."""
    commands = [command for release in releases.RELEASES for *_, command, _ in entries.read(release / releases.ENTRIES)]
    assert {command.version for command in commands if isinstance(command, SetMachineVersion)} <= set(RELEASED)


def test_entries_of_the_first_release_cover_every_kind_of_operation() -> None:
    """Only the kinds that this release had: later versions of the machine add more."""
    found: Counter[type] = Counter()
    for *_, command, _ in entries.read(releases.HOME / "22fe45c" / releases.ENTRIES):
        found[type(command.operation if isinstance(command, Call) else command)] += 1
    kinds = [kind for kind in {*get_args(Operation), *get_args(Command)} - {Call} if TABLE.records.get(kind.__name__) == FIRST]
    assert kinds
    assert [kind.__name__ for kind in kinds if found[kind] < 3] == []
