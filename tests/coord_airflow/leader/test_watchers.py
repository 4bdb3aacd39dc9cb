"""An asset watcher with an `election` takes messages only while its deployment leads."""

# ruff: noqa: F811 -- fixtures are imported

import asyncio
import contextlib
import json
import logging
import random
from contextvars import ContextVar
from functools import partial

import pytest
from airflow.providers.common.messaging.triggers.msg_queue import MessageQueueTrigger
from airflow.providers.standard.operators.empty import EmptyOperator
from airflow.sdk import DAG, Asset, AssetAlias, AssetWatcher
from airflow.triggers.shared_stream import AdvanceItem, AdvanceOutcome
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.policy import leader_only
from coord_airflow.sensors.leader import LeaderSensor
from coord_airflow.triggers.leader import WatcherLeadership
from coord_airflow.triggers.watch import TopicEventTrigger

from coord_core import AsyncClient, InvalidRequest
from tests.coord_airflow.leader.deployments import campaign  # noqa: F401 -- a fixture
from tests.support.access_cluster import Cluster
from tests.support.waiting import until

ORDERS = {"topic": "/orders", "group": "etl"}
DEPLOYMENT = ContextVar("deployment")


class Watchers:
    """The watchers of the deployments "eu" and "us"."""

    def __init__(self):
        _, arguments = TopicEventTrigger(**ORDERS, election="/leader").serialize()
        self.producers = {name: TopicEventTrigger.create_shared_stream_producer(arguments) for name in ("eu", "us")}
        self.events = asyncio.Queue()
        self.tasks = [asyncio.create_task(self._watch(name)) for name in self.producers]

    async def _watch(self, name):
        DEPLOYMENT.set(name)
        async for messages, end in self.producers[name].open_stream():
            self.events.put_nowait((name, messages["start"], end))

    async def resolve(self, event, is_stored=True):
        name, _, end = event
        await self.producers[name].advance([AdvanceItem(end, AdvanceOutcome(acked=int(is_stored), failed=int(not is_stored)))])


@pytest.fixture
async def watchers(client, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "coord_airflow")
    monkeypatch.setattr("coord_airflow.triggers.leader.deployment_name", DEPLOYMENT.get)
    monkeypatch.setattr("coord_airflow.triggers.watch._RETRY_DELAY_S", 0.01)
    watchers = Watchers()
    yield watchers
    for task in watchers.tasks:
        task.cancel()
    await asyncio.wait(watchers.tasks)
    for producer in watchers.producers.values():
        await producer.aclose()


async def publish(client):
    await asyncio.to_thread(client.topic("/orders").publish, b"an order")


async def logged(caplog, text):
    await asyncio.to_thread(until, lambda: text in caplog.text, f"the log has {text!r}")


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.more) for seed in (1, 2))])
async def test_each_message_is_stored_once_by_the_deployment_that_led_when_it_was_taken(client, campaign, watchers, seed):
    """The leader changes while the watcher waits for a message, and while Airflow stores or refuses an event."""
    chance = random.Random(seed)
    names = ["eu", "us"]
    candidacies = [await asyncio.to_thread(campaign, name) for name in names]

    def maybe_transfer():
        if chance.random() < 0.4:
            candidacies.pop(0).resign()
            names.reverse()
            candidacies.append(campaign(names[-1]))

    for offset in range(8):
        await asyncio.to_thread(maybe_transfer)
        await publish(client)
        is_stored = False
        while not is_stored:
            event = await watchers.events.get()
            assert event == (names[0], offset, offset + 1)
            await asyncio.to_thread(maybe_transfer)
            is_stored = chance.random() < 0.7
            await watchers.resolve(event, is_stored)
        assert await asyncio.to_thread(client.topic("/orders").committed, "etl") == offset + 1


async def test_message_waits_while_no_deployment_leads(client, campaign, watchers, caplog):
    candidacy = await asyncio.to_thread(campaign, "eu")
    await logged(caplog, "takes messages: eu leads")
    caplog.clear()
    await asyncio.to_thread(candidacy.resign)
    await publish(client)
    await logged(caplog, "waits: no deployment leads")
    await asyncio.to_thread(until, lambda: client.topic("/orders").committed("etl") == 0, "eu has joined the group")
    await asyncio.to_thread(until, lambda: client.topic("/orders").info().groups[0].owner is None, "eu has left the group")
    await asyncio.to_thread(campaign, "us")
    assert await watchers.events.get() == ("us", 0, 1)


@pytest.mark.more
async def test_watcher_stops_before_the_lease_of_a_killed_agent_ends(client, campaign, watchers, caplog):
    """Its runs would wait in their sensors, and fail after the takeover."""
    agent = await CoordHook().aopen(ttl=12, label="eu")
    await agent.election("/leader").enter()
    session = (await agent.election("/leader").leader()).session
    await asyncio.to_thread(campaign, "us")
    await logged(caplog, "takes messages: eu leads")
    await agent.abandon()
    await asyncio.to_thread(until, lambda: (client.session_lease_left_ms(session) or 0) < 2000, "most of the lease is over")
    await publish(client)
    assert await watchers.events.get() == ("us", 0, 1)


@pytest.mark.more
async def test_watcher_notices_a_killed_agent_that_has_another_access_token(tmp_path, request, caplog):
    """A token with a namespace lists only its own sessions, so the watcher cannot read the agent's TTL."""
    caplog.set_level(logging.INFO, "coord_airflow")
    guarded = await asyncio.to_thread(Cluster, tmp_path)
    request.addfinalizer(guarded.stop)
    leadership = WatcherLeadership("/leader", "/orders")
    agent = AsyncClient(guarded.url("use", "/shop") + "&ttl=30s", label="tests")
    await agent.election("/leader").enter()
    async with AsyncClient(guarded.url("shop", "/shop")) as watcher:
        await leadership.wait(watcher)
        assert len((await watcher.list_sessions()).rows) == 1
        await agent.abandon()
        while await leadership.check(watcher):  # noqa: ASYNC110 -- the cluster sends no event while a lease runs out
            await asyncio.sleep(0.2)
    assert "its agent has not renewed its lease" in caplog.text


async def test_watcher_of_a_deployment_without_a_name_logs_what_to_set(client, monkeypatch, caplog):
    monkeypatch.setenv("AIRFLOW__COORD__DEPLOYMENT", "")
    await publish(client)
    producer = TopicEventTrigger.create_shared_stream_producer(ORDERS | {"election": "/leader"})
    event = asyncio.ensure_future(anext(producer.open_stream()))
    await logged(caplog, "set [coord] deployment")
    assert event.cancel()
    await producer.aclose()


def test_election_is_serialized_only_if_it_is_given():
    released = ORDERS | {"coord_conn_id": "coord_default"}
    assert TopicEventTrigger(**ORDERS).serialize()[1] == released
    assert MessageQueueTrigger(scheme="coord", **ORDERS, election="/leader").serialize()[1] == released | {"election": "/leader"}


@pytest.mark.parametrize("election", ["", "leader", "/leader/", True])
def test_invalid_election_is_refused_when_the_dag_is_parsed(election):
    with pytest.raises(InvalidRequest, match="election is"):
        TopicEventTrigger(**ORDERS, election=election)


def watching_dag(trigger, place="list"):
    orders = Asset("orders", watchers=[AssetWatcher(name="new_orders", trigger=trigger)])
    schedule = {"list": [orders], "condition": AssetAlias("a") | (Asset.ref(name="b") & orders), "outlet": "@daily"}[place]
    with DAG("watched", schedule=schedule) as dag:
        EmptyOperator(task_id="load", outlets=[orders] if place == "outlet" else None)
        EmptyOperator.partial(task_id="mapped", inlets=Asset("c"), outlets=Asset("d")).expand_kwargs([{}])
    return dag


@pytest.mark.parametrize("place", ["list", "condition", "outlet"])
@pytest.mark.parametrize("create", [TopicEventTrigger, partial(MessageQueueTrigger, scheme="coord")], ids=["own", "queue"])
@pytest.mark.parametrize(("given", "election"), [({}, "/leader"), ({"election": "/other"}, "/other")])
def test_watcher_follows_the_election_of_the_policy(place, create, given, election):
    trigger = create(**ORDERS, **given)
    leader_only("/leader")(watching_dag(trigger, place))
    assert trigger.serialize() == TopicEventTrigger(**ORDERS, election=election).serialize()


def test_policy_leaves_the_watchers_of_other_systems_alone():
    trigger = MessageQueueTrigger(scheme="kafka")
    leader_only("/leader")(watching_dag(trigger))
    assert trigger.kwargs == {}


@pytest.mark.parametrize(
    ("options", "guarded", "election"),
    [
        ({}, ["load", "mapped"], "/leader"),
        ({}, ["load"], None),
        ({"scope": "dag_run"}, ["load", "mapped"], None),
        ({"unscheduled_timeout": None}, ["load", "mapped"], None),
    ],
    ids=["whole DAG", "a task works in the standby", "no deployment leads", "each deployment gets all events"],
)
def test_watcher_follows_the_sensor_with_which_its_dag_starts(options, guarded, election):
    trigger = TopicEventTrigger(**ORDERS)
    dag = watching_dag(trigger)
    LeaderSensor(task_id="leads", election="/leader", dag=dag, **options) >> [dag.get_task(name) for name in guarded]
    dag.resolve_template_files()
    assert trigger.election == election


def test_watcher_is_refused_if_only_a_task_can_render_its_election():
    with pytest.raises(InvalidRequest, match="new_orders would take messages in a standby"):
        leader_only("/{{ var.value.election }}")(watching_dag(TopicEventTrigger(**ORDERS)))


async def test_watcher_asks_for_the_member_and_the_connection_of_the_sensor(client, node, monkeypatch):
    connection = {"conn_type": "coord", "host": node, "schema": f"{client.namespace.strip('/')}/elections"}
    monkeypatch.setenv("AIRFLOW_CONN_ELECTIONS", json.dumps(connection))
    trigger = TopicEventTrigger(**ORDERS)
    leader_only("/leader", member="west", coord_conn_id="elections")(watching_dag(trigger))
    await asyncio.to_thread(client.election("/elections/leader", label="west").enter)
    await publish(client)
    producer = TopicEventTrigger.create_shared_stream_producer(trigger.serialize()[1])
    async with contextlib.aclosing(producer), contextlib.aclosing(producer.open_stream()) as events:
        assert await anext(events) == ({"topic": "/orders", "start": 0, "end": 1}, 1)
