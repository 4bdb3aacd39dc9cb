"""A section whose lock has lapsed between two tasks goes on only if nobody else has held it."""

import contextlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest
from airflow.models.dagrun import DagRun
from airflow.models.taskinstance import clear_task_instances
from airflow.sdk import DAG, task, task_group
from coord_airflow.operators.lock import ReleaseLockOperator
from coord_airflow.sections import locked_section
from coord_airflow.sensors.lock import LockSensor

import coord_core
from coord_core.errors import UnsupportedVersion
from tests.coord_airflow.locks.interventions import token
from tests.support.tiers import slow
from tests.support.waiting import until

pytestmark = pytest.mark.more

RETRY: dict[str, Any] = {"retries": 1, "retry_delay": timedelta(0)}


@pytest.fixture(autouse=True)
def unlock_without_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coord_airflow.sections._RETRIES", {})


class Story:
    """Creates tasks that note their work, and takes the lock away after them."""

    def __init__(self, client: coord_core.Client) -> None:
        self._client = client
        self.handle: Any = client.lock("/staging")
        self.worked: list[str] = []

    def work(self, task_id: str, then: Callable[[Any], Any] | None = None, **options: Any) -> Any:
        def note() -> None:
            self.worked.append(task_id)

        return task(note, task_id=task_id, post_execute=then and (lambda context, _: then(context["ti"])), **options)()

    def lapse(self, _ti: Any = None) -> None:
        [holder] = self.handle.holders() if hasattr(self.handle, "holders") else [self.handle.holder()]
        self._client.end_session(holder.session, force=True)

    def rival(self, _ti: Any = None) -> None:
        self.lapse()
        with self.handle:
            self.worked.append("rival")

    def leftovers(self) -> list[str]:
        """Return the values that the section has kept about its lock."""
        rows = self._client.list_locks("/airflow", kinds=("value",)).rows
        return [row.path for row in rows if "/ended/" not in row.path]


@pytest.fixture
def story(client: coord_core.Client) -> Story:
    return Story(client)


@pytest.fixture
def clear(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Clear tasks as a user does, when the running task has ended."""
    task_ids: set[str] = set()
    update_state = DagRun.update_state

    def clear_and_update(run: DagRun, *, session: Any, **options: Any) -> Any:
        clear_task_instances([ti for ti in run.get_task_instances(session=session) if ti.task_id in task_ids], session)
        task_ids.clear()
        run.clear_number = session.get(DagRun, run.id).clear_number  # `dag.test()` would write its own copy back
        return update_state(run, session=session, **options)

    monkeypatch.setattr(DagRun, "update_state", clear_and_update)
    return lambda *names: task_ids.update(names)


@pytest.mark.parametrize("limit", [None, 1])
def test_after_a_rival_no_task_but_a_teardown_works(client: coord_core.Client, story: Story, run: Any, limit: int | None):
    errors = []
    if limit:
        story.handle = client.semaphore("/staging", limit)
    with DAG("rival", schedule=None) as dag, locked_section("/staging", limit=limit):
        publish = story.work("publish", on_failure_callback=lambda context: errors.append(str(context["exception"])), **RETRY)
        story.work("stage", story.rival) >> publish >> story.work("drop").as_teardown()
        dag.task_dict["drop"] >> story.work("report", trigger_rule="all_done")
    done = run(dag)
    assert story.worked == ["stage", "rival", "drop"]
    assert (done.state, done.states["report"], done.instances["publish"].try_number) == ("failed", "failed", 1)
    assert "clear lock and all tasks of its section" in errors[0]
    assert story.leftovers() == []


def test_section_goes_on_after_each_lapse_without_a_rival(client: coord_core.Client, story: Story, run: Any):
    with DAG("alone", schedule=None) as dag, locked_section("/staging"):
        story.work("stage", story.lapse) >> story.work("check", story.lapse) >> story.work("publish")
    assert set(run(dag).states.values()) == {"success"}
    assert (story.leftovers(), token(client, "/staging")) == ([], None)


@pytest.mark.slow
def test_rival_after_a_second_lapse_fails_a_section_that_is_wired_by_hand(story: Story, run: Any):
    with DAG("second", schedule=None) as dag:
        lock = LockSensor(task_id="lock", lock="/staging")
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output, trigger_rule="all_done")
        lock >> story.work("stage", story.lapse) >> story.work("check", story.rival) >> story.work("publish") >> unlock
    assert run(dag).state == "failed"
    assert story.worked == ["stage", "check", "rival"]


def test_task_neither_waits_for_a_rival_nor_takes_its_other_lock(client: coord_core.Client, story: Story, run: Any):
    def take(_ti: Any) -> None:
        client.end_session(client.lock("/first").holder().session, force=True)
        story.lapse()
        story.handle.acquire()

    with DAG("held", schedule=None) as dag, locked_section("/first", "/staging"):
        story.work("stage", take) >> story.work("publish")
    done = run(dag)
    assert (done.states["publish"], done.result("lock")["session"]["label"].split()[1]) == ("failed", "held.lock")
    assert (story.handle.holder().session, token(client, "/first")) == (client.session.session_id, None)


def test_task_stops_waiting_when_a_rival_ahead_of_it_gets_the_lock(client: coord_core.Client, story: Story, run: Any):
    """A break waits for the run, so the lock is not free when `publish` starts."""

    def open_for_rival(broken: int) -> None:
        until(lambda: len(story.handle.waiters()) == 2, "the task waits behind the rival")
        story.handle.break_(broken, "it has stopped", force=True)

    def start_break(_ti: Any) -> None:
        broken = story.handle.holder().token
        threads.submit(client.lock("/staging").acquire)
        threads.submit(story.handle.break_, broken, "it hangs")
        threads.submit(open_for_rival, broken)
        until(lambda: is_broken(broken), "the cluster has the break")

    def is_broken(broken: int) -> bool:
        with contextlib.suppress(coord_core.LockLost):
            story.handle.check(broken)
            return False
        return True

    with DAG("behind", schedule=None) as dag, locked_section("/staging"):
        story.work("stage", start_break) >> story.work("publish")
    with ThreadPoolExecutor(3) as threads:
        assert run(dag).states["publish"] == "failed"
    assert (story.worked, story.handle.waiters()) == (["stage"], ())


def test_first_task_goes_on_after_a_rival_also_in_its_retry(story: Story, run: Any):
    def fail_once(ti: Any) -> None:
        if ti.try_number == 1:
            story.rival()
            raise OSError

    with DAG("first", schedule=None) as dag, locked_section("/staging", post_execute=lambda *_: story.rival()):
        story.work("stage", fail_once, **RETRY) >> story.work("publish")
    assert run(dag).state == "success"
    assert story.worked == ["rival", "stage", "rival", "stage", "publish"]


def test_section_with_a_higher_limit_goes_on(client: coord_core.Client, story: Story, run: Any):
    story.handle = client.semaphore("/staging", 2)
    with DAG("shared", schedule=None) as dag, locked_section("/staging", limit=2):
        story.work("stage", story.rival) >> story.work("publish")
    assert run(dag).state == "success"


@pytest.mark.slow
def test_section_with_one_permit_goes_on_beside_a_rival_if_it_has_not_lapsed(client: coord_core.Client, story: Story, run: Any):
    semaphore = client.semaphore("/staging", 2)
    semaphore.set_limit(2)
    with DAG("raised", schedule=None) as dag, locked_section("/staging", limit=1):
        story.work("stage", lambda _: semaphore.acquire()) >> story.work("publish")
    assert run(dag).state == "success"


def test_cleared_task_and_the_tasks_after_it_go_on(story: Story, run: Any, clear: Any):
    with DAG("cleared", schedule=None) as dag:
        with locked_section("/staging"):
            story.work("stage", story.rival) >> story.work("check") >> story.work("publish")
        dag.task_dict["unlock"] >> story.work("user", lambda _: clear("check", "publish", "unlock"), trigger_rule="all_done")
    run(dag)
    assert story.worked == ["stage", "rival", "user", "check", "publish"]
    assert story.leftovers() == []


def test_section_that_was_started_again_fails_after_another_rival(story: Story, run: Any, clear: Any):
    with DAG("again", schedule=None) as dag:
        with locked_section("/staging"):
            story.work("stage", story.rival) >> story.work("publish")
        user = story.work("user", lambda _: clear("lock", "stage", "publish", "unlock"), trigger_rule="all_done")
        dag.task_dict["unlock"] >> user
    assert run(dag).states["publish"] == "failed"
    assert story.worked == ["stage", "rival", "user", "stage", "rival"]


@pytest.mark.parametrize("cleared", ["earlier", slow("lock")])
def test_clearing_another_task_does_not_let_a_task_go_on(story: Story, run: Any, clear: Any, cleared: str):
    with DAG("other", schedule=None) as dag:
        earlier = story.work("earlier")
        with locked_section("/staging"):
            earlier >> story.work("stage", lambda _: (story.rival(), clear(cleared))) >> story.work("publish")
    assert run(dag).states["publish"] == "failed"


@pytest.mark.parametrize(
    ("is_around", "iterations"), [(True, 1), pytest.param(False, 2, marks=pytest.mark.slow)], ids=["around the loop", "in the loop"]
)
def test_rival_between_two_iterations(story: Story, run: Any, is_around: bool, iterations: int):
    @task_group
    def pages() -> None:
        with contextlib.nullcontext() if is_around else locked_section("/staging"):
            story.work("fetch") >> story.work("store", story.rival)

    with DAG("pages", schedule=None) as dag, locked_section("/staging") if is_around else contextlib.nullcontext():
        pages.loop(max_iterations=2)
    run(dag)
    assert story.worked == ["fetch", "store", "rival"] * iterations


@pytest.mark.slow
def test_rival_fails_only_its_own_item_of_a_mapped_group(story: Story, run: Any):
    @task_group
    def each(path: Any) -> None:
        with locked_section(path):
            story.work("stage", lambda ti: ti.map_index and story.rival()) >> story.work("publish")

    with DAG("items", schedule=None) as dag:
        each.expand(path=["/other", "/staging"])
    states = {ti.map_index: str(ti.state) for ti in run(dag).all_instances if ti.task_id == "each.publish"}
    assert states == {0: "success", 1: "failed"}


@pytest.mark.parametrize("has_record", [slow(True), False], ids=["a cluster before version 7", "tasks of release 0.9.0"])
def test_lapse_fails_if_the_cluster_cannot_know(story: Story, run: Any, monkeypatch: pytest.MonkeyPatch, has_record: bool):
    async def refuse(*_: Any) -> None:
        raise UnsupportedVersion("ValueSet.until_taken needs version 7")

    if has_record:
        monkeypatch.setattr("coord_core.client.for_plugins.write_value", refuse)
    else:
        monkeypatch.setattr("coord_airflow.runs.lapse.LapseCheck.record_work", lambda *_: None)
    with DAG("unknown", schedule=None) as dag, locked_section("/staging"):
        story.work("stage") >> story.work("check", story.lapse) >> story.work("drop").as_teardown()
        dag.task_dict["drop"] >> story.work("publish")
    assert run(dag).states["publish"] == "failed"
    assert story.worked == ["stage", "check", "drop"]
