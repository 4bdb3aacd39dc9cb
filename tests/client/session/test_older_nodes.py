"""A client of a newer release than the node: it refuses a node that is too old, and sends the others only what they can read."""

from functools import partial

import msgspec
import pytest

from coord_core.client.session import leader_link
from coord_core.errors import UnsupportedVersion
from coord_core.machine import VERSION_MAX
from coord_core.protocol.base import Moment
from coord_core.protocol.counters import CounterGet, CounterSet
from coord_core.protocol.locks import LockRelease
from coord_core.protocol.messages import Welcome
from coord_core.protocol.unions import Call
from coord_core.protocol.upgrades.introduced import INTRODUCED
from coord_core.protocol.upgrades.versions import Table
from coord_core.types import AttachmentId, RequestNumber, SessionId
from tests.client.script import A, B, C, Script, kinds_of

WITHOUT_FIELD = {**INTRODUCED, 1: INTRODUCED[1].replace("CounterSet path value expected", "CounterSet path value")}
TABLES = {"next version": Table({**WITHOUT_FIELD, VERSION_MAX + 1: "CounterSet expected"}), "forgotten": Table(WITHOUT_FIELD)}


@pytest.mark.parametrize("table", TABLES.values(), ids=TABLES)
@pytest.mark.parametrize("is_own", [True, False], ids=["own call", "call for another session"])
def test_field_that_the_node_does_not_know_is_sent_only_if_it_is_used(monkeypatch, table, is_own):
    """The node refuses a request with such a field.  The console sends calls for other sessions: those of programs with HTTP."""
    monkeypatch.setattr(leader_link, "TABLE", table)
    script = Script()
    script.opened()
    call = partial(Call, SessionId(7), AttachmentId(9), RequestNumber(1), RequestNumber(0), ())
    for operation in (CounterSet("/c", 5), CounterSet("/d", 5, expected=4)):
        if is_own:
            script.session.call(operation, script.now_ms)
        else:
            script.session.command(call(operation), script.now_ms)
    assert [msgspec.msgpack.decode(each.command)[-1] for each in script.take()] == [[61, "/c", 5], [61, "/d", 5, 4]]


@pytest.mark.parametrize(("machine_version", "known_version"), [(0, 0), (3, 0), (1, 4), (5, 5)])
@pytest.mark.parametrize("seeds", [(A,), (B,), (A, B, C)])
def test_calls_fail_if_the_nodes_are_too_old(machine_version, known_version, seeds):
    script = Script(seeds=seeds)
    calls = script.acquire(), script.session.ask(CounterGet("/c"), script.now_ms)
    for _ in range(10):
        if not script.outcomes:
            script.dial()
            assert script.welcome(A, machine_version=machine_version, known_version=known_version) == []
    for call in calls:
        assert isinstance(script.outcomes[call], UnsupportedVersion)
        assert "is too old for this client: upgrade the nodes" in str(script.outcomes[call])


@pytest.mark.parametrize("known_version", [VERSION_MAX, 0], ids=["leader with old data", "standby at the owner's address"])
def test_low_machine_version_is_no_reason_to_refuse_a_node(known_version):
    script = Script()
    script.acquire()
    assert kinds_of(script.connect(machine_version=1, known_version=known_version)) == ["OpenSession"]


@pytest.mark.parametrize(("known_version", "sent"), [(6, [2, "/l", 5, 0]), (7, [2, "/l", 5, 0, [1, 2, 3], False])])
def test_optional_field_is_left_out_only_if_the_release_of_the_node_lacks_it(known_version, sent):
    """The machine version of a Welcome is outdated as soon as the leader raises it."""
    script = Script()
    script.opened()
    script.session._link.welcomed(Welcome(1, script.session.cluster_id, "n1", (), A, 6, known_version=known_version), script.now_ms)
    script.session.call(LockRelease("/l", 5, served=Moment(1, 2, 3)), script.now_ms)
    assert [msgspec.msgpack.decode(each.command)[-1] for each in script.take()] == [sent]
