"""Topics: a task publishes its message once, and a sensor continues with the message that it waits for."""

import asyncio
import re
import time
from typing import Any

import pytest
from airflow.sdk import DAG
from coord_airflow.operators.lock import AcquireLockOperator, ReleaseLockOperator
from coord_airflow.operators.topic import TopicPublishOperator
from coord_airflow.sensors.topic import TopicSensor
from coord_airflow.triggers.topic import TopicTrigger

import coord_core


def test_a_task_publishes_once_however_often_it_runs(client: coord_core.Client, run: Any):
    """The second run has the same key.  JSON keeps its text unescaped, so that `contains` finds it."""
    with DAG("publish", schedule=None) as dag:
        value = {"day": "{{ ds }}", "site": "Zürich"}
        TopicPublishOperator(task_id="tell", topic="/orders", value=value, idempotency_key="{{ dag.dag_id }}")
    assert run(dag).result("tell") == run(dag).result("tell") == 0
    (message,) = client.topic("/orders").read()
    assert re.fullmatch('{"day": "2[0-9-]+", "site": "Zürich"}', message.payload.decode())


@pytest.mark.more
def test_a_task_publishes_only_while_its_lock_is_held(client: coord_core.Client, run: Any):
    """`late` runs after the lock is released."""
    with DAG("fenced", schedule=None) as dag:
        lock = AcquireLockOperator(task_id="lock", lock="/l")
        unlock = ReleaseLockOperator(task_id="unlock", held=lock.output).as_teardown(setups=lock)
        tell = TopicPublishOperator(task_id="tell", topic="/orders", value="loaded", fence=lock.output)
        late = TopicPublishOperator(task_id="late", topic="/orders", value="too late", fence=lock.output)
        lock >> tell >> unlock >> late
    assert run(dag).states == {"lock": "success", "tell": "success", "unlock": "success", "late": "failed"}
    assert [message.payload for message in client.topic("/orders").read()] == [b"loaded"]


@pytest.mark.quick(1)
@pytest.mark.parametrize("deferrable", [False, True])
def test_a_sensor_finds_the_message_that_matches(client: coord_core.Client, run: Any, deferrable: bool):
    """`contains` is plain text: dates and run ids have characters with another meaning in regular expressions."""
    for value, key in [(b"until 0000:00", "a"), (b"until 00+00:00", "b"), (b"until 00+00:00", "a")]:
        client.topic("/orders").publish(value, key=key)
    with DAG("find", schedule=None) as dag:
        TopicSensor(task_id="wait", topic="/orders", key="a", contains="00+00:00", deferrable=deferrable)
    assert run(dag).result("wait") == 2


@pytest.mark.more
def test_deferred_sensor_times_out_without_a_message(client: coord_core.Client, run: Any):
    """The trigger checks its own deadline, because `dag.test()` has no timeout for triggers."""
    with DAG("vain", schedule=None) as dag:
        TopicSensor(task_id="wait", topic="/nothing", deferrable=True, timeout=0.3)
    assert run(dag).states == {"wait": "failed"}


@pytest.mark.more
def test_each_sensor_of_a_group_gets_its_own_message(client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch):
    """The first message is already there.  The second arrives while a trigger waits, and the worker commits it."""
    topic = client.topic("/orders")
    topic.publish(b"one")
    found = TopicTrigger._wait_for_message
    committed = []

    async def publish_and_find(self: TopicTrigger) -> coord_core.TopicMessage:
        client.topic("/orders").publish(b"two")
        message = await found(self)
        committed.append(topic.committed("etl"))
        return message

    monkeypatch.setattr(TopicTrigger, "_wait_for_message", publish_and_find)
    with DAG("group", schedule=None) as dag:
        first = TopicSensor(task_id="first", topic="/orders", group="etl", deferrable=True)
        first >> TopicSensor(task_id="second", topic="/orders", group="etl", deferrable=True)
    done = run(dag)
    assert (done.result("first"), done.result("second")) == (0, 1)
    assert committed == [1]
    assert topic.committed("etl") == 2


@pytest.mark.more
async def test_trigger_searches_a_recreated_topic_from_its_first_message(client: coord_core.Client):
    """Its start is an offset of the former topic, and a triggerer can be away for hours."""
    topic = client.topic("/orders")
    await asyncio.to_thread(topic.publish, b"", key="a")
    status = await asyncio.to_thread(topic.info)
    assert status is not None
    await asyncio.to_thread(topic.delete)
    for key in "ab":
        await asyncio.to_thread(topic.publish, b"", key=key)
    trigger = TopicTrigger(
        topic="/orders",
        start=1,
        number=status.number,
        group=None,
        key="a",
        contains=None,
        deadline=time.time() + 60,
        coord_conn_id="coord_default",
    )
    assert (await anext(aiter(trigger.run()))).payload["offset"] == 0


async def test_trigger_whose_start_is_beyond_the_end_searches_the_whole_topic(client: coord_core.Client):
    await asyncio.to_thread(client.topic("/orders").publish, b"")
    arguments = {"group": None, "key": None, "contains": None, "coord_conn_id": "coord_default"}
    trigger = TopicTrigger(topic="/orders", start=5, deadline=time.time() + 60, **arguments)
    assert (await anext(aiter(trigger.run()))).payload["offset"] == 0


async def test_trigger_waits_for_as_long_as_the_group_has_another_consumer(client: coord_core.Client):
    """No worker could continue earlier.  The worker checks whether the message is still free."""

    async def found(deadline_s: float) -> int:
        trigger = TopicTrigger(
            topic="/orders",
            start=0,
            group="etl",
            key="a",
            contains=None,
            deadline=time.time() + deadline_s,
            coord_conn_id="coord_default",
        )
        offset: int = (await anext(aiter(trigger.run()))).payload["offset"]
        return offset

    topic = client.topic("/orders")
    for key in "baba":
        await asyncio.to_thread(topic.publish, b"", key=key)
    await asyncio.to_thread(topic.claim, "etl")
    assert await found(0.5) == 0, "it ends with its deadline, where it began"
    await asyncio.to_thread(topic.commit, "etl", 2)
    await asyncio.to_thread(topic.release, "etl")
    assert await found(60) == 1
