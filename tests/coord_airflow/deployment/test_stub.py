"""`@task.stub` in a whole Airflow: see "Tasks in other languages" in `integrations/airflow/failures.md`."""

import json
import os
from pathlib import Path

import pytest
from coord_airflow.hooks.coord import CoordHook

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
from coord_airflow.sensors.leader import LeaderSensor

@task.stub(queue="native")
def load(): ...

for name, member in {"leader": "other", "standby": None}.items():
    with DAG(name, max_active_runs=1):
        sensor = LeaderSensor(task_id="our_turn", election="/leader", member=member, on_not_leader="fail", retries=0)
        sensor >> load.override(trigger_rule="all_done")()
"""


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("client")
def test_stub_works_only_in_the_leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "dags").mkdir()
    for name, text in {"runtime.py": RUNTIME, "native.py": COORDINATOR, "dags/stubs.py": DAG_FILE}.items():
        (tmp_path / name).write_text(text)
    coordinator = {"classpath": "native.Coordinator", "kwargs": {"task_startup_timeout": 120}}
    monkeypatch.setenv("AIRFLOW__SDK__COORDINATORS", json.dumps({"native": coordinator}))
    monkeypatch.setenv("AIRFLOW__SDK__QUEUE_TO_COORDINATOR", json.dumps({"native": "native"}))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)

    with Stack(tmp_path, parallelism=3) as stack, CoordHook().open(ttl=300, label="other") as agent:
        agent.election("/leader").enter()
        api = Api(stack.api)
        leader, standby = api.run("leader"), api.run("standby")

        standby.wait("failed")
        assert standby.states()["load"] == "upstream_failed"
        assert not (tmp_path / "standby").exists()

        poll_slowly((tmp_path / "leader").exists, "the stub works")
        poll_slowly(lambda: leader.states()["load__mark"] == "up_for_reschedule", "a task renews the mark")
        (tmp_path / "leader").unlink()
        leader.wait()
        assert set(leader.states().values()) == {"success"}
