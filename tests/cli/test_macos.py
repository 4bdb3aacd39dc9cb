"""A new user's first steps on macOS work without Linux-only features (simulated by `tests/laptop`)."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coord_core.cli.processes import ForkedProcess
from tests.support.dev_cluster import COORD, TIMEOUT_S, is_running
from tests.support.waiting import until

LAPTOP = {**os.environ, "PYTHONPATH": str(Path(__file__).resolve().parents[1] / "laptop")}

LOCK = """
import sys, coord_core
assert sys.platform == "darwin"
with coord_core.connect(sys.argv[1]) as client, client.lock("/jobs/nightly") as grant:
    grant.check()
    print("held")
"""

TASKS = """
import os
from celery import Celery
from coord_celery import init_app, singleton_task

app = init_app(Celery("shop", broker="sqla+sqlite:///broker.db"))
app.conf.result_backend = "db+sqlite:///results.db"
app.conf.coord_url = os.environ["COORD_URL"]

@singleton_task(app, bind=True, unique_on=("account",))
def rebuild(self, account):
    return f"account {account}, token {self.coord.token}"
"""

ORDER = """
from tasks import rebuild
first, again = rebuild.delay(7), rebuild.delay(7)
assert first.id == again.id
print(first.get(timeout=100))
"""


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    """Run `coord dev`, and yield its URL."""
    words = [*COORD, "-q", "dev", "-o", "json"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True, env=LAPTOP) as dev:
        assert dev.stdout is not None
        started = json.loads(dev.stdout.readline())
        yield started["url"]
        dev.terminate()
        assert dev.wait(TIMEOUT_S) == 0
    for node in started["nodes"]:
        with pytest.raises(ProcessLookupError):
            os.kill(node["pid"], 0)


def run(*words: str, **options: object) -> str:
    return subprocess.run(words, stdout=subprocess.PIPE, text=True, check=True, timeout=100, **options).stdout  # type: ignore[call-overload, no-any-return]


@pytest.mark.more
def test_program_takes_a_lock(url: str) -> None:
    assert run(sys.executable, "-c", LOCK, url, env=LAPTOP) == "held\n"


@pytest.mark.more
def test_command_runs_under_a_lock(url: str) -> None:
    """The command is ended with its lock, and its exit code is passed on."""
    words = [*COORD, "--url", url, "lock", "/jobs/nightly", "--", "sh", "-c"]
    assert run(*words, "echo token $COORD_FENCING_TOKEN", env=LAPTOP).startswith("token ")
    leaves_one = [*words[:-3], "--linger", "0", *words[-3:], "sleep 100 & exit 7"]
    assert subprocess.run(leaves_one, env=LAPTOP, timeout=50, check=False).returncode == 7
    assert subprocess.run([*words, "kill -TERM $$"], env=LAPTOP, timeout=50, check=False).returncode == 128 + 15


@pytest.mark.slow
def test_child_in_another_unix_session_ends_with_a_broken_lock(url: str) -> None:
    """Without /proc, coord asks ps(1)."""
    script = "setsid sh -c 'trap \"\" TERM; echo $$ $COORD_FENCING_TOKEN; exec sleep 100' & wait"
    words = [*COORD, "--url", url, "lock", "/jobs/daemon", "--", "sh", "-c", script]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True, env=LAPTOP) as process:
        pid, token = process.stdout.readline().split()
        run(*COORD, "--url", url, "locks", "break", "/jobs/daemon", "--token", token, "--reason", "a test")
        assert not is_running(int(pid))
        assert process.wait(TIMEOUT_S) == 76


@pytest.mark.slow
def test_celery_runs_a_singleton_task(url: str, tmp_path: Path) -> None:
    """Celery uses its default prefork pool."""
    (tmp_path / "tasks.py").write_text(TASKS)
    there = {"cwd": tmp_path, "env": {**LAPTOP, "COORD_URL": url, "PYTHONPATH": f"{LAPTOP['PYTHONPATH']}:{tmp_path}"}}
    words = [sys.executable, "-m", "celery", "-A", "tasks", "worker", "--concurrency", "1", "--loglevel", "INFO"]
    with (tmp_path / "log").open("w") as log, subprocess.Popen(words, stdout=log, stderr=log, **there) as worker:  # type: ignore[call-overload]
        try:
            assert run(sys.executable, "-c", ORDER, **there).startswith("account 7, token ")
        finally:
            worker.terminate()
        assert worker.wait(50) == 0


# --- children ---------------------------------------------------------------------------------------------------------------------


def test_forked_process_reports_its_stop_and_exit() -> None:
    process = subprocess.Popen(["sh", "-c", "kill -STOP $$; exit 3"])
    child = ForkedProcess(process.pid)
    while (signum := child.stopped_by()) is None:
        assert not child.has_ended()
    assert signum == signal.SIGSTOP
    assert child.stopped_by() is None
    process.send_signal(signal.SIGCONT)
    until(child.has_ended)
    assert child.stopped_by() is None
    assert child.has_ended()
    assert os.waitstatus_to_exitcode(child.reap()) == os.waitstatus_to_exitcode(child.reap()) == 3
    process.returncode = 3  # the process is already reaped
