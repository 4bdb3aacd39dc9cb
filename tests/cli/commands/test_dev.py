"""`coord dev` and `coord status` as processes: their output, restarts, and cleanup."""

import asyncio
import fcntl
import json
import os
import re
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from itertools import islice, takewhile
from pathlib import Path

import pytest

import coord_core
from coord_core.cli.exits import Exit
from coord_core.server.ports import reserve
from tests.support.dev_cluster import COORD, TIMEOUT_S, Dev, coord, is_running, retry_until_answered
from tests.support.servers import Nodes
from tests.support.waiting import until

StartDev = Callable[..., Dev]


@pytest.mark.more
def test_cluster_is_ready_when_dev_prints_its_url_in_the_first_line(start_dev: StartDev) -> None:
    dev = start_dev("--nodes", "3")
    listening = [node["listen"] for node in dev.first["nodes"]]
    assert dev.url == "coord://" + ",".join(listening)
    assert all(is_running(pid) for pid in dev.pids.values())
    found = retry_until_answered(lambda: coord("-q", "--url", dev.url, "lock", "/a", "--no-wait", "--", "true"))
    assert (found.returncode, found.stderr) == (0, "")


@pytest.mark.search
def test_dev_survives_being_suspended_during_the_start() -> None:
    """By Ctrl-Z and `fg`, for example."""
    with subprocess.Popen([*COORD, "dev", "-o", "json"], stdout=subprocess.PIPE, text=True) as dev:
        try:
            while not select.select([dev.stdout], [], [], 0.07)[0]:
                for signum in (signal.SIGSTOP, signal.SIGCONT):
                    dev.send_signal(signum)
                    time.sleep(0.04)  # longer than the interval at which `coord dev` polls for a leader
            assert dev.stdout is not None
            assert json.loads(dev.stdout.readline())["url"]
        finally:
            dev.terminate()


@pytest.mark.more
def test_url_has_the_namespace_of_the_option() -> None:
    done = coord("-n", "shop", "-o", "json", "dev", "--nodes", "1", "--", "printenv", "COORD_URL")
    first, url = done.stdout.splitlines()
    assert (json.loads(first)["url"], url.endswith("/shop")) == (url, True)


@pytest.mark.more
def test_audit_log_is_published(start_dev: StartDev) -> None:
    with coord_core.connect(start_dev("--nodes", "1").url) as client:
        client.lock("/a").break_(client.lock("/a").acquire().token, "it hangs", force=True)
        until(lambda: client.topic("/audit").info(), what="the audit topic")
        assert [json.loads(each.payload)["reason"] for each in client.topic("/audit").read()] == ["it hangs"]


@pytest.mark.more
def test_temporary_directory_is_locked_and_removed_at_exit(start_dev: StartDev) -> None:
    """When systemd cleans up, it skips directories that it cannot lock (tmpfiles.d(5))."""
    dev = start_dev("--nodes", "1")
    directory = os.open(dev.first["data"], os.O_RDONLY | os.O_DIRECTORY)
    with pytest.raises(BlockingIOError):
        fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(directory)
    assert dev.stop() == Exit.OK
    assert not Path(dev.first["data"]).exists()
    until(lambda: not any(map(is_running, dev.pids.values())), what="the end of the nodes")


@pytest.mark.more
def test_restart_on_the_same_directory_keeps_the_url_and_what_was_stored(start_dev: StartDev, tmp_path: Path) -> None:
    dev = start_dev("--data", str(tmp_path))
    with coord_core.connect(dev.url) as client:
        client.value("/a").set(b"kept")
    assert dev.stop() == Exit.OK
    again = start_dev("--data", str(tmp_path))
    assert again.url == dev.url
    with coord_core.connect(again.url) as client:
        versioned = client.value("/a").get()
        assert versioned is not None
        assert versioned.value == b"kept"


@pytest.mark.more
def test_second_dev_on_the_same_directory_is_refused_in_one_line(start_dev: StartDev, tmp_path: Path) -> None:
    start_dev("--nodes", "1", "--data", str(tmp_path))
    second = coord("dev", "--data", str(tmp_path))
    assert second.returncode == Exit.CONFLICT
    assert "is taken" in second.stderr
    assert len(second.stderr.splitlines()) == 1


@pytest.mark.more
def test_killed_dev_leaves_no_process(start_dev: StartDev) -> None:
    """SIGKILL leaves it no chance to clean up: the kernel ends its nodes."""
    dev = start_dev("--nodes", "3")
    dev.process.kill()
    until(lambda: not any(map(is_running, dev.pids.values())), what="the end of the nodes")


@pytest.mark.more
def test_node_that_dies_is_reported_and_the_others_continue(start_dev: StartDev) -> None:
    dev = start_dev("--nodes", "3")
    leader = dev.leader()
    os.kill(leader, signal.SIGKILL)
    assert dev.process.stderr is not None
    said = dev.process.stderr.readline()
    assert "SIGKILL" in said
    assert str(leader) in said
    assert coord("--url", dev.url, "lock", "/a", "--", "true").returncode == 0


@pytest.mark.more
def test_command_runs_with_the_url_and_its_exit_code_is_returned() -> None:
    check = "import os, sys; sys.exit(7 if os.environ['COORD_URL'].startswith('coord://127.0.0.1:') else 1)"
    found = coord("-q", "dev", "--nodes", "1", "--", sys.executable, "-c", check)
    assert (found.returncode, found.stdout, found.stderr) == (7, "", "")


@pytest.mark.more
def test_port_option_gives_consecutive_ports(start_dev: StartDev, tmp_path: Path) -> None:
    with reserve("127.0.0.1") as kept:
        port = kept.getsockname()[1]
        assert start_dev("--nodes", "1", "--port", str(port)).url == f"coord://127.0.0.1:{port}"


@pytest.mark.more
def test_killed_node_is_reported_without_its_last_log_line(start_dev: StartDev) -> None:
    """The last line of its log is unrelated to the kill."""
    dev = start_dev("--nodes", "1")
    dev.kill_node("n1")
    assert dev.process.stderr is not None
    log = Path(dev.first["data"]) / "n1.log"
    ended = f"coord: node n1 (pid {dev.pids['n1']}) was ended by SIGKILL; its log is {log}"
    assert dev.process.stderr.readline() == f"{ended}.  To have all nodes again, restart `coord dev`\n"


async def status(url: str, *words: str) -> str:
    return (await asyncio.to_thread(coord, "--url", url, "status", *words)).stdout


async def test_status_shows_the_leader_and_every_node(three_nodes: Nodes) -> None:
    report = json.loads(await status(three_nodes.url(), "-o", "json"))
    assert (report["leader"], report["quorum"], report["tolerates"]) == ((await three_nodes.leader()).config.name, True, 1)
    assert [node["name"] for node in report["nodes"]] == ["n1", "n2", "n3"]
    assert sorted(node["role"] for node in report["nodes"]) == ["follower", "follower", "leader"]
    assert all(node["reachable"] and node["term"] == report["term"] for node in report["nodes"])


async def test_status_includes_nodes_that_are_not_in_the_url(three_nodes: Nodes) -> None:
    url = f"coord://{three_nodes.running['n1'].client_address}"
    assert len(json.loads(await status(url, "-o", "json"))["nodes"]) == 3


@pytest.mark.more
def test_status_without_quorum_is_exit_code_3_and_still_shows_the_rest(start_dev: StartDev) -> None:
    dev = start_dev("--nodes", "3")
    for name in ("n1", "n2"):
        os.kill(dev.pids[name], signal.SIGKILL)
    found = coord("--url", dev.url, "-o", "json", "status")
    assert found.returncode == Exit.UNAVAILABLE
    report = json.loads(found.stdout)
    assert (report["quorum"], report["tolerates"]) == (False, 0)
    assert [node["reachable"] for node in report["nodes"]] == [False, False, True]
    assert "Start n1 or n2 again" in found.stderr


async def test_status_prints_a_table_or_plain_lines(three_nodes: Nodes) -> None:
    assert "tolerates 1 more failure" in await status(three_nodes.url())
    plain = await status(three_nodes.url(), "-o", "plain")
    assert [line.split("\t")[0] for line in plain.splitlines()] == ["n1", "n2", "n3"]


@pytest.mark.more
def test_session_outlives_the_death_of_all_nodes(start_dev: StartDev, tmp_path: Path) -> None:
    """After SIGKILL of all three and a restart, the holder keeps its lock, and the next fencing token is higher."""
    dev = start_dev("--data", str(tmp_path))
    with coord_core.connect(dev.url + "?ttl=5m&timeout=1m") as client:
        lock = client.lock("/a")
        grant = lock.acquire(timeout=TIMEOUT_S)
        assert grant is not None
        dev.kill_nodes()
        dev.stop()
        again = start_dev("--data", str(tmp_path))
        grant.check()
        refused = retry_until_answered(lambda: coord("--url", again.url, "lock", "/a", "--no-wait", "--", "true"))
        assert refused.returncode == Exit.NOT_ACQUIRED
        lock.release()
        later = lock.acquire(timeout=TIMEOUT_S)
        assert later is not None
        assert later.token > grant.token


@pytest.mark.more
def test_status_watch_runs_until_it_is_interrupted(cluster: Dev) -> None:
    words = [*COORD, "--url", cluster.url, "-o", "jsonl", "status", "--watch"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as watch:
        assert watch.stdout is not None
        assert watch.stderr is not None
        healthy = (line for line in watch.stdout if json.loads(line)["quorum"])  # a busy node may miss a poll
        assert len([*islice(healthy, 2)]) == 2
        watch.send_signal(signal.SIGINT)
        assert watch.wait(TIMEOUT_S) == Exit.INTERRUPTED
        assert watch.stderr.read().strip() == ""


@pytest.mark.more
def test_server_runs_in_the_foreground_until_sigterm(tmp_path: Path) -> None:
    """It logs one line per record on stderr, prints nothing on stdout, and exits with 0."""
    words = [
        *COORD,
        "server",
        "--quick-start",
        "--name",
        "n1",
        "--data-dir",
        str(tmp_path / "n1"),
        "--listen",
        "127.0.0.1:0",
        "--init",
        "--founders",
        "n1",
    ]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as node:
        assert node.stdout is not None
        assert node.stderr is not None
        while "takes commands" not in (line := node.stderr.readline()):
            assert line, "it ended before it led"
        node.terminate()
        rest = node.stderr.read()
        assert node.stdout.read() == ""
        assert node.wait(TIMEOUT_S) == 0
        assert all(line[:4].isdigit() for line in rest.splitlines()), rest


@pytest.mark.more
def test_node_terminated_before_bootstrap_forms_no_cluster(tmp_path: Path) -> None:
    """`--init` without founders listens for a moment first.  SIGTERM also works in that moment, and leaves nothing behind."""
    flags = ["--name", "n1", "--data-dir", str(tmp_path / "n1"), "--listen", "127.0.0.1:0", "--init"]
    # Lengthen the wait before bootstrap, so that the signal arrives during it even on a busy machine.
    patient = "from coord_core.server import process; process.LISTEN_FIRST_S = 600"
    script = f"{patient}; from coord_core.cli.main import run; raise SystemExit(run({['server', *flags]}))"
    with subprocess.Popen([sys.executable, "-c", script], stderr=subprocess.PIPE, text=True) as node:
        assert node.stderr is not None
        assert "before it forms a new cluster" in node.stderr.readline()
        node.terminate()
        assert node.wait(TIMEOUT_S) == 0
        assert node.stderr.read().endswith("node n1 has stopped\n")
    assert not (tmp_path / "n1").exists()


@pytest.mark.more
def test_server_on_a_directory_in_use_reports_a_refused_start(tmp_path: Path) -> None:
    """Another process has the directory, so the message must not say that a node has stopped."""
    words = [*COORD, "server", "--quick-start", "--name", "n1", "--data-dir", str(tmp_path / "n1"), "--listen", "127.0.0.1:0"]
    with subprocess.Popen([*words, "--init", "--founders", "n1"], stderr=subprocess.PIPE, text=True) as node:
        assert node.stderr is not None
        while "listens for clients" not in node.stderr.readline():
            pass
        second = coord(*words[len(COORD) :])
        node.terminate()
        node.communicate()
    assert second.returncode == Exit.CONFLICT
    assert "has stopped" not in second.stderr
    assert "node n1 did not start" in second.stderr


@pytest.mark.more
@pytest.mark.parametrize(("command", "code"), [([], 0), (["--", "echo", "ran"], 128 + signal.SIGTERM)], ids=["alone", "command"])
def test_signal_during_the_start_ends_dev_before_it_prints_a_url_or_runs_the_command(command: list[str], code: int) -> None:
    def send_signal_early() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        os.kill(os.getpid(), signal.SIGTERM)  # a blocked signal stays pending across exec

    words = [*COORD, "dev", "--nodes", "3", *command]
    ended = subprocess.run(words, preexec_fn=send_signal_early, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert (ended.returncode, ended.stdout, ended.stderr) == (code, "", "")


@pytest.mark.more
def test_dev_shows_its_nodes_the_console_and_commands_to_try() -> None:
    with subprocess.Popen([*COORD, "-o", "table", "dev", "--nodes", "1"], stdout=subprocess.PIPE, text=True) as dev:
        try:
            assert dev.stdout is not None
            shown = "".join(takewhile(lambda line: "coord status" not in line, dev.stdout))
        finally:
            dev.terminate()
            dev.communicate()
    node = re.search(r"^\s*n1\s+\d+\s+(\S+)\s+http://", shown, re.MULTILINE)
    assert node is not None, shown
    assert f"export COORD_URL=coord://{node[1]}\n" in shown
    assert "The console is at http://127.0.0.1:" in shown
