"""Remote calls to group members: from the request to the result, and what happens when the caller or the member ends."""

import pytest

from coord_core.machine import Machine
from coord_core.machine.base.bounds import CALL_BYTES_PER_MEMBER_MAX
from coord_core.machine.groups import remote_calls
from coord_core.protocol.groups import GroupJoin
from coord_core.protocol.remote_calls import (
    WORK_DATA_BYTES_MAX,
    WorkAwait,
    WorkBegin,
    WorkCancel,
    WorkDone,
    WorkDue,
    WorkFinish,
    WorkScheduled,
    WorkSubmit,
)
from coord_core.protocol.results import Done, Failed
from coord_core.protocol.streams import Joined, Subscribe
from coord_core.protocol.unions import Result
from coord_core.types import MemberId, WorkId
from tests.machine.driver import OWNER, Log, Process, code


class Callee:
    """A process whose member takes calls."""

    def __init__(self, log: Log, process: Process | None = None) -> None:
        self.log = log
        self.process = process or log.open()
        joined = self.process.call(GroupJoin("/g", b"", OWNER, 0, False, True)).result
        assert isinstance(joined, Joined)
        self.member = joined.member
        self.process.subscribe("work", f"/g@{self.member}")
        self._since = log.index

    def notified_calls(self) -> list[WorkDue]:
        """Return the calls of which the member was notified so far."""
        found = self.log.read("work", f"/g@{self.member}", self._since)
        return [change for _, _, changes in found for change in changes if isinstance(change, WorkDue)]

    def begin(self, work: WorkId) -> Result | None:
        return self.process.call(WorkBegin("/g", self.member, work)).result

    def finish(self, work: WorkId, result: bytes = b"done", error: str = "") -> list[tuple[int, int, Result]]:
        return list(self.process.call(WorkFinish("/g", self.member, work, result, error)).replies)


def submit(process: Process, member: MemberId, *, delay_ms: int | None = None, retry: bool = False) -> Result | None:
    return process.call(WorkSubmit("/g", member, "rebuild", b"arguments", delay_ms, retry)).result


def scheduled(process: Process, member: MemberId, delay_ms: int = 1_000, *, retry: bool = False) -> WorkId:
    result = submit(process, member, delay_ms=delay_ms, retry=retry)
    assert isinstance(result, WorkScheduled)
    return result.work


def test_call_is_sent_only_to_its_member_and_the_result_to_its_caller() -> None:
    log = Log()
    caller, callee, other = log.open(), Callee(log), Callee(log)
    assert submit(caller, callee.member) is None
    (due,) = callee.notified_calls()
    assert (due.name, due.arguments) == ("rebuild", b"arguments")
    assert other.notified_calls() == []
    assert callee.begin(due.work) == Done()
    assert callee.finish(due.work) == [(caller.attachment, caller.last_request, WorkDone(due.work, b"done", "", ""))]
    assert callee.finish(due.work) == []


def test_call_is_started_only_once() -> None:
    """A member that is notified twice, after a lost connection, must not run the function twice."""
    log = Log()
    caller, callee = log.open(), Callee(log)
    submit(caller, callee.member)
    (due,) = callee.notified_calls()
    callee.begin(due.work)
    assert code(callee.begin(due.work)) == "NotFound"


def test_only_the_called_member_can_start_and_finish_a_call() -> None:
    log = Log()
    caller, callee, other = log.open(), Callee(log), Callee(log)
    submit(caller, callee.member)
    (due,) = callee.notified_calls()
    assert code(other.begin(due.work)) == "NotFound"
    assert other.finish(due.work) == []
    assert code(caller.call(WorkBegin("/g", callee.member, due.work)).result) == "NotHolder"


def test_call_fails_as_not_run_if_the_member_leaves_before_starting_it() -> None:
    log = Log()
    caller, callee, _ = log.open(), Callee(log), Callee(log)
    submit(caller, callee.member)
    ((_, _, answer),) = callee.process.expire().replies
    assert isinstance(answer, Failed)
    assert answer.code == "NotFound"


def test_call_has_an_unknown_outcome_if_the_member_ends_after_starting_it() -> None:
    log = Log()
    caller, callee = log.open(), Callee(log)
    submit(caller, callee.member)
    callee.begin(callee.notified_calls()[0].work)
    ((attachment, request, answer),) = callee.process.expire().replies
    assert (attachment, request) == (caller.attachment, caller.last_request)
    assert isinstance(answer, Failed)
    assert answer.code == "OutcomeUnknown"


@pytest.mark.parametrize("begun", [False, True])
def test_retryable_call_moves_to_the_next_member(begun: bool) -> None:
    log = Log()
    caller, first, second = log.open(), Callee(log), Callee(log)
    submit(caller, first.member, retry=True)
    (due,) = first.notified_calls()
    if begun:
        first.begin(due.work)
    assert first.process.expire().replies == []
    assert [it.work for it in second.notified_calls()] == [due.work]
    assert second.begin(due.work) == Done()
    assert len(second.finish(due.work)) == 1


def test_retried_calls_move_only_to_members_with_capacity() -> None:
    """A member's calls must fit into one frame, including those that it inherits.  A call that fits nowhere is not run."""
    log = Log()
    first, second, third = Callee(log), Callee(log), Callee(log)
    caller = log.open()

    def fill(member: MemberId, most: int) -> int:
        large = WorkSubmit("/g", member, "rebuild", bytes(WORK_DATA_BYTES_MAX), 0, True)
        answers = [caller.call(large).result for _ in range(most)]
        return sum(isinstance(answer, WorkScheduled) for answer in answers)

    full = fill(first.member, 40)
    assert full < 40
    assert fill(second.member, full // 2) == full // 2
    first.process.expire()
    states = [log.machine._groups._due_calls(f"/g@{callee.member}") for callee in (second, third)]
    assert [len(state.due) for state in states if not isinstance(state, Failed)] == [full, full // 2]
    second.process.expire()
    state = log.machine._groups._due_calls(f"/g@{third.member}")
    assert not isinstance(state, Failed)
    assert len(state.due) == full, "and the others have failed"


def test_scheduled_call_is_sent_to_its_member_when_it_is_due() -> None:
    log = Log()
    caller, callee = log.open(), Callee(log)
    work = scheduled(caller, callee.member, 5_000)
    assert caller.call(WorkAwait("/g", work)).result is None
    log.wait(4_999)
    assert callee.notified_calls() == []
    log.wait(1)
    assert [due.work for due in callee.notified_calls()] == [work]
    callee.begin(work)
    assert callee.finish(work, b"", "ValueError") == [
        (caller.attachment, caller.last_request, WorkDone(work, b"", "ValueError", ""))
    ]


def test_result_of_a_scheduled_call_is_kept_until_its_caller_fetches_it() -> None:
    """It can be fetched once.  Then the group keeps nothing of the call."""
    log = Log()
    caller, callee = log.open(), Callee(log)
    before = log.machine._groups.state()
    work = scheduled(caller, callee.member, 0)
    callee.begin(work)
    callee.finish(work, b"42")
    assert caller.call(WorkAwait("/g", work)).result == WorkDone(work, b"42", "", "")
    again = caller.call(WorkAwait("/g", work)).result
    assert isinstance(again, Failed)
    assert (again.code, again.details) == ("NotFound", {"path": "/g", "work": work})
    assert code(log.open().call(WorkAwait("/g", work)).result) == "NotFound"
    assert log.machine._groups.state() == before


def test_unfetched_result_is_removed_with_the_group() -> None:
    """The caller may end long after the last member."""
    log = Log()
    caller, callee = log.open(), Callee(log)
    work = scheduled(caller, callee.member, 0)
    callee.begin(work)
    callee.finish(work)
    callee.process.expire()
    assert code(caller.call(WorkAwait("/g", work)).result) == "NotFound"
    caller.expire()


def test_scheduled_call_outlives_its_caller_but_a_direct_call_does_not() -> None:
    log = Log()
    caller, callee = log.open(), Callee(log)
    before = log.machine._groups.state()
    submit(caller, callee.member)
    (called,) = callee.notified_calls()
    work = scheduled(caller, callee.member)
    caller.expire()
    assert code(callee.begin(called.work)) == "NotFound"
    log.wait(1_000)
    assert callee.begin(work) == Done()
    callee.finish(work)
    assert log.machine._groups.state() == before


def test_cancelled_call_cannot_be_started() -> None:
    log = Log()
    caller, callee = log.open(), Callee(log)
    work = scheduled(caller, callee.member)
    assert caller.call(WorkCancel("/g", work)).result == Done()
    log.wait(2_000)
    assert callee.notified_calls() == []
    begun = scheduled(caller, callee.member, 0)
    callee.begin(begun)
    assert code(caller.call(WorkCancel("/g", begun)).result) == "NotFound"


def test_abandoning_a_call_prevents_its_start_or_drops_its_result() -> None:
    log = Log()
    caller, callee = log.open(), Callee(log)
    submit(caller, callee.member)
    caller.cancel(caller.last_request)
    (due,) = callee.notified_calls()
    assert code(callee.begin(due.work)) == "NotFound"
    submit(caller, callee.member)
    due = callee.notified_calls()[-1]
    callee.begin(due.work)
    caller.cancel(caller.last_request)
    assert callee.finish(due.work) == []


def test_caller_can_wait_again_for_a_scheduled_call_after_cancelling_the_wait() -> None:
    log = Log()
    caller, callee = log.open(), Callee(log)
    work = scheduled(caller, callee.member, 0)
    caller.call(WorkAwait("/g", work))
    caller.cancel(caller.last_request)
    callee.begin(work)
    assert callee.finish(work, b"42") == []
    assert caller.call(WorkAwait("/g", work)).result == WorkDone(work, b"42", "", "")


def test_call_to_an_unknown_or_non_callable_member_is_refused() -> None:
    log = Log()
    caller = log.open()
    assert code(submit(caller, MemberId(7))) == "NotFound"
    silent = log.open().join("/g")
    assert code(submit(caller, silent.member)) == "InvalidRequest"


def test_member_that_fell_behind_gets_its_unstarted_calls_again() -> None:
    """The state of its stream is the list of calls that are due and not started."""
    log = Log()
    caller, callee = log.open(), Callee(log)
    submit(caller, callee.member)
    submit(caller, callee.member)
    scheduled(caller, callee.member)
    first, second = callee.notified_calls()
    callee.begin(first.work)
    state = log.machine._groups._due_calls(f"/g@{callee.member}")
    assert not isinstance(state, Failed)
    assert state.due == (second,)


@pytest.mark.parametrize("path", ["", "@", "g@7", "/g", "/g@", "/g@x", "/g@\u0663", f"/{'g' * 600}@7", f"/g@{'7' * 40}"])
def test_subscription_to_calls_with_an_invalid_member_number_is_refused(path: str) -> None:
    """Its name would be kept for as long as somebody is subscribed, however long it is."""
    assert code(Log().open().call(Subscribe("work", path)).result) in ("InvalidRequest", "LimitExceeded")


def test_calls_are_bounded_in_size_and_number(monkeypatch: pytest.MonkeyPatch) -> None:
    """The bytes of one member's calls, the number of one group's calls, and the sizes of arguments and results."""
    monkeypatch.setattr(remote_calls, "CALLS_PER_GROUP_MAX", 40)
    log = Log()
    caller, callee, other = log.open(), Callee(log), Callee(log)
    large = WorkSubmit("/g", callee.member, "rebuild", bytes(WORK_DATA_BYTES_MAX), 1_000)
    refused = [caller.call(large).result for _ in range(CALL_BYTES_PER_MEMBER_MAX // WORK_DATA_BYTES_MAX)]
    assert code(refused[-1]) == "LimitExceeded"
    assert code(caller.call(WorkSubmit("/g", other.member, "x", bytes(WORK_DATA_BYTES_MAX + 1), 0)).result) == "LimitExceeded"
    results = [scheduled(log.open(), other.member) for _ in range(40 - len(refused) + 1)]
    assert code(submit(log.open(), other.member, delay_ms=1)) == "LimitExceeded"
    fault = other.process.call(WorkFinish("/g", other.member, results[0], bytes(WORK_DATA_BYTES_MAX + 1))).result
    assert code(fault) == "LimitExceeded"


def test_cancelled_calls_leave_no_state() -> None:
    """A process that schedules and cancels calls for months must not use up the group's capacity."""
    log = Log()
    caller, callee = log.open(), Callee(log)
    before = log.machine._groups.state()
    work = scheduled(caller, callee.member)
    caller.call(WorkCancel("/g", work))
    assert log.machine._groups.state() == before
    assert code(caller.call(WorkAwait("/g", work)).result) == "NotFound"
    waited_for = scheduled(caller, callee.member)
    caller.call(WorkAwait("/g", waited_for))
    assert [code(answer) for _, _, answer in caller.call(WorkCancel("/g", waited_for)).replies] == ["NotFound"]
    assert log.machine._groups.state() == before


@pytest.mark.parametrize("version", [1, 2])
def test_unread_results_are_evicted_for_new_calls(version: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """A program may call `schedule` and never `result`.  The first version kept all results as long as the caller's session."""
    monkeypatch.setattr(remote_calls, "CALLS_PER_GROUP_MAX", 3)
    log = Log(version=version)
    caller, callee = log.open(), Callee(log)
    works = [scheduled(caller, callee.member, 0) for _ in range(3)]
    assert code(submit(caller, callee.member, delay_ms=0)) == "LimitExceeded"
    for work in reversed(works[1:]):
        callee.begin(work)
        callee.finish(work, b"42")
    if version == 1:
        assert code(submit(caller, callee.member, delay_ms=0)) == "LimitExceeded"
        return
    scheduled(caller, callee.member, 0)
    assert code(caller.call(WorkAwait("/g", works[1])).result) == "NotFound", "the result of the oldest call went first"
    assert caller.call(WorkAwait("/g", works[2])).result == WorkDone(works[2], b"42", "", "")


def test_refused_call_evicts_no_results(monkeypatch: pytest.MonkeyPatch) -> None:
    """It does not need their capacity, and its caller may retry again and again."""
    monkeypatch.setattr(remote_calls, "CALLS_PER_GROUP_MAX", 1)
    monkeypatch.setattr(remote_calls, "CALL_BYTES_PER_MEMBER_MAX", 1_000)
    log = Log()
    caller, callee = log.open(), Callee(log)
    work = scheduled(caller, callee.member, 0)
    callee.begin(work)
    callee.finish(work, b"42")
    assert code(caller.call(WorkSubmit("/g", callee.member, "rebuild", bytes(1_000), 0)).result) == "LimitExceeded"
    assert caller.call(WorkAwait("/g", work)).result == WorkDone(work, b"42", "", "")


def test_snapshot_contains_the_calls() -> None:
    log = Log()
    caller, callee = log.open(), Callee(log)
    submit(caller, callee.member)
    callee.begin(callee.notified_calls()[0].work)
    scheduled(caller, callee.member, 5_000)
    done = scheduled(caller, callee.member, 0)
    callee.begin(done)
    callee.finish(done, b"42")
    snapshot = log.machine.begin_snapshot(chunk_bytes=64)
    chunks = []
    while not snapshot.done:
        chunks += snapshot.step(1)
    restored = Machine.restore(chunks)
    assert restored.digest() == log.machine.digest()
