"""Records the stored data and the interface of this commit, once for each release.

    python -m tests.released.record

Run in Airflow's environment, it records the names of the Airflow provider, and nothing else.
"""

import json
import subprocess
import tarfile
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path

from coord_core.storage.sqlite.backup_creation import save
from coord_core.testing.real_cluster import RealCluster
from tests.released import access_tokens, entries, releases
from tests.released.contents import fill, found
from tests.released.interface import commands, in_reference, interface
from tests.released.modules import public_modules
from tests.support.cluster.nodes import Nodes
from tests.support.waiting import until

#: Low snapshot thresholds, so that the nodes have snapshots and log entries after them.
_SNAPSHOTS = ("--snapshots.entries", "100", "--snapshots.trailing-entries", "40")


def record(release: Path) -> None:
    release.mkdir(exist_ok=True)
    if find_spec("airflow"):
        _write(release / releases.AIRFLOW, in_reference(interface(public_modules(airflow=True))))
        return
    # Imported here, because Airflow's environment lacks the dependencies of these modules.
    from tests.released import plugins, routes, tasks

    _write(release / releases.ROUTES, routes.routes())
    _write(release / releases.PLUGINS, plugins.plugins())
    with RealCluster(1) as cluster:
        tasks.write(release / releases.TASKS, cluster.url)
    _write(release / releases.NAMES, in_reference(interface(public_modules())))
    _write(release / releases.COMMANDS, commands())
    entries.write(release / releases.ENTRIES)
    with Nodes(3, flags=_SNAPSHOTS, network="proxy", token=access_tokens.CLUSTER_TOKEN) as nodes:
        nodes.start_all()
        _record_contents(release, nodes)
        _record_files(release, nodes)


def _record_contents(release: Path, nodes: Nodes) -> None:
    """Some tasks and access tokens are in a snapshot, and others in the log after it."""
    from tests.released.waiting_tasks import Shop

    url = nodes.url()
    with closing(Shop(url)) as shop:
        tokens = access_tokens.add_first(url)
        shop.block()
        shop.call([0, 1])
        fill(url)
        _cause_snapshots(nodes)
        shop.call([2])
        tokens |= access_tokens.change(url)
        _write_json(release / releases.WAITING, shop.waiting())
    _write_json(release / releases.TOKENS, tokens)
    _write_json(release / releases.FOUND, found(url))


def _cause_snapshots(nodes: Nodes) -> None:
    """Write entries until each node has taken another snapshot."""
    log_sizes = {name: len(nodes.log(name)) for name in nodes.names}
    with nodes.connect() as client:

        def all_have_one() -> bool:
            client.counter("/entries").add(1)
            return all("took a snapshot" in nodes.log(name)[size:] for name, size in log_sizes.items())

        until(all_have_one, "a snapshot on each node")


def _record_files(release: Path, nodes: Nodes) -> None:
    nodes.wait_caught_up()
    save(nodes.data("n1"), nodes.directory / releases.BACKUP)
    for name in nodes.names:
        nodes.stop(name)
    with tarfile.open(release / releases.STORED, "w:xz") as archive:
        for name in (*nodes.names, releases.BACKUP):
            archive.add(nodes.directory / name, name, filter=_skip_recreated_files)


def _skip_recreated_files(part: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Leave out the two files that a node recreates at each start."""
    return None if Path(part.name).name in ("lock", "reserve") else part


def _write(path: Path, lines: list[str]) -> None:
    path.write_text("\n".join(lines) + "\n")


def _write_json(path: Path, content: object) -> None:
    path.write_text(json.dumps(content, indent=1, ensure_ascii=False) + "\n")


if __name__ == "__main__":
    commit = subprocess.run(["git", "rev-parse", "--short=7", "HEAD"], capture_output=True, text=True, check=True).stdout.strip()
    record(releases.HOME / commit)
