"""`guards`, `if_free` and `once_per` work under real servers that fork after the client was made."""

import json
import os
import shutil
import signal
from pathlib import Path

import pytest

import coord_core
from tests.support.dev_cluster import coord, read_json_lines
from tests.support.waiting import until

UWSGI = "uwsgi --http-socket ./http --master --processes 3 --module app --need-app"

#: Each server imports the app, and then forks at least two processes.
COMMANDS = {
    "gunicorn": ["gunicorn --preload --workers 3 --timeout 0 --bind unix:http app"],
    "uwsgi": [UWSGI],
    # Without Python's hooks, a worker can hang if the master has a thread.
    "uwsgi with hooks": [f"{UWSGI} --py-call-uwsgi-fork-hooks"],
    # RQ forks for each job, and ends that process with `os._exit`.
    "rq": ["rq worker --config app"] * 2,
    "huey": ["huey_consumer app.huey --workers 3 --worker-type process"],
    # Dramatiq's own command would import the app only after the fork.
    "dramatiq": [
        "env dramatiq_queue_prefetch=1 python -c"
        " 'import app, dramatiq.cli, multiprocessing; multiprocessing.set_start_method(\"fork\"); dramatiq.cli.main()'"
        " app --processes 2 --threads 1"
    ],
}

pytestmark = [
    pytest.mark.slow,
    pytest.mark.parametrize(
        ("server", "parent"),
        [
            ("uwsgi with hooks" if (server, parent) == ("uwsgi", "used") else server, parent)
            for server in ("gunicorn", "uwsgi", "rq", "huey", "dramatiq")
            for parent in ("unused", "used")
        ],
    ),
]


class Jobs:
    """Starts a server with app.py, and submits jobs to it.  `parent` says whether the app uses its client at import."""

    def __init__(self, machine, server: str, parent: str) -> None:
        self._directory = machine.directory
        shutil.copy(Path(__file__).with_name("app.py"), machine.directory)
        machine.environment |= {"SERVER": server, "PARENT": parent}
        for command in COMMANDS[server]:
            machine.start(command)
        self._producer = machine.start("env PARENT=unused python -c 'import app; app.submit_from_stdin()'")

    def submit(self, *jobs: str) -> None:
        self._producer.stdin.write("".join(f"{job}\n" for job in jobs).encode())
        self._producer.stdin.flush()

    def start(self, job: str) -> dict:
        """Start a job that works until `finish`."""
        (self._directory / job).touch()
        self.submit(job)
        return self.wait_for("started", job)

    def finish(self, job: str) -> None:
        (self._directory / job).unlink()

    def events(self, event: str) -> dict[str, dict]:
        return {each["job"]: each for each in read_json_lines(self._directory / "events") if each["event"] == event}

    def wait_for(self, event: str, job: str) -> dict:
        return until(lambda: self.events(event).get(job), f"{job} has {event}")


@pytest.fixture
def client(cluster):
    with coord_core.connect(f"{cluster.url}?timeout=1m") as client:
        yield client


def test_jobs_never_overlap_and_leave_no_lock(machine, client, server, parent):
    jobs = Jobs(machine, server, parent)
    for name, runs in {"guards": {8}, "if_free": range(1, 8), "once_per": {1}}.items():
        first, second, *others = (f"{name}-{number}" for number in range(8))
        holder = jobs.start(first)
        assert client.lock(f"/{name}").holder().owner.pid == holder["pid"] != holder["parent"]
        jobs.submit(second)
        assert jobs.wait_for("returned" if name == "if_free" else "called", second)["pid"] != holder["pid"]
        if name == "guards":
            until(client.lock("/guards").waiters, "the second job waits")
        assert second not in jobs.events("started")
        jobs.finish(first)
        jobs.submit(*others)
        for job in (first, second, *others):
            jobs.wait_for("returned", job)
        assert sum(job.startswith(name) for job in jobs.events("started")) in runs
        assert not client.lock(f"/{name}").locked()
    assert not jobs.events("overlapped")
    assert client.lock(f"/parent/{holder['parent']}").locked() == (parent == "used"), "the parent keeps its own lock"


def test_next_job_runs_when_the_session_of_a_killed_holder_expires(machine, cluster, client, server, parent):
    machine.environment["COORD_URL"] = f"{cluster.url}?ttl=15s&timeout=1m"
    jobs = Jobs(machine, server, parent)
    holder = jobs.start("all-1")
    (machine.directory / "all-2").touch()
    jobs.submit("all-2")
    until(client.lock("/guards").waiters, "the second job waits")
    os.kill(holder["pid"], signal.SIGKILL)
    jobs.wait_for("started", "all-2")
    for path in ("/guards", "/if_free", "/once_per"):
        assert json.loads(coord("--url", cluster.url, "-o", "json", "locks", "show", path).stdout)["last"]["how"] == "expired"
    jobs.finish("all-2")
    jobs.wait_for("returned", "all-2")
    assert not jobs.events("overlapped")
