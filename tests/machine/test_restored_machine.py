"""A restored machine behaves exactly like one that never restarted."""

from typing import get_args

import pytest

from coord_core.machine import Applied, Machine
from coord_core.protocol.commands import CloseSession
from coord_core.protocol.groups import GroupJoin
from coord_core.protocol.parking import ParkingClaim
from coord_core.protocol.remote_calls import WorkSubmit
from coord_core.protocol.streams import Joined
from coord_core.protocol.unions import Call, Command, Operation
from tests.machine import restore_check
from tests.machine.driver import OWNER, Log
from tests.machine.snapshotting import restored, written

#: A restore reads these paths in another order than they were created.
PATHS = ("/mail", "/reports", "/resize", "/billing", "/search")


def after_a_restore(log: Log, command: Command) -> tuple[Applied, Applied]:
    """Apply a command to a machine and to one restored from its snapshot; return both results."""
    other: Machine = restored(written(log.machine))
    applied = log.apply(command)
    return applied, other.apply(log.index, log.time_ms, command)


@pytest.mark.more
def test_repeatedly_restored_machine_matches_one_that_never_restarted() -> None:
    """Otherwise the cluster mistakes a healthy node for a damaged one, because its hash differs from the others'."""
    restores, accepted = restore_check.run(30_000, first_seed=1)
    assert restores >= 50, "too few restores for a verdict"
    assert [kind.__name__ for kind in get_args(Operation) if accepted[kind] < 5] == [], accepted
    assert [kind.__name__ for kind in get_args(Command) if kind is not Call and accepted[kind] < 5] == [], accepted


@pytest.mark.slow
def test_repeatedly_restored_machine_matches_in_a_long_run() -> None:
    restore_check.run(100_000, first_seed=100)


def test_calls_to_several_groups_end_in_submission_order_after_a_restore() -> None:
    """They end with their caller, and a restore reads the groups in another order."""
    log = Log()
    member, caller = log.open(), log.open()
    for path in PATHS:
        joined = member.call(GroupJoin(path, b"", OWNER, 0, callable=True)).result
        assert isinstance(joined, Joined)
        assert caller.call(WorkSubmit(path, joined.member, "f", b"")).result is None
    live, again = after_a_restore(log, CloseSession(caller.session))
    assert [request for _, request, _ in live.replies] == [1, 2, 3, 4, 5]
    assert again == live


def test_queues_of_an_ended_consumer_are_removed_in_the_same_order_after_a_restore() -> None:
    """Each lot notifies its subscribers that it is removed."""
    log = Log()
    watcher, consumer = log.open(), log.open()
    for path in PATHS:
        watcher.subscribe("parking", path)
        consumer.call(ParkingClaim(path, OWNER))
    live, again = after_a_restore(log, CloseSession(consumer.session))
    assert list(live.emitted) == [("parking", path) for path in PATHS]
    assert again == live
