"""Every command that can be in the log gets a response: an exception in `apply` would stop all nodes at that entry for good."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coord_core.machine import Machine
from coord_core.protocol import lost_runs, pending
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import (
    CloseAttachment,
    CloseSession,
    ExpireSession,
    ExtendDetached,
    OpenAttachment,
    OpenSession,
    SetMachineVersion,
    Tick,
)
from coord_core.protocol.jobs import AcquireAll
from coord_core.protocol.locks import LockAcquire, LockInfo, LockRelease
from coord_core.protocol.operations import AcquireFor, Cancel, LimitWait, ReleaseFor
from coord_core.protocol.queries import SessionInfo
from coord_core.protocol.topics import Message, TopicAppend
from coord_core.protocol.unions import Call, Command
from coord_core.protocol.values import ValueDelete, ValueGet, ValueSet
from coord_core.types import LogIndex
from tests.machine.driver import OWNER, Log
from tests.machine.snapshotting import restored, written
from tests.simulator.invariants import check

# The values that the codec accepts: any 64-bit integer, any text, any bytes.
edges = [-(2**63), -1, 0, 1, 2, 3, 500, 2**53 - 1, 2**53, 2**64 - 1]
integers: Any = st.sampled_from(edges) | st.integers(-(2**63), 2**64 - 1) | st.integers(1, 6)
optional_integers: Any = st.none() | integers
texts: Any = st.sampled_from(["", "/", "/a", "a", "/" + "x" * 511, "/" + "x" * 512, "/é", "\x00", "/\x00"]) | st.text(max_size=5)
owners = st.builds(Owner, texts, integers, texts) | st.just(OWNER)
contents = st.binary(max_size=3)

acquires = st.builds(LockAcquire, texts, optional_integers, owners)
releases = st.builds(LockRelease, texts, integers)
operations = st.one_of(
    acquires,
    releases,
    st.builds(AcquireFor, acquires, texts, st.none() | st.tuples(texts, integers)),
    st.builds(ReleaseFor, releases, texts, integers),
    st.builds(Cancel, integers),
    st.builds(LimitWait, integers, integers),
    st.builds(ValueSet, texts, contents, optional_integers, optional_integers, texts),
    st.builds(ValueDelete, texts, optional_integers),
    st.builds(TopicAppend, texts, st.lists(st.builds(Message, contents, st.none() | contents), max_size=3).map(tuple)),
)
# Session 1 and its attachment 1 exist, and half of the calls use them.
ids: Any = st.just(1) | integers
answered = st.lists(st.tuples(integers, integers), max_size=3).map(tuple)
commands: st.SearchStrategy[Command] = st.one_of(
    st.builds(OpenSession, integers, owners),
    st.builds(CloseSession, integers),
    st.builds(ExpireSession, integers, integers),
    st.builds(OpenAttachment, ids, owners),
    st.builds(CloseAttachment, integers, integers),
    st.builds(ExtendDetached, ids, texts, integers, contents, integers, integers, integers, st.booleans()),
    st.just(Tick()),
    st.builds(SetMachineVersion, integers.filter(lambda version: version <= Machine.VERSION_MAX)),
    st.builds(Call, st.just(1), st.just(1), st.integers(1, 6), st.just(0), st.just(()), operations),
    st.builds(Call, ids, ids, integers, integers, answered, operations),
)


@pytest.mark.more
@given(st.lists(st.tuples(integers, commands), max_size=20))
def test_no_command_makes_the_machine_raise(entries: list[tuple[int, Command]]) -> None:
    """Nor does it break an invariant, or create a state without a digest.  A second machine applies each command identically."""
    one, other = Machine(), Machine()
    for machine in (one, other):
        machine.apply(LogIndex(1), 0, OpenSession(10_000, OWNER))
    for index, (stamp, command) in enumerate(entries, 2):
        time_ms = min(max(stamp, 0), 2**53)
        assert one.apply(LogIndex(index), time_ms, command) == other.apply(LogIndex(index), time_ms, command)
        check(one)
    assert one.digest() == other.digest()


def mostly(usual, other):
    """A request with many fields would hardly ever be valid if each of them could be anything."""
    return st.integers(0, 9).flatmap(lambda number: other if number == 9 else st.sampled_from(usual))


keys, outboxes, names = mostly(["/a", "/b"], texts), mostly(["/outbox"], texts), mostly(["x", "y"], texts)
places, small = mostly(["", "/a", "/b"], texts), mostly([0, 0, 1, 100], integers)
tickets = mostly(range(11, 20), integers)
calls = st.builds(pending.PendingCall, names, names, names, contents, places, places, places, names, small)
call_names = st.lists(st.builds(pending.CallName, keys, tickets), max_size=2).map(tuple)
some_names = st.lists(names, max_size=3).map(tuple)
pending_operations = st.one_of(
    st.builds(pending.PutCall, keys, outboxes, calls, mostly([("app",)], some_names), small, st.none() | names, small),
    st.builds(pending.PutCall, keys, outboxes, calls, st.just(("app",)), ticket=st.just(0) | tickets, is_retry=st.booleans()),
    st.builds(pending.KeepDuplicate, keys, tickets, outboxes, calls, small, st.booleans()),
    st.builds(pending.DeleteCall, keys, names),
    st.builds(pending.RevokeCalls, outboxes, some_names),
    st.builds(pending.TakeCalls, outboxes, names, st.booleans(), small),
    st.builds(pending.SettleCalls, outboxes, call_names, call_names),
    st.builds(pending.ResendCalls, outboxes, names, integers, small),
    st.builds(
        AcquireAll, st.just("/lot"), names, names, owners, st.just(()), queued=st.tuples(keys, tickets), in_order=st.booleans()
    ),
    st.builds(ValueSet, keys, contents, st.none() | small),
    st.builds(LockAcquire, keys, st.just(0), owners),
)


@pytest.mark.more
@given(st.lists(pending_operations, min_size=5, max_size=20), texts, texts)
def test_no_request_about_pending_calls_makes_the_machine_raise(operations, path, after):
    log = Log()
    process = log.open()
    for operation in operations:
        log.time_ms += 50
        assert process.call(operation).result is not None
    for kind in (pending.PendingList, pending.PendingScan, pending.OutboxInfo):
        log.machine.query(kind(path, after))
    log.machine.query(pending.PendingInfo(path))
    assert restored(written(log.machine)).digest() == log.machine.digest()


wills = st.builds(lost_runs.Will, outboxes, names, names, contents, contents)
some_tokens = st.lists(tickets, max_size=3).map(tuple)
run_operations = st.one_of(
    st.builds(AcquireAll, st.just("/lot"), names, names, owners, st.just(()), own_lock=keys, will=wills),
    st.builds(LockRelease, keys, tickets, succeeded=st.booleans()),
    st.builds(lost_runs.WithdrawRuns, outboxes, tickets),
    st.builds(lost_runs.KeepRuns, outboxes, tickets),
    st.builds(lost_runs.SettleRuns, outboxes, some_tokens, some_tokens),
    st.builds(lost_runs.DismissRuns, outboxes, st.none() | some_tokens),
)


@pytest.mark.more
@given(
    st.lists(st.lists(run_operations, max_size=5), min_size=2, max_size=4), outboxes, st.none() | st.tuples(texts, integers), small
)
def test_no_request_about_lost_runs_makes_the_machine_raise(sessions, path, after, runs_max):
    log = Log()
    for operations in sessions:
        process = log.open()
        for operation in operations:
            assert process.call(operation).result is not None
        process.expire()
        log.apply(lost_runs.EndDoubt(process.session))
    log.machine.query(lost_runs.DueRunList(path, after))
    for subject in ("", "x"):
        log.machine.query(lost_runs.LostRunList(path, after, subject, runs_max))
    assert restored(written(log.machine)).digest() == log.machine.digest()


@given(st.one_of(st.builds(LockInfo, texts, integers), st.builds(ValueGet, texts), st.builds(SessionInfo, ids)))
def test_no_query_makes_the_machine_raise(query: LockInfo | ValueGet | SessionInfo) -> None:
    """A reader must not stop the leader either."""
    machine = Machine()
    machine.apply(LogIndex(1), 0, OpenSession(10_000, OWNER))
    before = machine.digest()
    machine.query(query)
    assert machine.digest() == before
