"""What a release stored opens in today's nodes, and what it offered is still there."""

import functools
import json
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from coord_core.cli.exits import Exit
from tests.released import releases
from tests.released.contents import found, resumed
from tests.released.interface import command_complaints, commands, complaints, interface
from tests.released.modules import public_modules
from tests.released.plugins import plugins
from tests.released.routes import routes
from tests.support import tiers
from tests.support.dev_cluster import Dev, coord

each_release = pytest.mark.parametrize("release", releases.RELEASES, ids=lambda release: release.name)
StartDev = Callable[..., Dev]


@functools.cache
def current_names() -> list[str]:
    return interface(public_modules())


def unpack(release: Path, directory: Path) -> Path:
    with tarfile.open(release / releases.STORED) as archive:
        filtered = {"filter": "data"} if hasattr(tarfile, "data_filter") else {}  # tarfile has filters from Python 3.11.4 on
        archive.extractall(directory, **filtered)
    return directory


@pytest.mark.parametrize(
    "release",
    [pytest.param(releases.RELEASES[0], marks=pytest.mark.smoke), *map(tiers.more, releases.RELEASES[1:])],
    ids=lambda release: release.name,
)
def test_released_data_directories_open_in_current_nodes(release: Path, tmp_path: Path, start_dev: StartDev) -> None:
    """The nodes run on free ports, so their addresses differ from the recorded ones."""
    was = json.loads((release / releases.FOUND).read_text())
    dev = start_dev("--data", str(unpack(release, tmp_path)), "--nodes", "3")
    assert found(dev.url) == was
    assert [what for what, is_so in resumed(dev.url, was).items() if not is_so] == []


@pytest.mark.more
@each_release
def test_released_backup_is_recovered_into_a_new_cluster(release: Path, tmp_path: Path, start_dev: StartDev) -> None:
    backup = unpack(release, tmp_path / "old") / releases.BACKUP
    recovered = coord("recover", "--from", str(backup), "--to", str(tmp_path / "new" / "n1"))
    assert recovered.returncode == Exit.OK, recovered.stderr
    dev = start_dev("--data", str(tmp_path / "new"), "--nodes", "1")
    assert found(dev.url) == json.loads((release / releases.FOUND).read_text())


@each_release
def test_released_python_names_still_exist(release: Path) -> None:
    assert complaints(releases.lines(release, releases.NAMES), current_names()) == []


@each_release
def test_released_commands_and_options_still_exist(release: Path) -> None:
    assert command_complaints(releases.lines(release, releases.COMMANDS), commands()) == []


@pytest.mark.parametrize("release", releases.having(releases.ROUTES), ids=lambda release: release.name)
def test_released_http_routes_still_exist(release: Path) -> None:
    assert command_complaints(releases.lines(release, releases.ROUTES), routes()) == []


@pytest.mark.parametrize("release", releases.having(releases.PLUGINS), ids=lambda release: release.name)
def test_released_plugins_and_their_settings_still_exist(release: Path) -> None:
    assert command_complaints(releases.lines(release, releases.PLUGINS), plugins()) == []


@each_release
def test_record_of_each_release_is_complete(release: Path) -> None:
    assert {part for part in releases.PARTS if not (release / part).exists()} == releases.LACKING.get(release.name, set())
