"""`TopicSensor`: it waits without a slot, misses no message, and finds the message of its group again."""

import asyncio
import time
from datetime import UTC, datetime, timedelta

import msgspec
import pytest
from airflow.sdk import DAG, task_group
from airflow.sdk.exceptions import AirflowRescheduleException, AirflowTaskTimeout, TaskDeferred
from coord_airflow.operators.topic import TopicPublishOperator
from coord_airflow.sensors.topic import TopicSensor
from coord_airflow.sensors.topic_group import ENTRIES_MAX, Record, Taken

import coord_core
from coord_core import DistributedTopic, DistributedValue, NotFound, OutcomeUnknown, Unavailable
from tests.coord_airflow.topic_tasks import clear_once, cleared, first_try, retried

MODES = pytest.mark.parametrize(
    "how", [{}, {"mode": "poke"}, {"mode": "reschedule"}, {"deferrable": True}], ids=["default", "poke", "reschedule", "deferrable"]
)


@pytest.fixture
def topic(client):
    return client.topic("/loaded")


def publish(topic, keys: str) -> None:
    topic.publish_all([coord_core.OutgoingMessage(b"", key=key) for key in keys])


def sensor(**arguments) -> TopicSensor:
    return TopicSensor(task_id="wait", topic="/loaded", **arguments)


def find(context, **arguments) -> int | None:
    """Check once with a new sensor, as Airflow does after a reschedule."""
    return sensor(**arguments).poke(context).xcom_value


def take(task_id: str, **arguments) -> int | None:
    return find(first_try(task_id), group="etl", **arguments)


# --- waiting ----------------------------------------------------------------------------------------------------------------------


def test_waiting_sensor_leaves_the_only_slot_to_its_producer(client, run):
    waited = []

    def wait_for_sensor(_):
        if not waited:
            raise AirflowRescheduleException(datetime.now(UTC))

    with DAG("one_slot", schedule=None) as dag:
        sensor(timeout=50, pre_execute=waited.append)
        TopicPublishOperator(task_id="tell", topic="/loaded", value="", pre_execute=wait_for_sensor)
    assert run(dag).states == {"wait": "success", "tell": "success"}


def test_default_sensor_is_rescheduled_for_its_poke_interval(client):
    before = datetime.now(UTC)
    with pytest.raises(AirflowRescheduleException) as rescheduled:
        sensor(poke_interval=3600, timeout=7200).execute(first_try())
    assert rescheduled.value.reschedule_date >= before + timedelta(hours=1)


@pytest.mark.parametrize(("how", "delay_s"), [({}, 15), ({"mode": "reschedule"}, 1)])
def test_default_sensor_does_not_come_back_so_soon_that_airflow_can_fail_it(how, delay_s):
    waiting = sensor(poke_interval=1, **how)
    waiting.pre_execute(first_try())
    assert waiting.poke_interval == delay_s


@pytest.mark.parametrize("is_mapped", [False, True])
@pytest.mark.parametrize("given", [{"mode": "poke"}, {"deferrable": True}], ids=["poke", "deferrable"])
def test_default_args_choose_how_to_wait(given, is_mapped):
    with DAG("chosen", schedule=None, default_args=given):
        task = TopicSensor.partial(task_id="wait").expand(topic=["/a"]).unmap({"topic": "/a"}) if is_mapped else sensor()
    assert {name: getattr(task, name) for name in given} == given


@pytest.mark.parametrize(
    ("how", "ti"), [({"mode": "poke"}, {}), ({}, {"run_id": "__airflow_temporary_run_1__"})], ids=["poke", "tasks test"]
)
def test_sensor_stays_in_its_worker_if_asked_to_or_if_nothing_would_start_it_again(topic, monkeypatch, how, ti):
    monkeypatch.setattr(TopicSensor, "_get_next_poke_interval", lambda *_: publish(topic, "a") or 0)
    assert sensor(**how).execute(first_try(**ti)) == 0


def test_execution_timeout_limits_the_whole_wait_of_a_default_sensor(client):
    context = first_try(get_first_reschedule_date=lambda _: datetime.now(UTC) - timedelta(hours=2))
    with pytest.raises(AirflowTaskTimeout):
        sensor(execution_timeout=timedelta(hours=1)).execute(context)
    with pytest.raises(AirflowRescheduleException):
        sensor(execution_timeout=timedelta(hours=1), mode="reschedule").execute(context)


# --- the search position ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("group", [None, "etl"])
def test_rescheduled_sensor_checks_each_message_once(topic, monkeypatch, group):
    checked, context = [], first_try()
    monkeypatch.setattr("coord_airflow.triggers.topic.matches", lambda it, *_: checked.append(it.offset) or it.key == b"a")
    found = []
    for keys in ("bb", "b", "ab"):
        publish(topic, keys)
        found.append(find(context, group=group))
    assert (found, checked) == ([None, None, 3], [0, 1, 2, 3])


@pytest.mark.parametrize(
    ("before", "after"), [({"key": "c"}, {"key": "a"}), ({"contains": "c"}, {}), ({"start": 2}, {}), ({"group": "done"}, {})]
)
def test_sensor_with_other_rendered_arguments_searches_from_the_start(topic, before, after):
    publish(topic, "ab")
    topic.commit("done", 2)
    context = first_try()
    assert (find(context, **before), find(context, **after)) == (None, 0)


@pytest.mark.parametrize("group", [None, "etl"])
@pytest.mark.parametrize("keys", ["a", "abbb"])
def test_sensor_searches_a_recreated_topic_from_its_first_message(topic, group, keys):
    publish(topic, "bb")
    context = first_try()
    assert find(context, key="a", group=group) is None
    topic.delete()
    assert find(context, key="a", group=group) is None
    publish(topic, keys)
    assert find(context, key="a", group=group) == 0


async def test_deferred_sensor_searches_a_topic_that_was_recreated_after_its_event(topic):
    await asyncio.to_thread(publish, topic, "bb")
    context = first_try()
    with pytest.raises(TaskDeferred) as deferral:
        await asyncio.to_thread(sensor(key="a", deferrable=True).execute, context)
    await asyncio.to_thread(publish, topic, "a")
    event = await anext(aiter(deferral.value.trigger.run()))
    await asyncio.to_thread(topic.delete)
    await asyncio.to_thread(publish, topic, "abb")
    assert await asyncio.to_thread(sensor(key="a", deferrable=True).execute_complete, context, event.payload) == 0


def test_waiting_sensor_gets_the_messages_that_a_seek_repeats(topic):
    """Another sensor is faster, and moves the group to where it was."""
    publish(topic, "ab")
    assert [take("first"), take("second")] == [0, 1]
    context = first_try()
    assert find(context, group="etl", key="a") is None
    topic.seek("etl", 0)
    assert take("third", key="b") == 1
    assert find(context, group="etl", key="a") == 0


# --- groups -----------------------------------------------------------------------------------------------------------------------


def test_cleared_sensor_of_a_group_finds_its_message_again(topic, run):
    publish(topic, "ab")
    with DAG("cleared_sensor", schedule=None) as dag:
        sensor(group="etl") >> clear_once("wait")
    done = run(dag)
    assert (done.instances["wait"].try_number, done.result("wait"), topic.committed("etl")) == (2, 0, 1)


@MODES
def test_later_tries_find_the_same_message_and_other_sensors_do_not(topic, how):
    publish(topic, "abcde")
    first = first_try()
    others = [first_try("other"), first_try(run_id="next"), first_try(map_index=1)]
    contexts = [first, *others, retried(first), cleared(first)]
    assert [sensor(group="etl", **how).execute(each) for each in contexts] == [0, 1, 2, 3, 0, 0]
    assert topic.committed("etl") == 4


@pytest.mark.more
def test_each_iteration_of_a_loop_gets_its_own_message(topic, run):
    publish(topic, "abc")
    with DAG("looped_sensor", schedule=None) as dag:
        task_group(group_id="fetch")(lambda: sensor(group="etl")).loop(max_iterations=2)
    assert (run(dag).state, topic.committed("etl")) == ("success", 2)


def test_new_run_with_the_id_of_a_deleted_one_gets_its_own_message(topic):
    publish(topic, "a")
    assert find(first_try(), group="etl") == 0
    new = first_try()
    assert [find(new, group="etl"), find(retried(new), group="etl")] == [None, None]
    publish(topic, "a")
    assert find(cleared(new), group="etl") == 1


def test_cleared_sensor_whose_message_no_longer_matches_gets_another_one(topic):
    publish(topic, "ab")
    first = first_try()
    assert [find(first, group="etl", key="a"), find(cleared(first), group="etl", key="b")] == [0, 1]
    assert find(cleared(first), group="etl") == 1


def test_cleared_sensor_does_not_wait_for_another_consumer(topic, monkeypatch):
    monkeypatch.setattr("coord_airflow.sensors.topic_group._CLAIM_WAIT_S", 0)
    publish(topic, "ab")
    first = first_try()
    assert find(first, group="etl") == 0
    topic.claim("etl")
    assert [find(cleared(first), group="etl"), take("other")] == [0, None]


class Killed(BaseException):
    pass


@pytest.mark.parametrize("is_retry_first", [False, True])
@pytest.mark.parametrize("error", [Killed(), OutcomeUnknown("no answer")], ids=["killed", "unconfirmed"])
@pytest.mark.parametrize("step", [0, 1, 2])
def test_sensor_that_is_interrupted_after_any_write_keeps_its_message(topic, monkeypatch, step, error, is_retry_first):
    writes = []

    def interrupted(write):
        def call(*arguments, **keywords):
            writes.append(write(*arguments, **keywords))
            if len(writes) == step + 1:
                raise error
            return writes[-1]

        return call

    publish(topic, "abc")
    assert take("earlier", key="z") is None
    monkeypatch.setattr(DistributedTopic, "commit", interrupted(DistributedTopic.commit))
    monkeypatch.setattr(DistributedValue, "compare_and_set", interrupted(DistributedValue.compare_and_set))
    first = first_try()
    if isinstance(error, Killed):
        with pytest.raises(Killed):
            find(first, group="etl")
    else:
        assert find(first, group="etl") == 0
    if is_retry_first:
        assert (find(retried(first), group="etl"), topic.committed("etl")) == (0, 1)
    assert [take("other"), find(retried(first), group="etl"), topic.committed("etl")] == [1, 0, 2]


def test_sensor_continues_with_its_message_if_the_commit_fails(topic, monkeypatch):
    """Otherwise it could time out with a message that no other sensor gets."""

    def refuse(*_):
        raise Unavailable("no leader")

    publish(topic, "ab")
    with monkeypatch.context() as patch:
        patch.setattr(DistributedTopic, "commit", refuse)
        assert take("first") == 0
    assert take("second") == 1


@pytest.mark.parametrize("how", ["retention", "deleted", "recreated", "recreated and read"])
def test_cleared_sensor_fails_if_its_message_was_deleted(topic, how):
    topic.create(max_records=1)
    publish(topic, "a")
    first = first_try()
    assert find(first, group="etl") == 0
    if how != "retention":
        topic.delete()
    if how != "deleted":
        for key in "aaa":
            publish(topic, key)
    if how == "recreated and read":
        assert take("other") == 0
    with pytest.raises(NotFound, match="message 0 of /loaded, which has been deleted"):
        find(cleared(first), group="etl")


def test_sensors_of_a_group_with_different_keys_lose_no_message(topic):
    publish(topic, "abacb")
    keys = "cbbbaaa"
    assert [take(f"task{number}", key=key) for number, key in enumerate(keys)] == [3, 1, 4, None, 0, 2, None]
    assert (take("any"), topic.committed("etl")) == (None, 5)


def test_sensor_does_not_get_what_another_consumer_has_processed(topic):
    publish(topic, "abaa")
    assert take("b", key="b") == 1
    topic.commit("etl", 3)
    assert [take(name, key="a") for name in "xyz"] == [0, 3, None]


async def test_deferred_sensor_gets_a_message_that_another_sensor_has_passed(topic):
    context, waiting = first_try(), sensor(group="etl", key="a", deferrable=True, timeout=3600)
    with pytest.raises(TaskDeferred) as deferral:
        await asyncio.to_thread(waiting.execute, context)
    await asyncio.to_thread(publish, topic, "ab")
    assert await asyncio.to_thread(take, "other", key="b") == 1
    event = await asyncio.wait_for(anext(aiter(deferral.value.trigger.run())), 50)
    assert await asyncio.to_thread(waiting.execute_complete, context, event.payload) == 0


def test_deferred_sensor_waits_behind_a_message_that_another_sensor_has_taken(topic):
    """Otherwise its trigger would send the same event for ever."""
    publish(topic, "a")
    assert take("other") == 0
    event = {"deadline": time.time() + 3600, "offset": 0, "number": topic.info().number}
    with pytest.raises(TaskDeferred) as deferral:
        sensor(group="etl", deferrable=True).execute_complete(first_try(), event)
    assert deferral.value.trigger.start == 1


def test_group_remembers_only_its_latest_sensors_and_gaps(topic, monkeypatch, caplog):
    monkeypatch.setattr("coord_airflow.sensors.topic_group.ENTRIES_MAX", 2)
    publish(topic, "bababaa")
    assert [take(name, key="a") for name in "xyz"] == [1, 3, 5]
    assert "no sensor of the group etl will get the messages 0 to 0 of /loaded" in caplog.text
    assert [find(cleared(first_try(name)), group="etl", key="a") for name in "yx"] == [3, 6]
    assert take("b", key="b") == 2


def test_largest_record_of_a_group_fits_into_a_value(client):
    big = 2**62
    taken = {b"%8d" % number: Taken(big, b"1234") for number in range(ENTRIES_MAX)}
    record = Record(big, big, True, big, [(big, big)] * ENTRIES_MAX, taken)
    assert client.value("/record").set(msgspec.msgpack.encode(record))
