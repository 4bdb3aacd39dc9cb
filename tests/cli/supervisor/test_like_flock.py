"""A command behaves under `coord` as it does alone, and as under flock(1), timeout(1) and nohup(1).

Each case is run with these tools, too.  Where one of them differs, the table says so.
"""

import gzip
import os
import resource
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import coord_core
from tests.support.dev_cluster import COORD, TIMEOUT_S, Dev, is_running
from tests.support.waiting import until

TOOLS = {"flock": ["flock", "flock.lock"], "timeout": ["timeout", "60"], "nohup": ["nohup"]}
pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"), pytest.mark.needs(*TOOLS)]

RUNNERS = {
    "lock": ["lock", "/job", "--"],
    "elect": ["elect", "/job", "--"],
    "group": ["group", "join", "/job", "--"],
    "subscribe": ["topic", "subscribe", "/job", "--from", "earliest", "--limit", "1", "--retries", "0", "--"],
    "dev": ["dev", "--nodes", "1", "--"],
}


class Shell:
    """Starts commands as cron does: in a directory, with few variables, without a terminal."""

    def __init__(self, cluster: Dev, directory: Path) -> None:
        self.url, self.directory = cluster.url, directory
        self.environment = {"PATH": f"{directory}/first:{directory}/second:/usr/bin:/bin", "COORD_URL": cluster.url}

    def before(self, runner: str) -> list[str]:
        if runner == "subscribe":
            with coord_core.connect(self.url) as client:
                client.topic("/job").publish(b"")
        return [*COORD, "-q", *RUNNERS[runner]] if runner in RUNNERS else TOOLS.get(runner, [])

    @contextmanager
    def started(self, *words: str, env: dict[str, str] | None = None, **more: Any) -> Iterator[subprocess.Popen[str]]:
        files: Any = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **more}
        environment = self.environment | (env or {})
        with subprocess.Popen(words, cwd=self.directory, env=environment, text=True, errors="surrogateescape", **files) as process:
            try:
                yield process
            finally:
                process.kill()

    def run(self, runner: str, *words: str, **more: Any) -> tuple[int, str, str]:
        with self.started(*self.before(runner), *words, **more) as process:
            out, said = process.communicate(timeout=TIMEOUT_S)
        return process.returncode if process.returncode >= 0 else 128 - process.returncode, out, said

    def write(self, name: str, content: bytes, mode: int = 0o755) -> None:
        file = self.directory / name
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(content)
        file.chmod(mode)


@pytest.fixture
def shell(cluster: Dev, tmp_path: Path) -> Shell:
    return Shell(cluster, tmp_path)


# --- what the command inherits ---------------------------------------------------------------------------------------------------


def ignoring(*signals: int) -> Callable[[], object]:
    return lambda: [signal.signal(signum, signal.SIG_IGN) for signum in signals]


def restricted() -> None:
    os.umask(0o027)
    resource.setrlimit(resource.RLIMIT_NOFILE, (200, 300))
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD, signal.SIGUSR1, signal.SIGTERM})


#: Maps the name of a test case to the options with which the process is started, and to the standard tools that do not pass this
#: process state on unchanged.  `timeout` resets the signals that it catches, and `nohup` ignores SIGHUP.
INHERITED: dict[str, tuple[dict[str, Any], set[str]]] = {
    "nohup and &": ({"preexec_fn": ignoring(signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1)}, {"timeout"}),
    "umask, limits, blocked signals": (
        {"preexec_fn": restricted, "env": {"LC_CTYPE": "C", "a.b": "\udcff\n="}},
        {"timeout", "nohup"},
    ),
    "SIGCHLD ignored": ({"preexec_fn": ignoring(signal.SIGCHLD)}, {"flock", "timeout", "nohup", "subscribe", "dev"}),
    "locale that is not installed": ({"env": {"LANG": "xx_XX.UTF-8", "COORD_OTHER": "1"}}, {"nohup"}),
}
ADDED = ("URL", "GUARD", "LOCK_NAME", "FENCING_TOKEN", "ELECTION_NAME", "EPOCH", "GROUP_NAME", "MEMBER", "TOPIC", "OFFSET")


def inherited(shell: Shell, runner: str, options: dict[str, Any]) -> list[str]:
    shell.write("open", b"an open file\n")
    with (shell.directory / "open").open() as file:
        files = ("/proc/self/status", "/proc/self/limits", f"/dev/fd/{file.fileno()}", "/proc/self/environ")
        code, out, said = shell.run(runner, "cat", *files, pass_fds=[file.fileno()], **options)
    assert (code, said) == (0, "")
    status, _, environment = out.partition("an open file\n")
    lines = [line for line in status.splitlines() if line.startswith(("Umask", "SigBlk", "SigIgn", "Max "))]
    return lines + sorted(each for each in environment.split("\0") if each.partition("=")[0].removeprefix("COORD_") not in ADDED)


@pytest.mark.quick(0, more=3)
@pytest.mark.parametrize(
    ("runner", "case"),
    [("lock", case) for case in INHERITED] + [(runner, case) for runner in ("subscribe", "dev") for case in list(INHERITED)[:2]],
)
def test_command_inherits_the_same_process_state_as_when_it_runs_without_coord(shell: Shell, runner: str, case: str) -> None:
    options, differing = INHERITED[case]
    alone = inherited(shell, "alone", options)
    assert inherited(shell, runner, options) == alone
    for tool in TOOLS.keys() - differing:
        assert inherited(shell, tool, options) == alone, tool


@pytest.mark.more
def test_sigpipe_and_sigxfsz_have_their_default_even_if_they_were_ignored(shell: Shell) -> None:
    """This differs from flock: Python ignores both at its start, and does not reveal their earlier disposition."""
    options = {"preexec_fn": ignoring(signal.SIGPIPE, signal.SIGXFSZ)}
    assert inherited(shell, "lock", options) == inherited(shell, "alone", {}) != inherited(shell, "flock", options)


@pytest.mark.more
def test_closed_standard_streams_reach_the_command_as_dev_null_and_never_as_a_socket(shell: Shell) -> None:
    found = shell.run("lock", "readlink", "/proc/self/fd/0", "/proc/self/fd/2", preexec_fn=lambda: (os.close(0), os.close(2)))
    assert found == (0, "/dev/null\n/dev/null\n", "")


@pytest.mark.more
def test_election_hooks_and_bus_handlers_start_like_other_commands(shell: Shell) -> None:
    shell.write("plain", b'echo "${LC_CTYPE-unset} $COORD_URL"\n')
    with shell.started(*COORD, "-q", "elect", "/job", "--on-elected", "./plain") as process:
        assert process.stdout.readline() == f"unset {shell.url}\n"
    with shell.started(*COORD, "bus", "serve", "/bus", "a", "--", "./plain") as process:
        assert "takes messages" in process.stderr.readline()
        assert shell.run("alone", *COORD, "bus", "send", "/bus", "a", "x")[1] == f"unset {shell.url}\n"


# --- how the command is found and started -----------------------------------------------------------------------------------------

FILES = {
    "plain": (b'echo "plain $1"; exit 3\n', 0o755),
    "first/twice": (b"echo first\n", 0o755),
    "second/twice": (b"#!/bin/sh\necho second\n", 0o755),
    "first/hidden": (b"echo first\n", 0o644),
    "second/hidden": (b"echo second\n", 0o755),
    "first/data": (b"echo data\n", 0o644),
    "empty": (b"", 0o755),
    "windows": (b"#!/bin/sh\r\nexit 0\r\n", 0o755),
    "orphan": (b"#! /no/such/python -u\n", 0o755),
    "foreign": (b"\x7fELF\0\0\0\0", 0o755),
    "killed": (b"#!/bin/sh\nkill -USR2 $$\n", 0o755),
}
#: Command -> exit code, output, and a part of coord's message.  flock has other codes for a command that it cannot start.
STARTS = {
    "./plain 'a b'": (3, "plain a b\n", ""),
    "./windows": (127, "", r"interpreter '/bin/sh\r' of its #! line was not found: the file has Windows line ends"),
    "twice": (0, "first\n", ""),
    "hidden": (0, "second\n", ""),
    "./empty": (0, "", ""),
    "./killed": (128 + signal.SIGUSR2, "", ""),
    "./orphan": (127, "", "interpreter '/no/such/python'"),
    "data": (126, "", "chmod +x"),
    "./first": (126, "", "it is a directory"),
    "plain": (127, "", "write ./plain"),
    "./nothing": (127, "", "command not found"),
    "./foreign": (126, "", "Exec format error"),
}


@pytest.mark.quick(0, more=3)
@pytest.mark.parametrize(
    ("runner", "command"),
    [("lock", each) for each in STARTS] + [("subscribe", "./windows"), ("subscribe", "twice"), ("dev", "twice")],
)
def test_command_is_found_and_started_as_by_execvp(shell: Shell, runner: str, command: str) -> None:
    for name, (content, mode) in FILES.items():
        shell.write(name, content, mode)
    code, out, message = STARTS[command]
    found = shell.run(runner, *shlex.split(command))
    assert found[:2] == (code, out)
    assert message in found[2] if message else not found[2]
    if command != "./foreign":  # the standard tools differ here: execvp passes even an invalid binary to sh
        for tool in TOOLS.keys() - ({"flock"} if message else set()):
            assert shell.run(tool, *shlex.split(command))[:2] == (code, out), tool


# --- signals ---------------------------------------------------------------------------------------------------------------------

#: A program that prints each signal that it gets, and whether its child process got that signal, too.  Both processes block the
#: signals.
RECEIVER = """
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
asked, ask = os.pipe()
if os.fork() == 0:
    os.close(ask)
    while wanted := os.read(asked, 1):
        print(wanted[0], signal.sigtimedwait({wanted[0]}, 0) is not None, flush=True)
else:
    print("up", flush=True)
    while True:
        os.write(ask, bytes([signal.sigwait(signal.valid_signals())]))
"""
FOR_GROUP = ("HUP", "INT", "QUIT", "TERM", "WINCH", "TSTP", "CONT")
FOR_COMMAND = ("USR1", "USR2", "ALRM", "ABRT", "VTALRM", "PROF", "XCPU", "IO", "PWR", "URG", "RTMIN", "RTMAX")


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("runner", ["lock", "subscribe"])
def test_signals_are_forwarded_to_the_command_or_its_whole_process_group(shell: Shell, runner: str) -> None:
    """flock passes on none: it dies, and the command keeps running.  timeout passes on the first four, and ends the command at
    ALRM.
    """
    with shell.started(*shell.before(runner), sys.executable, "-c", RECEIVER) as process:
        assert process.stdout.readline() == "up\n"
        for name in (*FOR_COMMAND, *FOR_GROUP):
            signum = signal.Signals[f"SIG{name}"]
            if (runner, name) != ("subscribe", "TSTP"):  # `subscribe` stops itself on TSTP
                process.send_signal(signum)
                assert process.stdout.readline() == f"{signum.value} {name in FOR_GROUP}\n", name


@pytest.mark.more
def test_coord_dev_forwards_sigusr1_to_its_command(shell: Shell) -> None:
    script = "trap 'exit 9' USR1; kill -USR1 $PPID; while :; do sleep 0.01; done"
    assert shell.run("dev", "sh", "-c", script) == (9, "", "")


@pytest.mark.more
def test_ignored_signals_do_not_end_the_wait_for_the_lock(shell: Shell) -> None:
    signals = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT)
    with coord_core.connect(shell.url) as client:
        lock = client.lock("/job")
        lock.acquire()
        with shell.started(*shell.before("lock"), "echo", "ran", preexec_fn=ignoring(*signals)) as process:
            until(lock.waiters)
            for signum in signals:
                process.send_signal(signum)
            lock.release()
            assert (*process.communicate(timeout=TIMEOUT_S), process.returncode) == ("ran\n", "", 0)


@pytest.mark.more
def test_command_still_runs_if_stderr_is_a_closed_pipe(shell: Shell) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    with shell.started(*COORD, "group", "join", "/job", "--", "echo", "ran", stderr=writing) as process:
        os.close(writing)
        assert (process.communicate(timeout=TIMEOUT_S)[0], process.returncode) == ("ran\n", 0)


# --- background processes --------------------------------------------------------------------------------------------------------


@pytest.mark.quick(0, more=2)
@pytest.mark.parametrize("runner", ["lock", "flock", "elect", "group", "subscribe"])
def test_background_output_filter_of_a_script_finishes_writing(shell: Shell, runner: str) -> None:
    script = "exec > >(while kill -0 $$ 2>&-; do sleep 0.01; done; gzip > log.gz); seq 1000"
    assert shell.run(runner, "bash", "-c", script) == (0, "", "")
    assert gzip.decompress((shell.directory / "log.gz").read_bytes()).count(b"\n") == 1000


@pytest.mark.more
def test_lock_is_held_until_background_processes_have_ended(shell: Shell) -> None:
    script = "(until [ -e go ]; do sleep 0.01; done) & echo $!; exit 4"
    with coord_core.connect(shell.url) as client, shell.started(*COORD, "lock", "/job", "--", "sh", "-c", script) as process:
        pid = int(process.stdout.readline())
        assert f"sh (pid {pid})" in next(line for line in process.stderr if "waiting for the background processes of sh" in line)
        assert client.lock("/job").locked()
        shell.write("go", b"")
        assert (*process.communicate(timeout=TIMEOUT_S), process.returncode) == ("", "", 4)


@pytest.mark.slow
@pytest.mark.parametrize(("runner", "code"), [("lock", 0), ("elect", 143), ("group", 143)])
def test_only_coord_lock_waits_for_longer_than_ten_seconds(shell: Shell, runner: str, code: int) -> None:
    assert shell.run(runner, "sh", "-c", "(sleep 13 && touch done) &")[0] == code
    assert (shell.directory / "done").exists() == (code == 0)


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize(("way", "code"), [("SIGTERM", 143), ("SIGINT", 130), ("--linger", 143), ("guard", 137), ("break", 76)])
def test_run_whose_background_work_is_killed_fails_and_is_not_recorded(shell: Shell, way: str, code: int) -> None:
    """The background processes of a script ignore SIGINT."""
    path = f"/nightly/{way.strip('-')}"
    words = [*COORD, "lock", path, "--once-per", "20h", *(["--linger", "0.1"] if way == "--linger" else []), "--"]
    script = "(while kill -0 $$ 2>&-; do sleep 0.01; done; echo $COORD_GUARD; exec sleep 600) &"
    with coord_core.connect(shell.url) as client, shell.started(*words, "sh", "-c", script) as process:
        guard = process.stdout.readline()
        if way == "guard":
            os.kill(int(guard), signal.SIGKILL)
        elif way == "break":
            client.lock(path).break_(client.lock(path).holder().token, "a test")
        elif way != "--linger":
            process.send_signal(signal.Signals[way])
        assert process.wait(TIMEOUT_S) == code
    assert shell.run("alone", *words, "echo", "again")[:2] == (0, "again\n")


@pytest.mark.more
def test_lingering_process_is_killed_and_reported_despite_the_quiet_option(shell: Shell) -> None:
    shell.write("stubborn", b"#!/bin/sh\ntrap 'echo asked' TERM; echo $$; : > up; while :; do sleep 0.05; done 2>&-\n")
    script = "./stubborn & until [ -e up ]; do sleep 0.01; done"
    code, out, said = shell.run(
        "alone", *COORD, "-q", "lock", "/job", "--ttl", "1m", "--linger", "0", "--kill-after", "15s", "--", "sh", "-c", script
    )
    pid, asked = out.split()
    assert (code, asked, is_running(int(pid))) == (128 + signal.SIGTERM, "asked", False)
    (line,) = [line for line in said.splitlines() if line.startswith("coord: terminating ")]
    assert f"stubborn (pid {pid})" in line  # its `sleep` may be named before it


@pytest.mark.more
@pytest.mark.parametrize("runner", ["lock", "flock"])
def test_daemon_started_by_the_command_is_not_killed(shell: Shell, runner: str) -> None:
    code, out, said = shell.run(runner, "sh", "-c", "setsid sleep 600 >&- 2>&- & echo $!")
    assert (code, said, is_running(int(out))) == (0, "", True)
    os.kill(int(out), signal.SIGKILL)


@pytest.mark.quick(0, more=3)
@pytest.mark.parametrize("way", ["script ends", "terminated", "killed", "lock broken"])
def test_process_started_with_the_timeout_program_does_not_outlive_the_lock(shell: Shell, way: str) -> None:
    """timeout(1) makes a process group of its own."""
    script = "timeout 600 sh -c 'echo $$; : > up; exec sleep 600' & until [ -e up ]; do sleep 0.01; done"
    script += "" if way == "script ends" else "; wait"
    words = [*COORD, "lock", "/job", "--linger", "0", "--", "sh", "-c", script]
    with coord_core.connect(shell.url) as client, shell.started(*words) as process:
        pid, lock = int(process.stdout.readline()), client.lock("/job")
        if way == "lock broken":
            lock.break_(lock.holder().token, "a test")
        elif way != "script ends":
            process.send_signal(signal.SIGTERM if way == "terminated" else signal.SIGKILL)
        with lock.acquire(TIMEOUT_S):
            assert not is_running(pid)


#: Scripts that print the pid of a process that ignores SIGTERM, and has left the command's Unix session.
STUBBORN = "sh -c 'trap \"\" TERM; echo $$; exec sleep 600'"
DAEMONS = {
    "orphan without environment": f"(env -i setsid {STUBBORN} &); sleep 600",
    "child": f"setsid {STUBBORN} & wait",
    "orphan": f"(setsid {STUBBORN} &); sleep 600",
    "under a nested lock": shlex.join([*COORD, "lock", "/inner", "--", "sh", "-c", f"(setsid {STUBBORN} &); sleep 600"]),
}


@pytest.mark.quick(0, more=2)
@pytest.mark.parametrize(
    ("runner", "daemon", "way"),
    [("lock", daemon, way) for daemon in DAEMONS for way in ("session ended", "SIGKILL")]
    + [("lock", "child", "SIGTERM"), ("elect", "orphan", "session ended"), ("group", "orphan", "session ended")],
)
def test_daemon_ends_before_the_session_of_a_stopped_command(shell: Shell, runner: str, daemon: str, way: str) -> None:
    words = [*shell.before(runner)[:-1], "--kill-after", "0.5", "--", "sh", "-c", DAEMONS[daemon]]
    with coord_core.connect(shell.url) as client, shell.started(*words) as process:
        pid = int(process.stdout.readline())
        try:
            (session,) = (row.session for row in client.list_sessions().rows if row.owner and row.owner.pid == process.pid)
            if way == "session ended":
                client.end_session(session)
            else:
                time.sleep(1)  # nothing shows when the guard has seen the new process
                process.send_signal(signal.Signals[way])
            until(lambda: client.session_lease_left_ms(session) is None)
            assert not is_running(pid)
        finally:
            if is_running(pid):
                os.kill(pid, signal.SIGKILL)


@pytest.mark.more
def test_orphans_are_reaped_and_an_inherited_child_is_left_alone(shell: Shell) -> None:
    """A shell that ends with `exec` leaves its children to `coord`."""
    script = "orphan=$(true & echo $!); while kill -0 $orphan 2>&-; do sleep 0.01; done"
    words = shlex.join([*shell.before("lock"), "sh", "-c", script])
    code, out, said = shell.run("alone", "sh", "-c", f"sleep 600 >&- 2>&- & echo $!; exec {words}")
    assert (code, said, is_running(int(out))) == (0, "", True)
    os.kill(int(out), signal.SIGKILL)
