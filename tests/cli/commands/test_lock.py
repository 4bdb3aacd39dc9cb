"""`coord lock` against a real cluster: exit codes, environment, signals, and the end of the command before the end of the lease."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import coord_core
from coord_core.cli.exits import Exit
from coord_core.cli.settings import Settings
from coord_core.cli.supervisor.leased_command import _end_session
from tests.support.dev_cluster import COORD, TIMEOUT_S, Dev, coord, is_running, retry_until_answered
from tests.support.waiting import until

StartDev = Callable[..., Dev]

#: A script that prints its own and its child's pid, ignores SIGTERM, and keeps running.
IGNORES_SIGTERM = "trap '' TERM; sleep 600 & echo $$ $!; while :; do wait; done"

#: The error text for nodes that have not responded in time.
SILENCE = "no node answers"


def now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@contextmanager
def locking(cluster: Dev, name: str, *command: str, ttl: str = "1m", more: tuple[str, ...] = ()) -> Iterator[subprocess.Popen[str]]:
    """Run `coord lock` in the background, and kill it at the end."""
    words = [*COORD, "--url", cluster.url, "lock", name, "--ttl", ttl, *more, "--", *command]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGCONT)
            process.kill()


@contextmanager
def waiting(cluster: Any, name: str, *command: str) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """Run `coord lock`, and yield its message on why it waits.  Its query has half a second, which a busy node may miss."""
    while True:
        with locking(cluster, name, *command) as process:
            assert process.stderr is not None
            if SILENCE not in (line := process.stderr.readline()):
                yield process, line
                return


def first_words(process: subprocess.Popen[str]) -> list[str]:
    assert process.stdout is not None
    line = process.stdout.readline()
    assert line, process.stderr.read() if process.stderr else ""
    return line.split()


def run_lock(cluster: Dev, name: str, *command: str, more: tuple[str, ...] = ()) -> subprocess.CompletedProcess[str]:
    return coord("--url", cluster.url, "lock", name, *more, "--", *command)


@pytest.mark.smoke
def test_command_gets_its_lock_name_and_rising_fencing_tokens(cluster: Dev) -> None:
    tokens = []
    for _ in range(2):
        found = run_lock(cluster, "/env", "sh", "-c", "echo $COORD_LOCK_NAME $COORD_FENCING_TOKEN $COORD_URL")
        name, token, url = found.stdout.split()
        assert name == "/env"
        assert url.startswith(cluster.url)
        tokens.append(int(token))
    assert tokens[0] < tokens[1]


@pytest.mark.quick(0, more=2)
@pytest.mark.parametrize(("script", "code"), [("exit 5", 5), ("kill -KILL $$", 137), ("kill -TERM $$", 143)])
def test_exit_code_is_the_commands_own(cluster: Dev, script: str, code: int) -> None:
    assert run_lock(cluster, "/codes", "sh", "-c", script).returncode == code


@pytest.mark.more
def test_unstartable_command_exits_with_126_or_127_and_releases_the_lock(cluster: Dev, tmp_path: Path) -> None:
    hour = ("--ttl", "1h")
    assert run_lock(cluster, "/start", "no-such-command-here", more=hour).returncode == Exit.COMMAND_NOT_FOUND
    (tmp_path / "data").write_text("")
    assert run_lock(cluster, "/start", str(tmp_path / "data"), more=hour).returncode == Exit.CANNOT_EXECUTE
    assert run_lock(cluster, "/start", "true", more=("--wait", "1m")).returncode == 0


@pytest.mark.quick(0, more=2)
@pytest.mark.parametrize(
    ("words", "printed"),
    [
        (["/words", "echo", "a"], "a"),
        (["--", "/words", "echo", "a"], "a"),
        (["--", "/words", "--", "echo", "-n"], ""),
        (["/words", "--", "--", "echo", "a"], "a"),
        (["/words", "--", "echo", "--", "--wait"], "-- --wait"),
        (["/words", "echo", "--", "--wait"], "--wait"),
        (["/words", "--wait", "1m", "echo", "a"], "a"),
    ],
    ids=" ".join,
)
def test_double_dash_is_accepted_in_all_usual_positions(cluster: Dev, words: list[str], printed: str) -> None:
    # Use -q, because the command prints why it waits if it does not get the lock within a second.
    found = coord("-q", "--url", cluster.url, "lock", *words)
    assert (found.returncode, found.stdout.rstrip("\n"), found.stderr) == (0, printed, "")


@pytest.mark.more
def test_busy_lock_exits_with_75_and_names_the_holder(cluster: Dev) -> None:
    with locking(cluster, "/busy", "sh", "-c", "echo up; exec sleep 600") as holder:
        first_words(holder)
        for more in (("--no-wait",), ("--wait", "100ms")):
            found = retry_until_answered(lambda more=more: run_lock(cluster, "/busy", "touch", "/nonexistent/x", more=more))
            assert found.returncode == Exit.NOT_ACQUIRED
            assert len(found.stderr.splitlines()) == 1
            assert f"held by sh (pid {holder.pid} on {os.uname().nodename}), token " in found.stderr
            assert " ago; no one waiting" in found.stderr


@pytest.mark.more
def test_lock_is_free_at_once_when_the_command_ends(cluster: Dev) -> None:
    """The next holder does not wait for the TTL of an hour."""
    with locking(cluster, "/handover", "sh", "-c", "echo up; exec sleep 600", ttl="1h") as holder:
        first_words(holder)
        with locking(cluster, "/handover", "echo", "mine") as waiter:
            holder.terminate()
            assert first_words(waiter) == ["mine"]
            assert waiter.wait(TIMEOUT_S) == 0


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2])
def test_signals_reach_the_command(cluster: Dev, signum: signal.Signals) -> None:
    name = signum.name.removeprefix("SIG")
    with locking(
        cluster, f"/signals/{name}", "sh", "-c", f"trap 'exit 9' {name}; echo up; while :; do sleep 0.01; done"
    ) as process:
        first_words(process)
        process.send_signal(signum)
        assert process.wait(TIMEOUT_S) == 9


@pytest.mark.more
def test_signal_ends_the_wait_and_the_command_never_runs(cluster: Dev, tmp_path: Path) -> None:
    with locking(cluster, "/wait", "sh", "-c", "echo up; exec sleep 600") as holder:
        first_words(holder)
        with locking(cluster, "/wait", "touch", str(tmp_path / "ran")) as waiter, coord_core.connect(cluster.url) as client:
            lock = client.lock("/wait")
            until(lambda: len(lock.waiters()) == 1, what="the second in the queue")
            waiter.terminate()
            assert waiter.wait(TIMEOUT_S) == 128 + signal.SIGTERM
            until(lambda: len(lock.waiters()) == 0, what="an empty queue")
    assert not (tmp_path / "ran").exists()


@pytest.mark.more
def test_killed_holders_lock_is_freed_once_its_command_has_ended(cluster: Dev) -> None:
    """The command's children end, too.  The lock is free before the TTL ends, and a killed waiter leaves the queue as early."""
    with locking(cluster, "/orphan", "sh", "-c", IGNORES_SIGTERM, ttl="10m") as process:
        group = [int(word) for word in first_words(process)]
        assert all(map(is_running, group))
        with locking(cluster, "/orphan", "true", ttl="10m") as waiter, coord_core.connect(cluster.url) as client:
            until(lambda: len(client.lock("/orphan").waiters()) == 1, what="the second in the queue")
            waiter.kill()
            process.kill()
            assert client.lock("/orphan").acquire(timeout=60) is not None
            assert not any(map(is_running, group))


@pytest.mark.more
def test_suspended_holders_command_is_killed_before_the_lock_is_granted_again(cluster: Dev) -> None:
    """After SIGSTOP, `coord lock` can neither renew the lease nor kill the command, so the guard kills it."""
    with locking(cluster, "/stopped", "sh", "-c", IGNORES_SIGTERM, ttl="15s") as process:
        group = [int(word) for word in first_words(process)]
        process.send_signal(signal.SIGSTOP)
        with coord_core.connect(cluster.url) as client:
            assert client.lock("/stopped").acquire(timeout=TIMEOUT_S) is not None
            assert not any(map(is_running, group)), "the lock was granted while the old command ran"
        process.send_signal(signal.SIGCONT)
        assert process.wait(TIMEOUT_S) == Exit.LEASE_LOST


@pytest.mark.slow
def test_command_is_killed_when_the_cluster_stalls(start_dev: StartDev) -> None:
    """It is killed before the lease ends.  test_lease_times.py checks the times."""
    dev = start_dev("--nodes", "3")
    with locking(dev, "/frozen", "sh", "-c", IGNORES_SIGTERM, ttl="3s") as process:
        group = [int(word) for word in first_words(process)]
        dev.signal_nodes(signal.SIGSTOP)
        until(lambda: not any(map(is_running, group)), what="the end of the group")
        assert process.wait(TIMEOUT_S) == Exit.LEASE_LOST
        assert process.stderr is not None
        said = process.stderr.read()
        assert "could not be renewed" in said
        assert "Traceback" not in said


@pytest.mark.slow
def test_wait_that_ends_in_an_outage_is_no_skip(start_dev: StartDev) -> None:
    dev = start_dev()
    with coord_core.connect(f"{dev.url}?ttl=5m") as client:
        lock = client.lock("/held")
        lock.acquire()
        with locking(dev, "/held", "true", more=("--wait", "10s", "--skip-exit-code", "0")) as process:
            until(lock.waiters, what="the waiter")
            dev.signal_nodes(signal.SIGSTOP)
            try:
                assert process.wait(TIMEOUT_S) == Exit.UNAVAILABLE
            finally:
                dev.signal_nodes(signal.SIGCONT)


def lease_left(cluster: Dev) -> float:
    """Return how many seconds are left of the lease of the only session that holds something."""

    def asked() -> float:
        found = coord("--url", cluster.url, "-o", "json", "sessions", "ls")
        rows = json.loads(found.stdout)["sessions"] if found.returncode == 0 else []
        return sum(row["lease_left_seconds"] or 0 for row in rows if row["holdings"])

    return float(until(asked, what="a leader"))


@pytest.mark.more
def test_command_outlives_the_death_of_the_leader(start_dev: StartDev) -> None:
    """The next leader renews its lease."""
    dev = start_dev("--nodes", "3")
    with locking(dev, "/failover", "sh", "-c", "echo up; exec sleep infinity", ttl="60s") as process:
        first_words(process)
        os.kill(dev.leader(), signal.SIGKILL)
        looks = [lease_left(dev)]
        while looks[-1] <= looks[0]:
            time.sleep(0.5)
            looks = [looks[-1], lease_left(dev)]
        assert process.poll() is None
        process.terminate()
        assert process.wait(TIMEOUT_S) == 128 + signal.SIGTERM


@pytest.fixture
def full(tmp_path: Path) -> Iterator[Any]:
    """A node that accepts one client."""
    words = [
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
    words += ["--limits.client-connections-max", "1"]
    with subprocess.Popen([*COORD, *words], stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stderr is not None
            found = next(filter(None, (re.search(r"for clients on (\S+)", line) for line in process.stderr)))
            yield SimpleNamespace(url=f"coord://{found[1]}")
        finally:
            process.kill()


@pytest.mark.more
def test_coord_lock_reports_that_it_waits_for_a_node_at_its_connection_limit(full: Any) -> None:
    """There is a leader, so without this message the command would wait silently."""
    with locking(full, "/first", "sh", "-c", "echo up; exec sleep 600") as first:
        first_words(first)
        with waiting(full, "/second", "echo", "up") as (second, line):
            assert line.startswith("coord: waiting for /second: n1 has no room for more clients: close some, or raise limits.")
            first.terminate()
            assert first_words(second) == ["up"]


@pytest.mark.slow
def test_wait_option_also_limits_the_wait_for_a_quorum(start_dev: StartDev) -> None:
    """The limit covers waiting for the cluster and for the lock, and the error names the nodes that were tried.

    Without a limit, the command waits for the cluster as it does for a held lock.  The remaining node was the leader, and claims to
    be for another second.
    """
    dev = start_dev("--nodes", "3")
    addresses = {node["name"]: node["listen"] for node in dev.first["nodes"]}
    last_one = until(lambda: dev.status()["leader"], what="a leader")
    lost = [name for name in addresses if name != last_one]
    for name in lost:
        dev.kill_node(name)
    # With this timeout, a command that ignored --wait would not end in time.
    patient: Any = SimpleNamespace(url=f"{dev.url}?timeout=10m")

    def refused(more: tuple[str, ...], seconds: float) -> str | None:
        """Return the last line, unless the command could not find out the reason in time: a busy node claims to lead for longer."""
        began = now()
        found = run_lock(patient, "/quorum", "true", more=more)
        assert now() - began >= seconds
        assert found.returncode == Exit.UNAVAILABLE
        last = found.stderr.splitlines()[-1]
        return last if "no quorum" in last else None

    for more, seconds in ((("--no-wait",), 5.0), (("--wait", "3s"), 3.0)):
        last = until(lambda more=more, seconds=seconds: refused(more, seconds), what="an answer")  # type: ignore[misc]
        assert "/quorum not acquired: no quorum: 2 of 3 nodes are down or cut off, so nobody can get a lock" in last
        assert all(addresses[name] in last for name in lost)
        assert "coord dev" not in last
    with waiting(dev, "/quorum", "true") as (waiter, line):
        assert line.startswith("coord: waiting for /quorum: no quorum: 2 of 3 nodes are down")
        assert waiter.poll() is None


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("words", [("lock", "/short"), ("elect", "/short"), ("group", "join", "/short")])
def test_kill_after_option_that_is_too_long_for_the_ttl_is_refused(cluster: Dev, words: tuple[str, ...]) -> None:
    """A change of the leader would end the command."""
    found = coord("--url", cluster.url, *words, "--ttl", "15s", "--kill-after", "10s", "--", "true")
    assert (found.returncode, "use at most 6s, or a longer --ttl" in found.stderr) == (Exit.USAGE, True), found.stderr


@pytest.mark.more
def test_access_token_in_the_url_option_is_not_passed_to_the_child_command(cluster: Dev) -> None:
    """Clusters of `coord dev` have no token and ignore one."""
    url = cluster.url.replace("coord://", "coord://s3cret@")
    environment = {key: value for key, value in os.environ.items() if key != "COORD_URL"}
    found = coord("--url", url, "lock", "/token", "--", sys.executable, "-c", "import os; print(os.environ)", env=environment)
    assert found.returncode == 0, found.stderr
    assert "s3cret" not in found.stdout


@pytest.mark.more
@pytest.mark.parametrize("waits", [False, True], ids=["--force", "default"])
def test_command_whose_lock_is_broken_is_stopped(cluster: Dev, tmp_path: Path, waits: bool) -> None:
    """The command gets SIGTERM first, and has time to clean up."""
    name, ended = f"/broken/under/{waits}", tmp_path / "ended"
    script = f"trap 'sleep 0.3; touch {ended}; exit' TERM; echo $COORD_FENCING_TOKEN; while :; do sleep 0.1; done"
    with locking(cluster, name, "sh", "-c", script, ttl="30s", more=("--kill-after", "12s")) as process:
        (token,) = first_words(process)
        words = (
            "--url",
            cluster.url,
            "locks",
            "break",
            name,
            "--token",
            token,
            "--reason",
            "it hangs",
            *([] if waits else ["--force"]),
        )
        assert coord(*words).returncode == 0
        assert ended.exists() or not waits
        assert process.wait() == Exit.LEASE_LOST
        assert ended.exists()
        assert f'an operator has broken {name}, and gave the reason "it hangs": the command was terminated' in process.stderr.read()


def test_watchdog_does_not_end_a_session_whose_id_now_belongs_to_another_process(cluster: Dev) -> None:
    """In a recreated cluster, the number of the killed process's session belongs to another process."""
    with coord_core.connect(cluster.url) as client:
        client.wait_connected()
        session = client.session.session_id
        _end_session(Settings(url=cluster.url), os.getpid() + 1, session)
        assert client.session_lease_left_ms(session) is not None
        _end_session(Settings(url=cluster.url), os.getpid(), session)
        assert client.session_lease_left_ms(session) is None


@pytest.mark.more
def test_last_run_of_a_once_per_lock_can_be_shown_and_cleared(cluster: Dev) -> None:
    def once() -> tuple[int, str, str]:
        found = run_lock(cluster, "/once", "echo", "ran", more=("--once-per", "20h"))
        return found.returncode, found.stdout, found.stderr

    assert [once(), once()] == [(0, "ran\n", ""), (0, "", "")]
    assert re.search(r"done: \S+ echo succeeded at .* until about", coord("--url", cluster.url, "locks", "why", "/once").stdout)
    assert [coord("--url", cluster.url, "locks", "forget", "/once").returncode for _ in range(2)] == [Exit.OK, Exit.NOT_FOUND]
    assert once() == (0, "ran\n", "")


@pytest.mark.quick(0, more=2)
@pytest.mark.parametrize(
    ("name", "options", "code"),
    [
        ("/done", "--once-per 20h --skip-exit-code 99", 99),
        ("/held", "--no-wait -E 0", 0),
        ("/held", "--wait 3s -E 99", 99),
        ("/held", "--once-per 20h --no-wait -E 99", 99),
        ("/full", "-N 1 --no-wait -E 99", 99),
        ("/free", "--once-per 20h -E 99", 5),
        ("/free", "--no-wait -E 99", 5),
        ("/closed", "--once-per 20h --no-wait -E 0", Exit.NOT_ACQUIRED),
    ],
)
def test_skip_exit_code_applies_to_every_skip_and_to_nothing_else(cluster: Dev, name: str, options: str, code: int) -> None:
    with coord_core.connect(f"{cluster.url}?ttl=5m&timeout=1m") as client, client.lock("/held"), client.semaphore("/full", 1):
        client.lock("/done").once_per(3600)(int)()
        (closed := client.lock("/closed")).acquire()
        closed.release(quarantine=3600)
        found = retry_until_answered(
            lambda: coord("--url", cluster.url, "-q", "lock", name, *options.split(), "--", "sh", "-c", "exit 5")
        )
    assert (found.returncode, bool(found.stderr)) == (code, code == Exit.NOT_ACQUIRED), found.stderr


@pytest.mark.more
def test_late_skip_says_on_stderr_how_to_rerun(cluster: Dev) -> None:
    with coord_core.connect(f"{cluster.url}?timeout=1m") as client:
        client.value("/late/.once").set(b"h1 succeeded at 2020-03-01 10:00:00 UTC; runs are skipped until about ...")
    found = run_lock(cluster, "/late", "echo", "ran", more=("--once-per", "20h"))
    assert (found.returncode, found.stdout) == (0, "")
    assert re.fullmatch(r"coord: skipped late .* without .*--once-per.* `coord locks forget /late` .*\n", found.stderr)


@pytest.mark.slow
def test_once_per_on_a_terminal_says_how_to_rerun(cluster: Dev) -> None:
    screen, terminal = os.openpty()
    with open(screen) as shown, open(terminal, "w") as stderr:
        for advice in ("`coord locks forget /typed`", "without once_per or --once-per"):
            subprocess.run([*COORD, "--url", cluster.url, "lock", "/typed", "--once-per", "20h", "true"], stderr=stderr, check=True)
            assert advice in shown.readline()


@pytest.mark.more
def test_once_per_success_that_cannot_be_recorded_exits_with_74(cluster: Dev) -> None:
    """The command creates a counter at the path where the success would be recorded."""
    take = "import os, coord_core; coord_core.connect(os.environ['COORD_URL']).counter('/once/.once').set(1)"
    found = run_lock(cluster, "/once", sys.executable, "-c", take, more=("--once-per", "20h"))
    assert found.returncode == Exit.NOT_RECORDED
    assert "has succeeded, but may run again" in found.stderr
