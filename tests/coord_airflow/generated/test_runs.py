"""Runs generated DAGs, and checks the guarantees from outside: with the journal of their tasks, the cluster and Airflow's API.

A1: no task after a `LeaderSensor` works in a standby, and a run's work is done once or fails visibly.  Another deployment's run
    of the same interval is a success only if that work was.
A2: no task of a section works without its lock.
A3: all runs end, and leave no lock behind.
"""

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import coord_core
from examples.demo.stage import ROOT
from tests.coord_airflow.generated.journal import Journal
from tests.coord_airflow.generated.shapes import PLANS, Shape, chosen_seeds, generate_shape
from tests.coord_airflow.generated.story import Story, agents
from tests.coord_airflow.generated.work import holders
from tests.coord_airflow.runs import Api
from tests.coord_airflow.stack import Stack

SEEDS = chosen_seeds(range(len(PLANS)))
_DAG_SIZE = 3
_CONCURRENT_SCENARIOS = len(PLANS)
#: The test gives up after this many polls in a row in which no task starts or ends.  Polls are slower on a busy machine, so the
#: limit scales with the load.
_STALL_POLLS, _POLL_INTERVAL_S = 120, 1.5
#: The `timeout` of locks in `dag.test()`.  Waiting tasks take turns in its only slot, so a mapped section's last item can wait for
#: over a minute.
_DAG_TEST_LOCK_TIMEOUT_S = 300


@pytest.fixture
def url(client: coord_core.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The namespace of `client`, for agents and for the journal."""
    connection = json.loads(os.environ["AIRFLOW_CONN_COORD_DEFAULT"])
    url = f"coord://{connection['host']}/{connection['schema']}?ttl=300s&timeout=60s"
    monkeypatch.setenv("COORD_SHAPE_URL", url)
    monkeypatch.setenv("COORD_SHAPE_FOLDER", str(tmp_path))
    return url


@pytest.mark.search
@pytest.mark.timeout(600 + 60 * len(SEEDS))
def test_generated_dags_keep_the_guarantees_in_a_full_deployment(
    client: coord_core.Client, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    stories = [Story(generate_shape(seed, _DAG_SIZE), tmp_path, url, client) for seed in SEEDS]
    (tmp_path / "dags").mkdir()
    for story in stories:
        story.deploy(0)
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
    monkeypatch.setenv("AIRFLOW__CORE__DAGBAG_IMPORT_TIMEOUT", "300")
    monkeypatch.setenv("AIRFLOW__DAG_PROCESSOR__DAG_FILE_PROCESSOR_TIMEOUT", "300")
    stack = Stack(tmp_path, parallelism=12)
    stack.environment["AIRFLOW__DAG_PROCESSOR__MIN_FILE_PROCESS_INTERVAL"] = "3600"
    stack.environment["AIRFLOW__CORE__MIN_SERIALIZED_DAG_UPDATE_INTERVAL"] = "0"
    restarting = [story for story in stories if story.shape.action == "copy"]  # Each needs Airflow for itself.
    with stack:
        for batch in ([story for story in stories if story not in restarting], *([story] for story in restarting)):
            _run_scenarios(batch, stack, Api(stack.api))
    reports = [story.shape.report(story.violations) for story in stories if story.violations]
    if reports:
        pytest.fail("\n".join([*reports, f"Airflow's logs are in {tmp_path}"]), pytrace=False)
    assert any(story.journal.entries() or story.shape.leadership in ("standby", "stranded") for story in stories)


def _run_scenarios(stories: list[Story], stack: Stack, api: Api) -> None:
    waiting, playing = list(stories), dict[Story, Iterator[None]]()
    progress, idle_polls = None, 0
    while waiting or playing:
        while waiting and len(playing) < _CONCURRENT_SCENARIOS:
            story = waiting.pop(0)
            playing[story] = story.play(stack, api)
        dags = [dag_id for story in playing for dag_id in story.dag_ids]
        runs = api.call("POST", "/api/v2/dags/~/dagRuns/list", {"dag_ids": dags, "page_limit": 100})["dag_runs"]
        ended = api.call("GET", "/api/v2/dags/~/dagRuns/~/taskInstances?limit=1&state=success&state=failed&state=skipped")
        now = (dags, ended["total_entries"], [len(story.journal.entries()) for story in playing])
        progress, idle_polls = now, idle_polls + 1 if now == progress else 0
        for story, steps in list(playing.items()):
            story.states = {(run["dag_id"], run["dag_run_id"]): run["state"] for run in runs}
            if idle_polls >= _STALL_POLLS:
                steps.close()
                story.give_up()
            if next(steps, "over") == "over":
                del playing[story]
        time.sleep(_POLL_INTERVAL_S)


def _shape_for_dag_test(seed: int) -> Shape:
    """The plans after "any" need a deploy or a second deployment."""
    return generate_shape(seed, _DAG_SIZE, plan=PLANS[seed % (PLANS.index("any") + 1)], timeout_s=_DAG_TEST_LOCK_TIMEOUT_S)


#: The seeds that `dag.test()` can run: it has no users or agents that act during a run.
_DAG_TEST_SEEDS = [seed for seed in chosen_seeds(range(14, 21)) if _shape_for_dag_test(seed).leadership in (None, "standby")]


@pytest.mark.slow
@pytest.mark.timeout(3 * _DAG_TEST_LOCK_TIMEOUT_S)
@pytest.mark.parametrize("seed", _DAG_TEST_SEEDS)
def test_generated_dags_keep_the_guarantees_in_dag_test(seed: int, client: coord_core.Client, url: str, tmp_path: Path, run):
    """`dag.test()` runs one task at a time, so a task that waits for a lock of its own run would wait until its timeout."""
    shape = _shape_for_dag_test(seed)
    journal, names = Journal(shape, tmp_path), {}
    exec(shape.source, names)
    with agents(shape, url):
        instances = run(names["dag"]).all_instances
    states = {(instance.task_id, instance.map_index): str(instance.state) for instance in instances}
    failed = [task_id for (task_id, _), state in states.items() if state == "failed"]
    violations = journal.violations(failed)
    held = {path: labels for section in shape.sections for path in section.paths if (labels := holders(client, path))}
    if held and not failed:  # after a failure, permits stay taken for a safety delay
        violations.append(f"A3: these are still held: {held}")
    if violations:
        pytest.fail(shape.report([*violations, str(states)]), pytrace=False)
