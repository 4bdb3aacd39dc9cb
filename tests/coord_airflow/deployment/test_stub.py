"""`@task.stub` in a whole Airflow: see "Tasks in other languages" in `integrations/airflow/failures.md`."""

import json
import os
from pathlib import Path

import pytest
from coord_airflow.hooks.coord import CoordHook

import coord_core
from tests.coord_airflow.runs import Api, poll_slowly
from tests.coord_airflow.stack import Stack

#: Stands in for a program in Go or Java.  Airflow starts it in the same way, and it reads no DAG file.
RUNTIME = """
import socket, sys, time
from datetime import UTC, datetime
from pathlib import Path
import msgspec

comm, logs = (socket.create_connection(("127.0.0.1", int(word.rpartition(":")[2]))) for word in sys.argv[2:])
frames = comm.makefile("rb")
frames.read(int.from_bytes(frames.read(4)))
working = Path(__file__).with_name(sys.argv[1])
working.touch()
while working.exists():
    time.sleep(0.1)
done = {"type": "SucceedTask", "end_date": datetime.now(UTC).isoformat(), "task_outlets": [], "outlet_events": []}
frame = msgspec.msgpack.encode([1, done])
comm.sendall(len(frame).to_bytes(4) + frame)
frames.read(int.from_bytes(frames.read(4)))
"""
COORDINATOR = """
import sys
from pathlib import Path
from airflow.sdk.coordinators._subprocess import SubprocessCoordinator

class Coordinator(SubprocessCoordinator):
    def _build_execute_task_command(self, *, what):
        return [sys.executable, str(Path(__file__).with_name("runtime.py")), what.dag_id], None
"""
DAG_FILE = """
from airflow.sdk import DAG, task
from coord_airflow.sections import locked_section
from coord_airflow.sensors.leader import LeaderSensor

@task.stub(queue="native")
def load(): ...

with DAG("short"), locked_section("/short", ttl=15):
    load()

with DAG("long"), locked_section("/long", ttl=15):
    task(lambda: None, task_id="start")() >> load()

with DAG("standby"):
    sensor = LeaderSensor(task_id="our_turn", election="/leader", on_not_leader="fail")
    sensor >> [load(), load.override(task_id="clean", trigger_rule="all_done")()]
"""


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_only_the_graph_protects_a_stub(client: coord_core.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "dags").mkdir()
    for name, text in {"runtime.py": RUNTIME, "native.py": COORDINATOR, "dags/stubs.py": DAG_FILE}.items():
        (tmp_path / name).write_text(text)
    coordinator = {"classpath": "native.Coordinator", "kwargs": {"task_startup_timeout": 120}}
    monkeypatch.setenv("AIRFLOW__SDK__COORDINATORS", json.dumps({"native": coordinator}))
    monkeypatch.setenv("AIRFLOW__SDK__QUEUE_TO_COORDINATOR", json.dumps({"native": "native"}))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)

    def finish_stub(dag_id: str) -> None:
        poll_slowly((tmp_path / dag_id).exists, f"the stub of {dag_id} works")
        (tmp_path / dag_id).unlink()

    with Stack(tmp_path, parallelism=3) as stack, CoordHook().open(ttl=300, label="other") as agent:
        agent.election("/leader").enter()
        api = Api(stack.api)
        long = api.run("long")
        poll_slowly((tmp_path / "long").exists, "the stub works")
        short, standby = api.run("short"), api.run("standby")

        finish_stub("standby")
        standby.wait("failed")
        assert standby.states() == {"our_turn": "failed", "load": "upstream_failed", "clean": "success"}

        # Nothing renews the lock, and nothing stops the stub when another client gets it.
        poll_slowly((tmp_path / "short").exists, "the stub works")
        assert client.lock("/short").acquire(120)
        assert short.states()["load"] == "running"
        finish_stub("short")

        # This stub has worked for longer, but the task before it has renewed the lock for `hold`.
        assert client.lock("/long").try_lock() is None
        finish_stub("long")
        long.wait()

        # A stub that is cleared without `lock` does not wait for the lock.
        assert client.lock("/long").acquire(120)
        long.mark("load", "failed")
        long.clear_tasks(only_failed=True)
        finish_stub("long")
        short.wait()
        assert short.states() == {"lock": "success", "load": "success", "unlock": "failed"}

    for dag_id, task_id in {"short": "lock", "standby": "our_turn"}.items():
        logs = tmp_path.glob(f"logs/dag_id={dag_id}/*/task_id={task_id}/*.log")
        assert any("@task.stub" in log.read_text() for log in logs)
