"""The five resources keep their state on three real nodes when the leader is killed."""

from collections.abc import Iterator

import pytest

from coord_core import Consistency
from tests.support.cluster.nodes import Nodes


@pytest.fixture
def nodes() -> Iterator[Nodes]:
    with Nodes(3, network="loopback") as nodes:
        nodes.start_all()
        yield nodes


@pytest.mark.smoke
def test_five_resources_keep_their_state_when_the_leader_is_killed(nodes: Nodes):
    with nodes.connect(ttl="5m") as ours, nodes.connect(ttl="5m") as theirs:
        lock, election, group = ours.lock("/lock"), ours.election("/election"), ours.group("/group")
        grant = lock.acquire()
        candidacy = election.enter()
        epoch = candidacy.wait_elected()
        group.callback("double")(lambda number: 2 * number)
        member = group.join()
        ours.bus("/bus").consumer("greet", lambda name: f"hello, {name}")
        received = []
        ours.topic("/topic").publish(b"before")
        ours.topic("/topic").on_message(lambda message: received.append(message.payload), "earliest")

        nodes.kill(nodes.wait_leader())

        assert theirs.lock("/lock").try_acquire() is None
        lock.release()
        assert theirs.lock("/lock").acquire().token > grant.token

        successor = theirs.election("/election").enter()
        assert theirs.election("/election").leader().epoch == epoch
        candidacy.resign()
        assert successor.wait_elected() > epoch

        assert theirs.group("/group").member(member).execute("double", 21) == 42
        assert theirs.bus("/bus").producer("greet").send("Anna") == "hello, Anna"

        published = theirs.topic("/topic").with_consistency(Consistency.ATOMIC).publish(b"after")
        assert not published.unacknowledged
        assert received == [b"before", b"after"]
