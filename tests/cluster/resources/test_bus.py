"""The message bus between real processes, some of which are killed: no reply is misrouted, and no message is silently lost."""

from collections import Counter
from pathlib import Path

import pytest

from coord_core import BusProducer, CoordError
from tests.cluster.participants import Participant
from tests.support.cluster.nodes import TIMEOUT_S, Nodes
from tests.support.waiting import until

pytestmark = pytest.mark.xdist_group("cluster")

ROOT = Path(__file__).parents[3]
#: The TTL of the processes that are killed.
TTL_S = 3


def start_consumer(nodes: Nodes) -> Participant:
    return Participant(nodes, "take", program="bus_peer", ttl_s=TTL_S)


@pytest.mark.search
@pytest.mark.parametrize(
    ("senders", "takers", "count", "kills"),
    [
        pytest.param(2, 2, 2_000, 1, id="some"),
        pytest.param(8, 4, 25_000, 12, id="200,000", marks=pytest.mark.timeout(1800)),
    ],
)
def test_every_bus_request_gets_its_own_reply_or_an_error(nodes: Nodes, senders: int, takers: int, count: int, kills: int) -> None:
    """Consumers are killed and others take their places; the Raft leader is killed meanwhile as well."""
    taking = [start_consumer(nodes) for _ in range(takers)]
    sending = [Participant(nodes, "send", str(count), program="bus_peer") for _ in range(senders)]
    nodes.kill(nodes.wait_leader())
    for _ in range(kills):
        taking.pop(0).kill()
        taking.append(start_consumer(nodes))
    outcomes: Counter[str] = Counter()
    for peer in sending:
        outcomes.update(peer.wait("sent", seconds=count / 20 + TIMEOUT_S)["outcomes"])
    assert outcomes["wrong"] == 0
    assert outcomes["right"] + outcomes["unknown"] == senders * count, outcomes
    assert outcomes["right"] > 0.9 * senders * count, outcomes

    with nodes.connect() as client:
        producer = client.bus("/bus").producer("echo")
        assert producer.send([1])[0] == 1
        for peer in taking:
            peer.kill()
        until(lambda: refusal(producer) == "NoHandlers", "the consumers being gone with their sessions")


def refusal(producer: BusProducer) -> str:
    try:
        producer.send([1])
    except CoordError as error:
        return error.code
    return ""
