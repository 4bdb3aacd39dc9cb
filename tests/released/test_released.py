"""What any release stored opens in today's nodes, and what the last one offered is still there."""

import json
import tarfile
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from coord_core.cli.exits import Exit
from coord_core.machine import VERSION_MAX
from tests.released import releases
from tests.released.access_tokens import CLUSTER_TOKEN, RIGHTS, allowed_actions
from tests.released.contents import found, resumed
from tests.released.interface import command_complaints, commands, complaints, interface
from tests.released.modules import public_modules
from tests.released.plugins import plugins
from tests.released.routes import routes
from tests.released.waiting_tasks import KINDS, Shop
from tests.support import tiers
from tests.support.cluster.nodes import Nodes
from tests.support.dev_cluster import Dev, coord
from tests.support.waiting import until

each_release = pytest.mark.parametrize("release", releases.RELEASES, ids=lambda release: release.name)
StartDev = Callable[..., Dev]


def unpack(release: Path, directory: Path) -> Path:
    with tarfile.open(release / releases.STORED) as archive:
        archive.extractall(directory, filter="data")
    return directory


def recover(release: Path, directory: Path) -> Path:
    """Make a cluster of one node from the release's backup, and return the folder with its data directory."""
    backup = unpack(release, directory / "old") / releases.BACKUP
    recovered = coord("recover", "--from", str(backup), "--to", str(directory / "new" / "n1"))
    assert recovered.returncode == Exit.OK, recovered.stderr
    return directory / "new"


def wait_for_newest_machine_version(dev: Dev) -> None:
    def version() -> int:
        return json.loads(coord("--url", dev.url, "-o", "json", "status").stdout)["machine_version"]

    until(lambda: version() == VERSION_MAX, "the newest machine version")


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
    wait_for_newest_machine_version(dev)


@pytest.mark.more
@each_release
def test_released_backup_is_recovered_into_a_new_cluster(release: Path, tmp_path: Path, start_dev: StartDev) -> None:
    dev = start_dev("--data", str(recover(release, tmp_path)), "--nodes", "1")
    assert found(dev.url) == json.loads((release / releases.FOUND).read_text())
    wait_for_newest_machine_version(dev)


@pytest.mark.more
@pytest.mark.parametrize("source", ["data directories", "backup"])
@pytest.mark.parametrize("release", releases.having(releases.WAITING), ids=lambda release: release.name)
def test_tasks_that_waited_in_a_release_run_in_their_order(release: Path, source: str, tmp_path: Path, start_dev: StartDev) -> None:
    data = unpack(release, tmp_path) if source == "data directories" else recover(release, tmp_path)
    dev = start_dev("--data", str(data), "--nodes", "3" if source == "data directories" else "1")
    with closing(Shop(f"{dev.url}?ttl=60s&timeout=60s")) as shop:
        assert shop.waiting() == json.loads((release / releases.WAITING).read_text())
        assert shop.run_all(3 * len(KINDS)) == {kind: [f"{kind}-0", f"{kind}-1", f"{kind}-2"] for kind in KINDS}


@pytest.mark.more
@pytest.mark.parametrize("count", [3, 1], ids=["data directories", "backup"])
@pytest.mark.parametrize("release", releases.having(releases.TOKENS), ids=lambda release: release.name)
def test_access_tokens_of_a_release_keep_their_rights(release: Path, count: int, tmp_path: Path) -> None:
    data = unpack(release, tmp_path) if count == 3 else recover(release, tmp_path)
    tokens = json.loads((release / releases.TOKENS).read_text())
    with Nodes(count, data, network="proxy", token=CLUSTER_TOKEN) as nodes:
        nodes.start_all()
        nodes.wait_caught_up()
        assert {name: allowed_actions(nodes.url(token=token)) for name, token in tokens.items()} == RIGHTS


def test_python_names_of_the_last_release_still_exist() -> None:
    """`interface` also fails if `inspect.signature` cannot evaluate an annotation of a public name."""
    assert complaints(releases.lines(releases.LAST, releases.NAMES), interface(public_modules())) == []


def test_commands_and_options_of_the_last_release_still_exist() -> None:
    assert command_complaints(releases.lines(releases.LAST, releases.COMMANDS), commands()) == []


def test_http_routes_of_the_last_release_still_exist() -> None:
    assert command_complaints(releases.lines(releases.LAST, releases.ROUTES), routes()) == []


def test_plugins_and_settings_of_the_last_release_still_exist() -> None:
    assert command_complaints(releases.lines(releases.LAST, releases.PLUGINS), plugins()) == []


@each_release
def test_stored_data_of_each_release_is_complete(release: Path) -> None:
    assert {part for part in releases.DATA_PARTS if not (release / part).exists()} == releases.LACKING.get(release.name, set())
