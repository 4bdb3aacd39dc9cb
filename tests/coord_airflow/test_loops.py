"""Task loops: all iterations of a task have the same id and map index, but a later iteration is not a retry."""

# ruff: noqa: F811 -- fixtures are imported

from datetime import timedelta

import pytest
from airflow.sdk import DAG, task, task_group
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.operators.lock import AcquireLockOperator, ReleaseLockOperator
from coord_airflow.operators.topic import TopicPublishOperator
from coord_airflow.policy import leader_only
from coord_airflow.runs.slots import Slot
from coord_airflow.runs.states import states_of
from coord_airflow.sections import locked_section

from tests.coord_airflow.leader.deployments import campaign  # noqa: F401 -- a fixture


def payloads(client) -> list[str]:
    return [message.payload.decode() for message in client.topic("/pages").read(0, 100)]


def tries(result, task_id: str) -> list[tuple[str, int]]:
    """Return the state and the number of tries of each iteration."""
    return [(str(each.state), each.try_number) for each in result.all_instances if each.task_id == task_id]


def fail_first_try(context, *_):
    assert context["ti"].try_number > 1


class FailingAfterPublishing(TopicPublishOperator):
    def execute(self, context):
        offset = super().execute(context)
        fail_first_try(context)
        return offset


def test_each_iteration_publishes_once_although_it_is_retried(client, run):
    with DAG("pages", schedule=None, default_args={"retries": 1, "retry_delay": timedelta(milliseconds=1)}) as dag:

        @task_group
        def fetch():
            FailingAfterPublishing(task_id="announce", topic="/pages", value="{{ loop.index }}")

        fetch.loop(max_iterations=3)
    assert tries(run(dag), "fetch.announce") == [("success", 2)] * 3
    assert payloads(client) == ["1", "2", "3"]


@pytest.mark.more
def test_mapped_task_publishes_each_item_in_each_iteration(client, run):
    with DAG("mapped_pages", schedule=None) as dag:

        @task_group
        def fetch():
            TopicPublishOperator.partial(task_id="announce", topic="/pages").expand(value=["a", "b", "c"])

        fetch.loop(max_iterations=2)
    assert run(dag).state == "success"
    assert sorted(payloads(client)) == list("aabbcc")


@task
def work(path="/table", *, loop=None):
    with CoordHook().open() as client:
        assert client.lock(path).holder() is not None
        client.topic("/pages").publish(b"%d" % loop.index)


@pytest.mark.more
@pytest.mark.parametrize("path", ["/table", "/table/{{ loop.index }}"])
@pytest.mark.parametrize("overtaken_by", ["gate", "lock", "work"])
def test_next_iteration_can_overtake_unlock(client, run, path, overtaken_by):
    """Airflow starts the next iteration without waiting for a teardown."""
    started = set()

    def start_late(context):
        has_next_iteration = states_of(context["ti"], {"fetch.unlock"}) != {("fetch.unlock", -1): "running"}
        is_late = {"gate": has_next_iteration, "lock": 2 in started, "work": "2" in payloads(client)}[overtaken_by]
        if context["loop"].index == 1 and not is_late:
            Slot(context).leave()

    with DAG("overtaken", schedule=None) as dag:

        @task_group
        def fetch():
            lock = AcquireLockOperator(task_id="lock", lock=path, timeout=30, pre_execute=lambda it: started.add(it["loop"].index))
            unlock = ReleaseLockOperator(task_id="unlock", held=lock.output, pre_execute=start_late)
            lock >> work(path) >> unlock.as_teardown(setups=lock)

        fetch.loop(max_iterations=2)
    assert tries(run(dag), "fetch.unlock") == [("success", 1)] * 2
    assert payloads(client) == ["1", "2"]
    assert [client.lock(each).holder() for each in ("/table", "/table/1", "/table/2")] == [None] * 3


@pytest.mark.more
def test_late_unlock_does_not_keep_the_lock_for_a_section_that_has_not_started(client, run):
    """The next iteration may need the lock before that section."""
    started = set()

    def start_late(context):
        if 2 not in started:
            Slot(context).leave()

    with DAG("two_sections", schedule=None) as dag:

        @task_group
        def fetch():
            with locked_section("/table", timeout=30, pre_execute=lambda it: started.add(it["loop"].index)):
                first = work()
            lock = AcquireLockOperator(task_id="take", lock="/table")
            unlock = ReleaseLockOperator(task_id="release", held=lock.output, pre_execute=start_late)
            first >> lock >> work() >> unlock.as_teardown(setups=lock)

        fetch.loop(max_iterations=2)
    assert tries(run(dag), "fetch.release") == [("success", 1)] * 2
    assert payloads(client) == ["1", "1", "2", "2"]


@pytest.mark.more
@pytest.mark.parametrize(("leader", "expected"), [("tests", ["1", "2"]), ("other", [])])
def test_loop_in_a_section_works_only_in_the_leader(client, run, campaign, leader, expected):
    campaign(leader)
    with DAG("locked_loop", schedule=None) as dag, locked_section("/table"):
        task_group(group_id="fetch")(lambda: work()).loop(max_iterations=2)
    leader_only("/leader", on_not_leader="skip")(dag)
    assert run(dag).state == "success"
    assert payloads(client) == expected
    assert client.lock("/table").holder() is None


@pytest.mark.more
def test_later_iteration_waits_for_a_busy_lock_instead_of_skipping(client, run):
    """A skip would end the loop, and the run would succeed without the remaining iterations."""
    rival = client.lock("/table/2")
    assert rival.acquire(0)

    def release_once_it_has_waited(context):
        if context["loop"].index == 2 and context["task_reschedule_count"]:
            rival.release()

    with DAG("skipping_loop", schedule=None) as dag:

        @task_group
        def fetch():
            with locked_section("/table/{{ loop.index }}", on_busy="skip", pre_execute=release_once_it_has_waited):
                work("/table/{{ loop.index }}")

        fetch.loop(max_iterations=2)
    assert run(dag).state == "success"
    assert payloads(client) == ["1", "2"]


@pytest.mark.more
@pytest.mark.parametrize("is_mapped", [False, True])
def test_section_does_not_continue_under_the_lock_of_another_section_of_the_previous_iteration(client, run, is_mapped):
    """That section's late `unlock` would release the lock in the middle of this one."""
    tokens, started = [], set()

    def start_late(context):
        if (2, "/a") not in started:
            Slot(context).leave()

    @task
    def paths(*, loop=None):
        return ["/a", "/b"] if loop.index == 1 else ["/c", "/a"]

    def note_start(context):
        started.add((context["loop"].index, context["task"].lock))

    def note_token(_context, held):
        if held["lock"] == "/a":
            tokens.append(held["token"])

    @task_group
    def item(path):
        lock = AcquireLockOperator(task_id="lock", lock=path, pre_execute=note_start, post_execute=note_token)
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output, pre_execute=start_late)
        lock >> work(path) >> unlock.as_teardown(setups=lock)

    with DAG(f"moving_paths_{is_mapped}", schedule=None) as dag:

        @task_group
        def fetch():
            if is_mapped:
                item.expand(path=paths())
            else:
                item("{{ '/a' if loop.index == 1 else '/c' }}") >> item("{{ '/b' if loop.index == 1 else '/a' }}")

        fetch.loop(max_iterations=2)
    assert {str(each.state) for each in run(dag).all_instances} == {"success"}
    first, second = tokens
    assert first < second
