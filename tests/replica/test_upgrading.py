"""A rolling upgrade: a leader proposes only commands that every member can apply."""

from typing import Any

import msgspec
import pytest

from coord_core.access import Rights, Role
from coord_core.machine import VERSION_MAX
from coord_core.machine.base import versions
from coord_core.protocol.base import Moment
from coord_core.protocol.commands import OpenSession, SetMachineVersion
from coord_core.protocol.counters import Counted, CounterAdd, CounterGet, CounterSet, CounterState
from coord_core.protocol.locks import LockAcquire, LockRelease
from coord_core.protocol.messages import Redirect, Submit
from coord_core.protocol.results import Done, Failed, SessionOpened
from coord_core.protocol.unions import Operation
from coord_core.protocol.upgrades import upgrade_errors
from coord_core.protocol.upgrades import versions as table
from coord_core.protocol.upgrades.introduced import INTRODUCED
from coord_core.replica import VersionRaised, proposals
from coord_core.replica.entry_format import timestamp_prefix
from coord_core.wire.codec import encode_command
from tests.replica.harness import OWNER, TICK_MS, Driver, call


@pytest.fixture
def later_release(monkeypatch: pytest.MonkeyPatch) -> None:
    """As if this were the release that brings `CounterAdd`, with version 2."""
    brought = table.Table({1: INTRODUCED[1].replace("\nCounterAdd path delta\n", "\n"), 2: "CounterAdd path delta"})
    monkeypatch.setattr(versions, "VERSION_MAX", 2)
    for module in (proposals, upgrade_errors):
        monkeypatch.setattr(module, "TABLE", brought)


@pytest.mark.usefixtures("later_release")
def test_an_operation_that_some_member_does_not_know_is_refused_and_not_proposed():
    """An older node would stop at that entry, and could not start again."""
    driver = Driver(3)
    leader = driver.elect()
    session = driver.open(leader)
    last = driver.replicas[leader].status().last_index
    driver.submit(leader, 1, 2, call(session, 1, CounterAdd("/c", 1)))
    driver.settle()
    refused = driver.result(1, 2)
    assert isinstance(refused, Failed)
    assert (refused.code, refused.details) == ("UnsupportedVersion", {"what": "CounterAdd", "version": 2, "nodes": "n1, n2, n3"})
    assert "nodes n1, n2, n3 do not know version 2" in refused.message
    assert driver.replicas[leader].status().last_index == last


@pytest.mark.usefixtures("later_release")
def test_unsupported_operation_does_not_affect_other_commands_of_the_same_batch():
    driver = Driver(3)
    leader = driver.elect()
    session = driver.open(leader)
    operations: tuple[Operation, ...] = (CounterSet("/c", 5), CounterAdd("/c", 1), CounterSet("/c", 7))
    for request, operation in enumerate(operations, start=1):
        driver.submit(leader, 1, request + 1, call(session, request, operation))
    driver.settle()
    assert [driver.result(1, 2), driver.result(1, 4)] == [Counted(5, 0), Counted(7, 5)]
    assert driver.result(1, 3).code == "UnsupportedVersion"


@pytest.mark.usefixtures("later_release")
def test_new_operation_works_once_the_state_machine_version_is_raised():
    driver = Driver(3)
    leader = driver.elect()
    session = driver.open(leader)
    driver.replicas[leader]._raft.propose([timestamp_prefix(0) + encode_command(SetMachineVersion(2))])
    driver.settle()
    driver.submit(leader, 1, 2, call(session, 1, CounterAdd("/c", 1)))
    driver.settle()
    assert driver.result(1, 2) == Counted(1, 0)


def test_leader_leaves_out_an_optional_field_that_some_member_does_not_know(monkeypatch: pytest.MonkeyPatch):
    driver = Driver(3)
    leader = driver.elect()
    session = driver.open(leader)
    driver.submit(leader, 1, 2, call(session, 1, LockAcquire("/l", 0, OWNER)))
    driver.settle()
    token = driver.result(1, 2).token
    raft_class, entries = type(driver.replicas[leader]._raft), []
    propose = raft_class.propose
    monkeypatch.setattr(raft_class, "propose", lambda raft, data: entries.extend(data) or propose(raft, data))
    driver.submit(leader, 1, 3, call(session, 2, LockRelease("/l", token, served=Moment(1, 2, 3))))
    driver.settle()
    assert driver.result(1, 3) == Done()
    assert msgspec.msgpack.decode(entries[0][len(timestamp_prefix(0)) :])[-1] == [2, "/l", token, 0]


def test_every_node_logs_the_entry_that_raised_the_state_machine_version():
    """Its log tells an operator whether the older release can still be started."""
    driver = Driver(3)
    leader = driver.elect()
    driver.replicas[leader]._raft.propose([timestamp_prefix(0) + encode_command(SetMachineVersion(2))])
    driver.settle()
    raised = VersionRaised(driver.replicas[leader].status().last_index, 2)
    facts_of = [(node, fact) for node, fact in driver.facts if isinstance(fact, VersionRaised)]
    assert sorted(facts_of, key=str) == [(node, raised) for node in (1, 2, 3)]


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_new_cluster_works_at_the_newest_version_from_the_first_command_on(nodes: int):
    """Commands that arrive before there is a ready leader follow the version entry in the log."""
    driver, seq = Driver(nodes, version=VERSION_MAX), 0
    while not any(each.status().ready for each in driver.replicas.values()):
        driver.now_ms += TICK_MS
        for node, each in driver.replicas.items():
            each.tick()
            for _ in range(4):
                command: Any = encode_command(OpenSession(1_000, OWNER))
                each.request(1, Submit(seq := seq + 1, command), Rights("alice", Role.USE))
                driver.turn(node)
    driver.settle()
    (raised,) = {fact for _, fact in driver.facts if isinstance(fact, VersionRaised)}
    opened = [result.session for number in range(1, seq + 1) if isinstance(result := driver.result(1, number), SessionOpened)]
    assert raised.version == VERSION_MAX
    assert min(opened) == raised.index + 1
    assert {each.machine.token_name_of(session) for each in driver.replicas.values() for session in opened} == {"alice"}


def test_only_the_leader_refuses_an_unknown_operation():
    """A follower redirects the client, because the leader may have a newer release."""
    driver = Driver(3)
    leader = driver.elect()
    follower = leader % 3 + 1
    unknown = msgspec.msgpack.encode([7, 5, 5, 1, 0, [], [9_999, "/c"]])
    for seq, node in enumerate((leader, follower), start=1):
        driver.replicas[node].request(1, Submit(seq, unknown))  # type: ignore[arg-type]
    driver.settle()
    refused = driver.result(1, 1)
    assert (refused.code, refused.details) == ("UnsupportedVersion", {"nodes": "n1, n2, n3"})
    assert driver.result(1, 2) == Redirect(2, f"127.0.0.1:{7400 + leader}")


def test_unknown_field_is_ignored_by_every_node():
    """A leader of the first release lets it into the log.  A node that stopped there could never start again."""
    driver = Driver(3)
    leader = driver.elect()
    session = driver.open(leader)
    entry = msgspec.msgpack.decode(encode_command(call(session, 1, CounterAdd("/c", 1))))
    entry[6].append("more")
    driver.replicas[leader]._raft.propose([timestamp_prefix(0) + msgspec.msgpack.encode(entry)])
    driver.settle()
    assert {each.machine.query(CounterGet("/c")) for each in driver.replicas.values()} == {CounterState(1)}
    assert len({each.machine.rolling_hash for each in driver.replicas.values()}) == 1
