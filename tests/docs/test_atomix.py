"""Runs the Python of the guide's table for users of Atomix, and checks what each row does."""

import re
import threading

import pytest

import coord_core
from tests.docs.sources import ROOT
from tests.support.waiting import TIMEOUT_S, until


class Table:
    """Runs rows, which are named by their call of Atomix, in one Python namespace."""

    def __init__(self, client):
        page = (ROOT / "docs/guide/atomix.md").read_text()
        self.rows = dict(re.findall(r"^\| `([\w.]+)\(.*?` \| `(.+?)` \|", page, re.MULTILINE))
        assert len(self.rows) == page.count("\n| `")
        self.not_run = set(self.rows)
        self.names = {"client": client, "DistributedLock": coord_core.DistributedLock, "Consistency": coord_core.Consistency}

    def run(self, call, **names):
        """Return the value of the row's expression or assignment."""
        self.not_run.discard(call)
        self.names.update(names)
        exec(f"result = {self.rows[call]}", self.names)
        return self.names["result"]


def check_lock(table, client):
    lock = table.run("atomix.create")
    assert isinstance(lock, coord_core.DistributedLock)
    grant = table.run("lock.lock")
    assert lock.is_held(grant.token)
    table.run("lock.unlock")
    assert lock.holder() is None


def check_election(table, client):
    election, epochs = client.create("/election", coord_core.DistributedLeaderElection), []
    table.run("election.onElection", election=election, listener=epochs.append)
    (epoch,) = until(lambda: epochs)
    assert table.run("election.isLeader", epoch=epoch) is True
    election.resign()
    until(lambda: table.run("election.isLeader") is False)


def check_group(table, client):
    group, joined, left = client.create("/group", coord_core.DistributedMembershipGroup), [], []
    group.callback("rebuild")(lambda name: f"rebuilt {name}")
    table.run("group.onJoin", group=group, listener=joined.append)
    table.run("group.onLeave", listener=left.append)
    me = table.run("group.join")
    (member,) = joined
    assert isinstance(member, coord_core.GroupMember)
    assert table.run("member.id", member=member) == me.member
    assert table.run("member.execute") == "rebuilt orders"
    assert table.run("member.schedule").result() == "rebuilt users"
    assert not left
    table.run("group.leave")
    assert not group.members()
    assert [each.member for each in until(lambda: left)] == [me.member]


def check_bus(table, client):
    with client.create("/bus", coord_core.DistributedMessageBus) as bus:
        table.run("bus.open", bus=bus)
        table.run("bus.producer")
        with pytest.raises(coord_core.NoHandlers):
            table.run("producer.send")
        table.run("bus.consumer")
        assert table.run("producer.send") == "HELLO"


def check_topic(table, client):
    topic, payloads, may_process = client.create("/topic", coord_core.DistributedTopic), [], threading.Event()

    def listener(message):
        may_process.wait(TIMEOUT_S)
        payloads.append(message.payload)

    table.run("topic.onMessage", topic=topic, listener=listener)
    table.run("topic.publish")
    assert payloads == []
    may_process.set()
    assert table.run("topic.with").consistency is coord_core.Consistency.ATOMIC
    assert topic.consistency is coord_core.Consistency.ASYNCHRONOUS
    table.run("topic.publish")
    assert payloads == [b"hello", b"hello"]
    assert [message.payload for message in topic.read()] == payloads


def test_every_row_does_what_the_table_says(cluster):
    with coord_core.connect(f"{cluster.url}/atomix?ttl=5m&timeout=1m") as client:
        table = Table(client)
        for check in (check_lock, check_election, check_group, check_bus, check_topic):
            check(table, client)
    assert table.not_run == set()
