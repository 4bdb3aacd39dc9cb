"""The notifications of `coord server` to systemd, received on a socket of the test."""

import contextlib
import os
import re
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from coord_core.cli.exits import Exit
from coord_core.storage.directory import DataDirectory
from tests.support.dev_cluster import COORD
from tests.support.waiting import until

TIMEOUT_S = 60.0
#: The status line of a node that is the leader or a follower.
IN_CLUSTER_STATUS = "STATUS=(leads|follows n.) in term"


class Systemd:
    """Starts nodes, each with a socket of its own, as units have it."""

    def __init__(self, root: Path) -> None:
        self._root = root

    @contextlib.contextmanager
    def started(self, name: str, *flags: str, **environment: str) -> Iterator[Unit]:
        """Start a node of a cluster that n1 forms with n2."""
        way = ["--init", "--founders", "n1,n2"] if name == "n1" else ["--join", self._first_node_address()]
        node = ["--name", name, "--data-dir", str(self._root / name), "--listen", "127.0.0.1:0"]
        log = self._root / f"{name}.log"
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel, log.open("w") as stderr:
            address = self._root / f"{name}.notify"
            address.unlink(missing_ok=True)
            channel.bind(str(address))
            channel.settimeout(TIMEOUT_S)
            journal = os.fstat(stderr.fileno())
            said = {"NOTIFY_SOCKET": str(address), "JOURNAL_STREAM": f"{journal.st_dev}:{journal.st_ino}"}
            environment = {**os.environ, **said, **environment}
            with subprocess.Popen(
                [*COORD, "server", "--quick-start", *node, *way, *flags], env=environment, stderr=stderr
            ) as process:
                try:
                    yield Unit(process, channel, log)
                finally:
                    process.kill()

    def _first_node_address(self) -> str:
        log = self._root / "n1.log"
        found: re.Match[str] = until(
            lambda: re.search(r"for nodes on (\S+)\n", log.read_text()), "the founder listening", timeout_s=TIMEOUT_S
        )
        return found[1]


class Unit:
    def __init__(self, process: subprocess.Popen[bytes], channel: socket.socket, log: Path) -> None:
        self.process = process
        self.log = log
        self._channel = channel
        self._said = ""

    def wait_for_notification(self, wanted: str) -> str:
        """Wait until a notification matches the pattern `wanted`, and return all notifications so far."""
        while not re.search(wanted, self._said):
            try:
                self._said += self._channel.recv(10_000).decode() + "\n"
            except TimeoutError:
                pytest.fail(f"{wanted!r} was not said, but:\n{self._said}\nThe log:\n{self.log.read_text()}")
        return self._said


@pytest.fixture
def systemd(tmp_path: Path) -> Systemd:
    return Systemd(tmp_path)


@pytest.mark.more
def test_nodes_that_are_started_one_after_the_other_do_not_wait_for_each_other(systemd: Systemd) -> None:
    """The founder is ready before the others are up: the operator may wait for it before starting them."""
    with systemd.started("n1") as first:
        assert "STATUS=forms the cluster, waits for n2\n" in first.wait_for_notification("READY=1")
        with systemd.started("n2") as second:
            second.wait_for_notification("READY=1")
            second.wait_for_notification(IN_CLUSTER_STATUS)
            second.process.terminate()
            second.wait_for_notification("STOPPING=1")
            assert second.process.wait(TIMEOUT_S) == Exit.OK
        first.wait_for_notification("cannot reach n2")
    with systemd.started("n1") as first:
        assert "knows no leader; cannot reach n2\n" in first.wait_for_notification("READY=1")


@pytest.mark.more
def test_restarted_node_is_ready_when_it_leads_or_follows_again(systemd: Systemd) -> None:
    """In a rolling restart the next one is then restarted."""
    with systemd.started("n1") as first:
        with systemd.started("n2") as second:
            first.wait_for_notification(IN_CLUSTER_STATUS)
            second.wait_for_notification(IN_CLUSTER_STATUS)
        with systemd.started("n2") as second:
            assert re.search(IN_CLUSTER_STATUS, second.wait_for_notification("READY=1"))


@pytest.mark.more
def test_node_that_the_others_refuse_does_not_become_ready(systemd: Systemd, tmp_path: Path) -> None:
    """Otherwise a rolling restart with a bad configuration would continue until no node is left."""
    ours, another = tmp_path / "ours", tmp_path / "another"
    ours.write_text("our secret")
    another.write_text("another secret")
    with systemd.started("n1", "--token-file", str(ours)) as first:
        with systemd.started("n2", "--token-file", str(ours)) as second:
            first.wait_for_notification(IN_CLUSTER_STATUS)
            second.wait_for_notification(IN_CLUSTER_STATUS)
        with systemd.started("n2", "--token-file", str(another)) as second:
            assert "READY=1" not in second.wait_for_notification("knows no leader; cannot reach n1")


@pytest.mark.more
def test_systemd_shows_why_a_node_has_ended(systemd: Systemd) -> None:
    with systemd.started("n1") as first, systemd.started("n9") as stranger:
        first.wait_for_notification("READY=1")
        assert "'n9' is not among the founders" in stranger.wait_for_notification("STATUS=ended by InvalidRequest")


@pytest.mark.more
def test_journal_gets_the_priority_of_each_line(systemd: Systemd) -> None:
    """`journalctl -p err` shows the error that stopped a node, but not its info lines."""
    with systemd.started("n1") as first, systemd.started("n9") as stranger:
        first.wait_for_notification("READY=1")
        assert stranger.process.wait(TIMEOUT_S) != Exit.OK
        told = stranger.log.read_text()
    assert re.search(r"(?m)^<6>INFO +coord.server node n9 listens", told)
    assert re.search(r"(?m)^<2>CRITICAL coord.server node n9 stops: InvalidRequest", told)
    assert re.search(r"(?m)^<3>coord: .*'n9' is not among the founders", told)


@pytest.mark.more
def test_node_sends_watchdog_pings_if_systemd_requests_them(systemd: Systemd) -> None:
    with systemd.started("n1", WATCHDOG_USEC="100000") as asked:
        asked.wait_for_notification("READY=1")
        asked.wait_for_notification("WATCHDOG=1\nWATCHDOG=1")
    with systemd.started("n1", WATCHDOG_USEC="100000", WATCHDOG_PID="1") as another_is_asked:
        assert "WATCHDOG=1" not in another_is_asked.wait_for_notification("READY=1")


@pytest.mark.more
def test_node_whose_directory_is_in_use_exits_with_a_code_that_the_unit_restarts(systemd: Systemd, tmp_path: Path) -> None:
    """A node whose disk hangs survives SIGKILL, and keeps its directory until the disk answers."""
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(DataDirectory(tmp_path / "n1").release)
        node = cleanup.enter_context(systemd.started("n1"))
        assert node.process.wait(TIMEOUT_S) == Exit.NOT_ACQUIRED
        assert f"is in use by process {os.getpid()}" in node.log.read_text()
        elsewhere = cleanup.enter_context(systemd.started("n1", NOTIFY_SOCKET=""))
        assert elsewhere.process.wait(TIMEOUT_S) == Exit.CONFLICT
