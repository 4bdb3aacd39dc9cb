"""An upgrade from the previous release, node by node and of the console, while operators transfer, kill and break.

Clients of both releases and programs that use HTTP compete for four resources, and operators of both releases keep revoking them.
The clients also hold resources that no operator touches.
"""

import math
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from coord_core import Client, Detached
from coord_core.machine import VERSION_MAX
from coord_core.server.ports import reserve
from tests.cluster.held_intervals import Belief, HttpHolder, conflicts, read_beliefs
from tests.support.cluster.nodes import TIMEOUT_S, Nodes
from tests.support.cluster.releases import PREVIOUS_RELEASE_COMMIT, ROOT, Release, released
from tests.support.waiting import until

NEW = Release(ROOT)
#: For each lock or election: the kinds of client that compete for it (old release, new release, HTTP).
CONTESTED = {
    "/transferred": ("old", "new", "http"),
    "/killed": ("old", "new", "http"),
    "/killed/detached": ("old", "new"),
    "/broken": ("old", "new", "http"),
}
HTTP_KINDS = {"/transferred": "elections", "/killed": "locks", "/broken": "locks"}


class Drill:
    def __init__(self, nodes: Nodes, stack: ExitStack) -> None:
        self._nodes, self._stack = nodes, stack
        self._log = nodes.directory / "beliefs.jsonl"
        self._believers: list[subprocess.Popen[bytes]] = []
        self.http: list[HttpHolder] = []
        #: The address to which programs send their next request.
        self.console = ""
        self._console_process: subprocess.Popen[bytes] | None = None

    def beliefs(self) -> list[Belief]:
        assert [believer.poll() for believer in self._believers] == [None] * len(self._believers), "a client has failed"
        return read_beliefs(self._log)

    def undisturbed(self) -> list[Belief]:
        return [belief for belief in self.beliefs() if belief.path.startswith("/steady")]

    def start_believer(self, name: str, release: Release) -> None:
        command = release.python(str(Path(__file__).with_name("interval_logger.py")), self._nodes.url(), name, str(self._log))
        self._believers.append(self._nodes.run_client("clients", command, stdin=subprocess.PIPE))

    def start_http(self, kind: str, path: str, ttl_s: int) -> HttpHolder:
        self.http.append(HttpHolder("http", kind, path, ttl_s, lambda: self.console, self._log))
        self._stack.callback(self.http[-1].stop)
        return self.http[-1]

    def replace_console(self, release: Release, name: str) -> list[HttpHolder]:
        """Switch all programs to a new console, and stop the former one.  Return two more programs, which no operator disturbs."""
        address = f"127.0.0.1:{self._stack.enter_context(reserve('127.0.0.1')).getsockname()[1]}"
        process = self._nodes.run_client("clients", release.coord("--url", self._nodes.url(), "console", "--listen", address))

        def answers() -> bool:
            assert process.poll() is None, "the console has ended"
            with suppress(OSError), urllib.request.urlopen(f"http://{address}/livez", timeout=TIMEOUT_S):
                return True
            return False

        until(answers, "the console")
        self.console = address
        if self._console_process is not None:
            self._console_process.terminate()
        self._console_process = process
        return [self.start_http(kind, f"/steady/{name}-console/{kind}", 60) for kind in ("locks", "elections")]

    def restart(self, name: str, release: Release) -> None:
        self._nodes.stop(name)
        self._nodes.wait_leader(self._nodes.rest(name))
        self._nodes.commands[name] = release.node()
        self._nodes.start(name)
        until(lambda: (one := self._nodes.status([name])[name]) and one.applied_index, f"the start of {name}")

    def wait_for_a_round(self) -> None:
        """Wait until an operator has revoked each resource from each competitor, and another competitor has got it."""
        since, end = time.monotonic(), time.monotonic() + TIMEOUT_S
        while True:
            beliefs = self.beliefs()
            newest = {path: max((each.token for each in beliefs if each.path == path), default=0) for path in CONTESTED}
            done = {
                (each.path, each.who)
                for each in beliefs
                if since < each.disturbed < math.inf and each.end < math.inf and each.token < newest[each.path]
            }
            missing = [(path, who) for path, competitors in CONTESTED.items() for who in competitors if (path, who) not in done]
            if not missing:
                return
            assert time.monotonic() < end, f"these were not replaced: {missing}; the last beliefs: {beliefs[-12:]}"
            time.sleep(0.2)

    def versions(self) -> set[int | None]:
        return {one and one.machine_version for one in self._nodes.status().values()}


def machine_version_of(release: Release) -> int:
    return int(subprocess.check_output(release.python("-c", "from coord_core.machine import VERSION_MAX; print(VERSION_MAX)")))


@contextmanager
def running(old: Release, directory: Path) -> Iterator[tuple[Nodes, Drill]]:
    # The nodes and consoles end first, so that no request over HTTP keeps waiting.
    with ExitStack() as stack, Nodes(3, directory, network="proxy") as nodes:
        nodes.commands = {name: old.node() for name in nodes.names}
        nodes.start_all()
        yield nodes, Drill(nodes, stack)


@pytest.mark.slow
@pytest.mark.parametrize("console", ["first", "last"])
def test_no_two_clients_hold_a_resource_at_once_during_an_upgrade(tmp_path: Path, console: str) -> None:
    """`console`: whether the console is upgraded before the nodes, or after them."""
    old = released(PREVIOUS_RELEASE_COMMIT, tmp_path / "old", "integrations/celery")  # the console loads this plugin
    old_version = machine_version_of(old)
    with running(old, tmp_path) as (nodes, drill):
        drill.start_believer("old", old)
        drill.start_believer("new", NEW)
        steady = drill.replace_console(old, "old")
        for path, kind in HTTP_KINDS.items():
            drill.start_http(kind, path, 2)
        until(lambda: len(drill.undisturbed()) == 8, "the holders that nobody disturbs")
        if console == "first":
            steady += drill.replace_console(NEW, "new")

        # An old leader with a new follower.
        last = nodes.wait_leader()
        first, second = nodes.rest(last)
        drill.restart(first, NEW)
        drill.wait_for_a_round()

        # A new leader with an old follower.
        drill.restart(second, NEW)
        drill.restart(last, old)
        drill.wait_for_a_round()
        until(lambda: drill.versions() == {old_version}, "the old version of the machine")

        drill.restart(last, NEW)
        until(lambda: drill.versions() == {VERSION_MAX}, "the new version of the machine")
        drill.wait_for_a_round()
        if console == "last":
            steady += drill.replace_console(NEW, "new")
            drill.wait_for_a_round()
        for holder in steady:
            holder.renewed_at.clear()
        until(
            lambda: all(holder.renewed_at == {drill.console} for holder in steady),
            "renewals at the new console",
            timeout_s=TIMEOUT_S,
        )

        with nodes.connect() as client:
            held = {row.path for row in client.list_locks("/steady").rows}
        undisturbed, now = drill.undisturbed(), time.monotonic()
        assert [belief for belief in undisturbed if belief.end < math.inf] == []
        assert len(undisturbed) == 10
        assert held >= {belief.path for belief in undisturbed if "election" not in belief.path}
        # Wait until the clients have logged the end of every interval in which they held a contested resource.
        until(lambda: all(each.end < math.inf for each in drill.beliefs() if each.path in CONTESTED and each.start < now))
        ended = [belief for belief in drill.beliefs() if belief.start < now]
        assert [*conflicts(ended, broken="/broken")] == []
        assert [each for holder in drill.http for each in holder.unexpected_responses] == []


@pytest.mark.slow
def test_old_release_restores_the_snapshots_that_a_new_node_writes_before_the_version_is_raised(tmp_path: Path) -> None:
    """One old node gets a snapshot from a new leader, and another one finds it on its disk after a downgrade."""
    old = released(PREVIOUS_RELEASE_COMMIT, tmp_path / "old")
    old_version = machine_version_of(old)
    flags = ("--snapshots.entries", "50", "--snapshots.trailing-entries", "5")
    with ExitStack() as stack, Nodes(3, tmp_path, flags=flags, network="proxy") as nodes:
        nodes.commands = {"n3": old.node()}
        nodes.start_all()
        drill = Drill(nodes, stack)
        until(lambda: drill.versions() == {old_version}, "the old version of the machine")
        nodes.stop("n3")
        taker = stack.enter_context(Client(nodes.url(), detached=Detached("/job")))
        grant = taker.lock("/handed-off").acquire()
        taker.hand_off(hold=3600)
        with nodes.connect() as client:

            def is_compacted() -> bool:
                client.counter("/entries").add(1)
                return all(nodes.log(name).count("took a snapshot") >= 3 for name in ("n1", "n2"))

            until(is_compacted, "snapshots")
        nodes.start("n3")
        until(lambda: "installed the leader's snapshot" in nodes.log("n3"), "the leader's snapshot")
        drill.restart("n2", old)
        nodes.wait_caught_up()
        assert "loaded its snapshot" in nodes.log("n2")
        nodes.stop("n1")
        with nodes.connect() as client:
            assert client.lock("/handed-off").holder().token == grant.token
        assert [name for name in nodes.names if "replaced its state" in nodes.log(name)] == []


@pytest.mark.parametrize(
    ("path", "disturbed", "start", "is_conflict"),
    [("/killed", 1, 3, False), ("/killed", 1, 1.5, True), ("/broken", 1, 1.5, False), ("/broken", 1.8, 1.5, True)],
)
def test_overlapping_holders_are_a_conflict_unless_an_operator_broke_the_lock(
    path: str, disturbed: float, start: float, is_conflict: bool
) -> None:
    beliefs = [Belief("old", path, 1, 0, 2, disturbed), Belief("new", path, 2, start)]
    assert bool([*conflicts(beliefs, broken="/broken")]) == is_conflict
