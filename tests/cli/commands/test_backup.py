"""`coord backup`, and restoring a cluster when everything is lost but the backup file."""

import json
import os
import re
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import coord_core
from coord_core.cli.commands.backup import unwound_when_terminated
from coord_core.cli.exits import Exit
from tests.support.dev_cluster import COORD, Dev, coord, is_running
from tests.support.waiting import until

#: Timeout for steps that take a second or two on an idle machine.
TIMEOUT_S = 120.0

StartDev = Callable[..., Dev]
#: Starts a node with a name, a data directory and further flags, and returns its address.
StartNode = Callable[..., str]


@pytest.fixture
def start_node(tmp_path: Path) -> Iterator[StartNode]:
    with ExitStack() as stack:

        def start(name: str, data_dir: Path, *flags: str) -> str:
            log = tmp_path / f"{name}.log"
            words = ["server", "--quick-start", "--name", name, "--data-dir", str(data_dir), "--listen", "127.0.0.1:0", *flags]
            process = subprocess.Popen([*COORD, *words], stderr=stack.enter_context(log.open("wb")))
            stack.callback(process.wait)
            stack.callback(process.kill)
            told = re.compile(f"node {name} listens for clients on (\\S+) ")
            said = until(lambda: told.search(log.read_text()), f"{name} to listen", timeout_s=TIMEOUT_S)
            return str(said[1])

        yield start


@pytest.mark.more
def test_cluster_is_restored_from_a_backup_of_one_running_node(start_dev: StartDev, start_node: StartNode, tmp_path: Path) -> None:
    """All nodes and directories are lost.  Writes that were acknowledged before the backup are there, and fencing tokens rise."""
    dev = start_dev("--data", str(tmp_path / "cluster"))
    client = coord_core.connect(f"{dev.url}?ttl=5m&timeout=1m")
    held = client.lock("/held").acquire(timeout=TIMEOUT_S)
    assert held is not None
    client.value("/kept").set(b"kept")
    published: list[int] = []
    enough = threading.Event()

    def publish() -> None:
        while not enough.is_set():
            published.append(client.topic("/messages").publish(b"%d" % len(published)).offset)

    publishing = threading.Thread(target=publish, daemon=True)
    publishing.start()
    until(lambda: len(published) > 50, "some messages", timeout_s=TIMEOUT_S)
    acknowledged = len(published)
    directory = tmp_path / "cluster" / until(lambda: dev.status()["leader"], "a leader", timeout_s=TIMEOUT_S)

    def lag() -> int | None:
        listed = coord("--url", dev.url, "-o", "json", "members", "ls")
        rows = json.loads(listed.stdout)["members"] if listed.stdout else []
        return next((row["lag"] for row in rows if row["name"] == directory.name), None)

    # Wait until this node has all writes: a write is acknowledged when two of the three nodes have it, and this node may be the
    # third.
    until(lambda: lag() == 0, "all that was acknowledged being on the node's own disk", timeout_s=TIMEOUT_S)
    saved = coord("backup", "save", "--from", str(directory), "--to", str(tmp_path / "b"))
    assert saved.returncode == Exit.OK, saved.stderr
    enough.set()
    publishing.join()
    after = client.lock("/after").acquire(timeout=TIMEOUT_S)
    assert after is not None
    client.close()
    dev.kill_nodes()
    dev.stop()
    shutil.rmtree(tmp_path / "cluster")

    new = tmp_path / "new disk"
    found = coord("recover", "--from", str(tmp_path / "b"), "--to", str(new), seconds=TIMEOUT_S)
    assert (found.returncode, f"and {directory.name} as it was" in found.stderr) == (Exit.OK, True), found.stderr
    assert f"next: coord server --name {directory.name} --data-dir '{new}' " in found.stderr
    address = start_node(directory.name, new)
    for name in {"n1", "n2", "n3"} - {directory.name}:
        start_node(name, tmp_path / name, "--join", address)

    def voters() -> int:
        listed = coord("--url", f"coord://{address}", "-o", "json", "members", "ls")
        return sum(row["part"] == "voter" for row in json.loads(listed.stdout)["members"]) if listed.stdout else 0

    until(lambda: voters() == 3, "three voters", timeout_s=TIMEOUT_S)
    with coord_core.connect(f"coord://{address}?timeout=1m") as fresh:
        holder = fresh.lock("/held").holder()
        assert holder is not None
        assert holder.token == held.token
        versioned = fresh.value("/kept").get()
        assert versioned is not None
        assert versioned.value == b"kept"
        messages = fresh.topic("/messages").read(limit=1_000_000)  # a high limit, because a thread may have stalled for long
        assert [int(message.payload) for message in messages] == list(range(len(messages)))
        assert len(messages) >= acknowledged
        later = fresh.lock("/later").acquire(timeout=TIMEOUT_S)
        assert later is not None
        assert later.token > after.token


@pytest.fixture
def stopped(start_node: StartNode, tmp_path: Path) -> Path:
    """The data directory of a node that was killed."""
    address = start_node("n1", tmp_path / "n1", "--init", "--founders", "n1")
    with coord_core.connect(f"coord://{address}") as client:
        client.value("/kept").set(b"kept")
    pid = int((tmp_path / "n1" / "lock").read_text())
    os.kill(pid, signal.SIGKILL)
    until(lambda: not is_running(pid), "the end of the node", timeout_s=TIMEOUT_S)
    return tmp_path / "n1"


@pytest.mark.more
def test_verify_shows_valid_backups_and_reports_damaged_ones(stopped: Path, tmp_path: Path) -> None:
    """Valid backups are shown with the data for choosing one.  The others are reported, also by the exit code."""
    good, cut_off, foreign = (str(tmp_path / name) for name in ("good", "cut off", "foreign"))
    saved = coord("backup", "save", "--from", str(stopped), "--to", good)
    assert saved.returncode == Exit.OK
    assert f"{good}: node n1 of cluster" in saved.stderr
    Path(cut_off).write_bytes(Path(good).read_bytes()[:-5_000])
    Path(foreign).write_text("minutes of the meeting")
    row = json.loads(coord("-o", "json", "backup", "verify", good).stdout)["backups"][0]
    assert (row["file"], row["node"], row["size"]) == (good, "n1", Path(good).stat().st_size)
    assert coord("backup", "verify", good).stdout == saved.stderr
    checked = coord("backup", "verify", cut_off, good, foreign)
    assert checked.returncode == Exit.UNUSABLE_DATA
    assert checked.stdout == saved.stderr
    assert f"{cut_off}: its end is missing" in checked.stderr
    assert f"{foreign}: this is not a backup" in checked.stderr
    gone = str(tmp_path / "gone")
    checked = coord("backup", "verify", gone, good)
    assert (checked.returncode, checked.stdout) == (Exit.FAILED, saved.stderr)
    assert checked.stderr == f"coord: {gone}: No such file or directory\n"
    refused = coord("recover", "--from", cut_off, "--to", str(tmp_path / "new"))
    assert (refused.returncode, "its end is missing" in refused.stderr) == (Exit.UNUSABLE_DATA, True)
    again = coord("backup", "save", "--from", str(stopped), "--to", good)
    assert (again.returncode, "a backup overwrites nothing" in again.stderr) == (Exit.USAGE, True)


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_terminated_backup_leaves_no_file_behind(stopped: Path, tmp_path: Path, number: signal.Signals) -> None:
    """The signal may come from a timer's time limit, a machine that shuts down, or a closed terminal.

    Here the backup blocks on a log that nothing writes to.
    """
    (stopped / "coord.db-wal").unlink()
    os.mkfifo(stopped / "coord.db-wal")
    (tmp_path / "backups").mkdir()
    words = ["backup", "save", "--from", str(stopped), "--to", str(tmp_path / "backups" / "b")]
    with subprocess.Popen([*COORD, *words], stderr=subprocess.PIPE) as process:
        until(lambda: [*(tmp_path / "backups").glob("*/coord.db")], "half a copy", timeout_s=TIMEOUT_S)
        process.send_signal(number)
        assert process.wait(TIMEOUT_S) == 128 + number
    assert os.listdir(tmp_path / "backups") == []
    assert "moved" not in os.listdir(stopped)


def test_second_signal_does_not_interrupt_the_cleanup() -> None:
    """systemd can send SIGTERM and SIGHUP, one after the other."""
    tidied = []

    def work() -> None:
        with unwound_when_terminated():
            try:
                signal.raise_signal(signal.SIGTERM)
                while True:  # Python may run the handler a moment later
                    time.sleep(0.01)
            finally:
                signal.raise_signal(signal.SIGHUP)
                tidied.append("all")

    with pytest.raises(SystemExit) as ended:
        work()
    assert (tidied, ended.value.code) == (["all"], 128 + signal.SIGTERM)
