"""The commands of a task that is killed on a real worker have ended when the next holder gets the lock."""

import os
import signal
from pathlib import Path

import psutil
import pytest

import coord_core
from tests.coord_airflow.runs import Api, poll_slowly
from tests.coord_airflow.stack import Stack

DAG_FILE = """
import os, subprocess, sys
from airflow.providers.standard.operators.bash import BashOperator
from airflow.sdk import DAG, task
from coord_airflow.decorators import locked
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.sections import locked_section

# The orphan has its own Unix session, and ignores SIGTERM.
SCRIPT = "trap '' TERM; (setsid sleep 600 & echo $! >$0.orphan); echo $TASK $$ $(cat $0.orphan) >$0.new; mv $0.new $0; sleep 600"

def work(script, path):
    import os, subprocess
    subprocess.run(["sh", "-c", script, path], env={"TASK": str(os.getpid())} | os.environ, start_new_session=True)

with DAG("bash", schedule=None), locked_section("/bash"):
    BashOperator(task_id="load", bash_command='TASK=$PPID sh -c "$S" {{ dag_run.conf.path }}', env={"S": SCRIPT})

with DAG("external", schedule=None), locked_section("/external"):
    @task.external_python(python=sys.executable, expect_airflow=False)
    def load(script, path):
        import os, subprocess
        subprocess.run(["sh", "-c", script, path], env={"TASK": str(os.getppid())} | os.environ, start_new_session=True)

    load(SCRIPT, "{{ dag_run.conf.path }}")

with DAG("decorator", schedule=None):
    task(locked("/decorator", ttl=15)(work), task_id="load")(SCRIPT, "{{ dag_run.conf.path }}")

with DAG("hook", schedule=None):
    @task
    def load(path):
        with CoordHook().lock("/hook", ttl=15):
            work(SCRIPT, path)

    load("{{ dag_run.conf.path }}")
"""


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_commands_end_before_the_lock_is_free(tmp_path: Path, client: coord_core.Client):
    (tmp_path / "dags").mkdir()
    (tmp_path / "dags" / "killed.py").write_text(DAG_FILE)
    # Once a supervisor is killed, the executor's other tasks are not to be relied on.  So that comes last.
    cases = [("bash", "mark"), ("external", "task"), ("hook", "task"), ("decorator", "mark"), ("decorator", "supervisor")]
    with Stack(tmp_path) as stack:
        for dag_id, way in cases:
            journal = tmp_path / f"{dag_id}-{way}"
            run = Api(stack.api).run(dag_id, path=str(journal))
            poll_slowly(journal.exists, f"the command of {dag_id} runs")
            task, *commands = map(int, journal.read_text().split())
            assert all(map(is_running, commands))
            if way == "mark":
                run.mark("load", "failed")
            else:
                os.kill(task if way == "task" else psutil.Process(task).ppid(), signal.SIGKILL)
            with client.lock(f"/{dag_id}", timeout=180):
                assert not any(map(is_running, commands)), (dag_id, way)
