"""Consumer groups with real processes that die: each acknowledged message is processed, in order, by one consumer at a time."""

import contextlib
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType

import pytest

import coord_core
from coord_core.errors import CoordError, OutcomeUnknown
from tests.support.cluster.nodes import TIMEOUT_S, Nodes
from tests.support.waiting import until
from tests.torture.consumers import STARTS, Group
from tests.torture.deliveries import check_deliveries, read_topics
from tests.torture.records import Recorder

pytestmark = pytest.mark.search

TTL_S = 2.0
#: The pause between two messages of a topic.
PAUSE_S = 0.03
#: "/kept" exists for the whole test; "/renewed" is deleted and created again.
TOPICS = ("/kept", "/renewed")


class Publishers:
    """Context manager: publishes to all topics from entry to exit, on a thread for each."""

    def __init__(self, client: coord_core.Client, file: Path) -> None:
        self._client = client
        self._recorder = Recorder(file)
        self._lock = threading.Lock()
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=self._publish_loop, args=(topic,), daemon=True) for topic in TOPICS]
        self._acknowledged = dict.fromkeys(TOPICS, 0)

    def __enter__(self) -> Publishers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join(TIMEOUT_S)

    def wait_more(self, count: int) -> None:
        """Wait until `count` more messages of each topic are stored."""
        enough = min(self._acknowledged.values()) + count
        until(lambda: min(self._acknowledged.values()) >= enough, f"{count} more acknowledged messages")

    def delete(self, topic: str) -> None:
        """Delete a topic.  The publishers then create it again."""
        number = self._record_call(topic, "delete topic", "")
        while True:
            try:
                self._client.topic(topic).delete()
            except CoordError:
                continue
            break
        self._record_return(number, "deleted")

    def _publish_loop(self, topic: str) -> None:
        handle, count = self._client.topic(topic), 0
        while not self._stopping.wait(PAUSE_S):
            count += 1
            value = f"{topic}/{count}"
            number = self._record_call(topic, "publish", value)
            try:
                published = handle.publish(value.encode())
            except OutcomeUnknown:
                continue
            except CoordError:
                self._record_return(number, "denied")
                continue
            self._record_return(number, "published", version=published.revision, token=published.offset)
            self._acknowledged[topic] += 1

    def _record_call(self, topic: str, action: str, value: str) -> int:
        with self._lock:
            return self._recorder.call("publisher", topic, action, value=value)

    def _record_return(self, number: int, result: str, *, version: int = 0, token: int = 0) -> None:
        self._recorder.returned(number, result, version=version, token=token)


class Consumers:
    """Processes that consume for all groups: the first one to start is active, and the others stand by."""

    def __init__(self, nodes: Nodes, directory: Path, seed: int) -> None:
        self._nodes = nodes
        self._directory = directory
        self._seed = seed
        self._started = 0
        self.groups: list[Group] = []
        #: The running processes, oldest first.
        self.processes: list[subprocess.Popen[bytes]] = []

    def add_groups(self) -> None:
        """Add a group for each topic and start position.  Processes that start from now on consume for them."""
        generation = len(self.groups)
        self.groups += [Group(topic, f"g{generation}-{start}", start) for topic in TOPICS for start in STARTS]

    def start(self) -> None:
        self._started += 1
        name = f"w{self._started}"
        file = self._directory / f"{name}.jsonl"
        url = self._nodes.url(ttl=f"{int(TTL_S * 1000)}ms")
        command = [sys.executable, "-m", "tests.torture.consumers", url, str(file), name, f"{self._seed} {name}"]
        self.processes.append(
            self._nodes.run_client(self._nodes.clients[0], [*command, *map(str, self.groups)], stdin=subprocess.PIPE)
        )
        until(lambda: file.exists(), "a consumer that has started")

    def kill(self) -> None:
        process = self.processes.pop(0)
        process.kill()
        process.wait()

    def end(self) -> None:
        """Stop the oldest process gracefully, as in a deployment."""
        process = self.processes.pop(0)
        process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == 0


def run_steps(steps: Sequence[str], directory: Path, seed: int = 1) -> None:
    """Run these steps in order while messages are published, and then check that all messages were processed."""
    with Nodes(3, directory / "nodes") as nodes:
        nodes.start_all()
        with nodes.connect() as client:
            consumers = Consumers(nodes, directory, seed)
            consumers.add_groups()
            with Publishers(client, directory / "publishers.jsonl") as publishers:
                doing = _step_functions(nodes, consumers, publishers)
                for step in steps:
                    doing[step]()
                    publishers.wait_more(10)
            _wait_processed(directory)
            while consumers.processes:
                consumers.end()
    wrong = list(check_deliveries(read_topics(directory)))
    assert not wrong, "\n".join(wrong[:10])


def _step_functions(nodes: Nodes, consumers: Consumers, publishers: Publishers) -> dict[str, Callable[[], None]]:
    def pause() -> None:
        process = consumers.processes[0]
        process.send_signal(signal.SIGSTOP)
        threading.Event().wait(2 * TTL_S)  # long enough for the session to expire
        process.send_signal(signal.SIGCONT)

    def kill_leader() -> None:
        nodes.kill(leader := nodes.wait_leader())
        publishers.wait_more(10)
        nodes.start(leader)

    return {
        "start": consumers.start,
        "kill": consumers.kill,
        "end": consumers.end,
        "pause": pause,
        "new groups": consumers.add_groups,
        "delete": lambda: publishers.delete(TOPICS[1]),
        "kill leader": kill_leader,
    }


def _wait_processed(directory: Path) -> None:
    """Wait until no message is missing, or the consumers log nothing new for some time."""

    def size() -> int:
        return sum(path.stat().st_size for path in directory.glob("*.jsonl"))

    while True:
        before = size()  # Measure the size before reading the files, because the last line may arrive right after the read.
        if not list(check_deliveries(read_topics(directory))):
            return
        with contextlib.suppress(AssertionError):
            until(lambda before=before: size() > before)  # type: ignore[misc]
        if size() == before:
            return


def test_consumers_that_die_or_are_replaced_lose_nothing(tmp_path: Path):
    """A new group's consumer is killed, its successor is stopped gracefully, and the topic is deleted while the third consumes."""
    (tmp_path / "nodes").mkdir()
    run_steps(["start", "kill", "start", "end", "start", "delete"], tmp_path)


@pytest.mark.parametrize("seed", [1, 2])
def test_no_message_is_lost_under_mixed_faults(tmp_path: Path, seed: int):
    """The steps are standbys, lost sessions, new leaders and new groups, in any order."""
    (tmp_path / "nodes").mkdir()
    rng = random.Random(f"consumers {seed}")
    steps = ["start", "start"]
    for _ in range(8):
        steps += rng.choice(
            (
                ["start", "kill"],
                ["start", "end"],
                ["end", "start"],
                ["kill", "start"],
                ["pause"],
                ["delete"],
                ["kill leader"],
                ["new groups"],
            )
        )
    run_steps(steps, tmp_path, seed)
