"""Generates random requests for each type of operation: `OPERATIONS`.

Many operations refer to something that was granted before: a lock to release, a call to start.  `Everything` remembers these, and
each such type has a function here.  Other types get random fields.
"""

import re
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, get_args

import msgspec
from msgspec.structs import replace

from coord_core.protocol.barriers import BarrierWait
from coord_core.protocol.base import Fence, Owner
from coord_core.protocol.counters import CounterAdd, CounterSet
from coord_core.protocol.elections import ElectionEnter, ElectionResign, ElectionTransfer
from coord_core.protocol.groups import GroupJoin, GroupLeave, GroupRemove, GroupUpdate
from coord_core.protocol.jobs import (
    LOCK,
    PERMITS,
    RATE,
    AcquireAll,
    AllGranted,
    Blocked,
    Expire,
    HeldPermits,
    Need,
    Pause,
    Recheck,
    Retake,
    Wait,
)
from coord_core.protocol.limiters import RateAcquire
from coord_core.protocol.locks import LockAcquire, LockBreak, LockRelease
from coord_core.protocol.lost_runs import DismissRuns, KeepRuns, SettleRuns, Will, WithdrawRuns
from coord_core.protocol.operations import AcquireFor, Cancel, LimitWait, ReleaseFor
from coord_core.protocol.parking import (
    CallNext,
    Park,
    ParkingClaim,
    ParkingCommit,
    ParkingRelease,
    ParkingSettle,
    PieceName,
    Purge,
    Unpark,
)
from coord_core.protocol.pending import (
    OUTBOX,
    SEND_AND_REGISTER,
    CallName,
    CallPut,
    CallRefused,
    DeleteCall,
    KeepDuplicate,
    PendingCall,
    PutCall,
    ResendCalls,
    RevokeCalls,
    SettleCalls,
    TakeCalls,
)
from coord_core.protocol.read_write import ReadWriteAcquire, ReadWriteRelease
from coord_core.protocol.remote_calls import WorkAwait, WorkBegin, WorkCancel, WorkFinish, WorkSubmit
from coord_core.protocol.semaphores import SemaphoreAcquire, SemaphoreRelease, SemaphoreSetLimit
from coord_core.protocol.streams import Subscribe, Unsubscribe
from coord_core.protocol.topics import (
    Message,
    Retention,
    TopicAppend,
    TopicClaim,
    TopicCommit,
    TopicConfigure,
    TopicCreate,
    TopicDelete,
    TopicGroupDelete,
    TopicPublish,
    TopicRelease,
)
from coord_core.protocol.unions import Operation
from coord_core.protocol.values import ValueDelete, ValueSet
from coord_core.types import CandidateId, RequestNumber, TopicNumber, WorkId

if TYPE_CHECKING:
    from tests.machine.random_entries import Everything, Process

type GeneratedRequest = tuple[Process, Operation]

#: The values of `order` that waiters choose from.
ORDERS = (None, None, 1.0, 2.0, 3.0)


# --- locks and the like ----------------------------------------------------------------------------------------------------------


def _lock_acquire(it: Everything) -> GeneratedRequest:
    draw, wait_ms = it.random, it.timeout_ms()
    flags = draw.random() < 0.3, draw.random() < 0.3
    order = draw.choice(ORDERS)
    return it.anyone(), LockAcquire(it.path("lock"), wait_ms, it.owner(), draw.choice((0, 0, 5, 40)), *flags, order)


def _lock_release(it: Everything) -> GeneratedRequest:
    held = it.last(LockAcquire)
    return held.process, LockRelease(held.operation.path, held.answer.token, it.random.choice((0, 0, 10)))


def _lock_break(it: Everything) -> GeneratedRequest:
    held = it.last(LockAcquire)
    return it.anyone(), LockBreak(held.operation.path, held.answer.token, "it hangs", it.owner(), it.random.random() < 0.6)


def _semaphore_acquire(it: Everything) -> GeneratedRequest:
    draw, wait_ms = it.random, it.timeout_ms()
    terms = draw.randint(1, 2), draw.randint(2, 4), draw.random() < 0.3, draw.random() < 0.2, draw.choice(ORDERS)
    return it.anyone(), SemaphoreAcquire(it.path("semaphore"), wait_ms, it.owner(), *terms)


def _semaphore_release(it: Everything) -> GeneratedRequest:
    held = it.last(SemaphoreAcquire)
    return held.process, SemaphoreRelease(held.operation.path, held.answer.token)


def _semaphore_set_limit(it: Everything) -> GeneratedRequest:
    return it.anyone(), SemaphoreSetLimit(it.path("semaphore"), it.random.choice((None, None, 1, 3, 6)))


def _read_write_acquire(it: Everything) -> GeneratedRequest:
    return it.anyone(), ReadWriteAcquire(it.path("read-write"), it.timeout_ms(), it.owner(), it.random.random() < 0.4)


def _read_write_release(it: Everything) -> GeneratedRequest:
    held = it.last(ReadWriteAcquire)
    return held.process, ReadWriteRelease(held.operation.path, held.answer.token)


def _rate_acquire(it: Everything) -> GeneratedRequest:
    burst = it.random.choice((5, 5, 5, 8))
    return it.anyone(), RateAcquire(
        it.path("rate"), it.timeout_ms(), it.random.randint(1, 5), it.random.choice((1, 3)), it.random.choice((7, 10)), burst
    )


def _barrier_wait(it: Everything) -> GeneratedRequest:
    return it.anyone(), BarrierWait(it.path("barrier"), it.timeout_ms(), it.owner(), 3)


def _acquire_for(it: Everything) -> GeneratedRequest:
    draw = it.random
    acquire: Any = LockAcquire(it.path("lock"), 0, it.owner())
    if draw.random() < 0.5:
        acquire = SemaphoreAcquire(it.path("semaphore"), 0, it.owner(), 1, 3)
    written = it.last(ValueSet) if draw.random() < 0.5 else None
    queued = None if written is None else (written.operation.path, written.answer.version)
    return it.anyone(), AcquireFor(acquire, draw.choice(("", it.path("done"))), queued)


def _release_for(it: Everything) -> GeneratedRequest:
    held = it.last(AcquireFor)
    kind = LockRelease if isinstance(held.operation.acquire, LockAcquire) else SemaphoreRelease
    return held.process, ReleaseFor(kind(held.operation.path, held.answer.token), it.path("done"), it.random.choice((10, 100)))


def _cancel(it: Everything) -> GeneratedRequest:
    process = it.anyone()
    return process, Cancel(RequestNumber(max(1, process.last_request + it.random.choice((-9, -6, -3, -2, -1, 0, 1, 2, 3)))))


def _limit_wait(it: Everything) -> GeneratedRequest:
    if it.random.random() < 0.6:
        process, request = it.waiting()
        return process, LimitWait(request, it.random.choice((0, 10, 100, 1000)))
    earlier = it.last(it.random.choice((LockAcquire, SemaphoreAcquire, ReadWriteAcquire, ElectionEnter)))
    request = RequestNumber(max(1, earlier.process.last_request - it.random.randrange(3)))
    return earlier.process, LimitWait(request, it.random.choice((0, 10, 100, 1000)))


# --- values and counters ---------------------------------------------------------------------------------------------------------


def _value_set(it: Everything) -> GeneratedRequest:
    draw = it.random
    held = it.path("lock") if draw.random() < 0.2 else ""
    ttl_ms, expected = draw.choice((None, 10, 50)), draw.choice((None, None, None, 0))
    write = ValueSet(it.path("value"), draw.randbytes(2), ttl_ms, expected, held)
    if draw.random() < 0.25:
        granted = it.among(draw.choice((LockAcquire, SemaphoreAcquire, ReadWriteAcquire)), lambda granted: True)
        write = replace(write, until_taken=Fence(granted.operation.path, granted.answer.token))
    return it.anyone(), write


def _value_delete(it: Everything) -> GeneratedRequest:
    path = it.path("once", 20) if it.random.random() < 0.2 else it.path("value")
    return it.anyone(), ValueDelete(path, it.random.choice((None, None, 0)))


def _counter_add(it: Everything) -> GeneratedRequest:
    return it.anyone(), CounterAdd(it.path("counter"), it.random.choice((-1, 1, 1, 2**62)))


def _counter_set(it: Everything) -> GeneratedRequest:
    return it.anyone(), CounterSet(it.path("counter"), it.random.choice((0, 0, 5)), it.random.choice((None, 1)))


# --- streams, elections, groups --------------------------------------------------------------------------------------------------


def _subscribe(it: Everything) -> GeneratedRequest:
    kind = it.random.choice(("lock", "value", "counter", "election", "group", "topic", "parking", "parking", "work", OUTBOX))
    if kind == OUTBOX:
        return it.anyone(), Subscribe(kind, _outbox(it))
    if kind != "work":
        consumer = "-consumer" if kind in ("topic", "parking") and it.random.random() < 0.3 else ""
        return it.anyone(), Subscribe(kind + consumer, it.path(kind, 8 if kind == "parking" else 4))
    joined = it.last(GroupJoin, keeps=1)
    return joined.process, Subscribe(kind, f"{joined.operation.path}@{joined.answer.member}")


def _unsubscribe(it: Everything) -> GeneratedRequest:
    subscribed = it.last(Subscribe)
    return subscribed.process, Unsubscribe(subscribed.answer.subscription)


def _election_enter(it: Everything) -> GeneratedRequest:
    return it.anyone(), ElectionEnter(it.path("election"), it.owner(), it.random.random() < 0.5)


def _election_resign(it: Everything) -> GeneratedRequest:
    entered = it.last(ElectionEnter)
    return entered.process, ElectionResign(entered.operation.path, entered.answer.candidate)


def _election_transfer(it: Everything) -> GeneratedRequest:
    leader, other = it.among(ElectionEnter, lambda entered: entered.answer.epoch > 0), it.last(ElectionEnter, keeps=1)
    to: CandidateId = it.random.choice((CandidateId(0), CandidateId(0), other.answer.candidate))
    # A transfer that the leader requests itself means that the leader has stopped.  A transfer that another process requests waits
    # for the leader to stop.
    process = leader.process if to else it.anyone()
    options = it.random.random() < 0.3, it.random.random() < 0.5
    return process, ElectionTransfer(leader.operation.path, leader.answer.epoch, to, *options)


def _group_join(it: Everything) -> GeneratedRequest:
    draw = it.random
    announced = draw.choice((0, 1_000)), draw.random() < 0.5
    return it.anyone(), GroupJoin(it.path("group"), draw.randbytes(2), it.owner(), *announced, callable=draw.random() < 0.8)


def _group_leave(it: Everything) -> GeneratedRequest:
    joined = it.last(GroupJoin)
    return joined.process, GroupLeave(joined.operation.path, joined.answer.member)


def _group_remove(it: Everything) -> GeneratedRequest:
    joined = it.last(GroupJoin, keeps=1)
    return it.anyone(), GroupRemove(joined.operation.path, joined.answer.member)


def _group_update(it: Everything) -> GeneratedRequest:
    joined, draw = it.last(GroupJoin, keeps=1), it.random
    update = draw.randbytes(draw.randrange(4)), draw.choice((0, 1_000)), draw.random() < 0.5
    return joined.process, GroupUpdate(joined.operation.path, joined.answer.member, *update)


# --- calls of members ------------------------------------------------------------------------------------------------------------


def _work_submit(it: Everything) -> GeneratedRequest:
    member, draw = it.among(GroupJoin, lambda joined: joined.operation.callable), it.random
    work = "call", draw.randbytes(draw.choice((1, 40))), draw.choice((None, None, 0, 20, 200)), draw.random() < 0.4
    return it.anyone(), WorkSubmit(member.operation.path, member.answer.member, *work)


def _work_begin(it: Everything) -> GeneratedRequest:
    submitted = it.among(WorkSubmit, lambda submitted: True)
    path, number, is_other = submitted.operation.path, submitted.operation.member, it.random.random() < 0.2
    # If the call's member has left, the call may have moved to another member.
    member = it.among(GroupJoin, lambda joined: joined.operation.path == path and (is_other or joined.answer.member == number))
    return member.process, WorkBegin(path, member.answer.member, WorkId(submitted.index))


def _work_finish(it: Everything) -> GeneratedRequest:
    begun = it.last(WorkBegin)
    outcome = it.random.choice(((b"result",), (b"", "ValueError", "no")))
    return begun.process, WorkFinish(begun.operation.path, begun.operation.member, begun.operation.work, *outcome)


def _work_cancel(it: Everything) -> GeneratedRequest:
    submitted = it.last(WorkSubmit)
    return it.anyone(), WorkCancel(submitted.operation.path, WorkId(submitted.index))


def _work_await(it: Everything) -> GeneratedRequest:
    submitted = it.among(WorkSubmit, lambda submitted: submitted.answer is not None)
    return submitted.process, WorkAwait(submitted.operation.path, WorkId(submitted.index))


# --- topics ----------------------------------------------------------------------------------------------------------------------


def _random_retention(it: Everything) -> Retention:
    draw = it.random
    return Retention(draw.choice((500, 3_000)), draw.choice((None, 1, 10, 100)), draw.choice((None, 1_000, 1_500)))


def _consumer_group_name(it: Everything) -> str:
    return it.random.choice(("one", "two", "three"))


def _topic_number(it: Everything) -> TopicNumber:
    """Return the number of any topic that was ever created, at any path; or 0."""
    made = it.last(TopicCreate, keeps=1) if it.random.random() < 0.2 else None
    return TopicNumber(0) if made is None or made.answer is None else made.answer.topic


def _topic_create(it: Everything) -> GeneratedRequest:
    return it.anyone(), TopicCreate(it.path("topic"), _random_retention(it), it.random.random() < 0.3)


def _topic_configure(it: Everything) -> GeneratedRequest:
    only = it.random.choice((None, None, (), ("bytes",), ("records", "age_ms")))
    return it.anyone(), TopicConfigure(it.path("topic"), _random_retention(it), only)


def _topic_publish(it: Everything) -> GeneratedRequest:
    draw = it.random
    held = it.last(LockAcquire, keeps=1) if draw.random() < 0.2 else None
    fence = None if held is None else Fence(held.operation.path, held.answer.token)
    announced = draw.choice((0, 0, 1_000)), draw.random() < 0.5
    once = it.path("once", 20) if draw.random() < 0.2 else ""
    content = draw.randbytes(draw.choice((0, 5, 200))), draw.choice((None, b"k")), ()
    return it.anyone(), TopicPublish(it.path("topic"), *content, *announced, once, fence, draw.choice((None, 20, 300)))


def _topic_append(it: Everything) -> GeneratedRequest:
    messages = tuple(Message(b"x" * size) for size in range(it.random.choice((1, 3, 20))))
    return it.anyone(), TopicAppend(it.path("topic"), messages, it.random.random() < 0.05)


def _topic_delete(it: Everything) -> GeneratedRequest:
    return it.anyone(), TopicDelete(it.path("topic", 20))


def _topic_commit(it: Everything) -> GeneratedRequest:
    offset, seeks = it.random.choice((0, 0, 1, 5, 20)), it.random.random() < 0.3
    missed = it.random.choice((None, None, 0, 3))
    commit = TopicCommit(it.path("topic"), _consumer_group_name(it), offset, seeks, _topic_number(it), missed, _claim_token(it))
    return it.anyone(), commit


def _claim_token(it: Everything) -> int:
    return it.random.choice((0, 0, 0, 0, 2))


def _topic_claim(it: Everything) -> GeneratedRequest:
    return it.anyone(), TopicClaim(
        it.path("topic"), _consumer_group_name(it), it.owner(), it.random.random() < 0.3, _topic_number(it)
    )


def _topic_release(it: Everything) -> GeneratedRequest:
    claimed = it.last(TopicClaim)
    return claimed.process, TopicRelease(claimed.operation.path, claimed.operation.group, _topic_number(it), _claim_token(it))


def _topic_group_delete(it: Everything) -> GeneratedRequest:
    return it.anyone(), TopicGroupDelete(it.path("topic"), _consumer_group_name(it))


# --- parking ---------------------------------------------------------------------------------------------------------------------

#: Key, path of the awaited lock, and permits.
_KEYS = (
    ("one", "/lock/0", 1),
    ("two", "/lock/0", 1),
    ("three", "/semaphore/0", 1),
    ("four", "/semaphore/0", 2),
    ("five", "/lock/1", 1),
)


def _park(it: Everything) -> GeneratedRequest:
    draw = it.random
    key, gate, permits = draw.choice(_KEYS)
    piece = f"piece {draw.randrange(8)}", draw.randbytes(draw.choice((1, 100)))
    wait_ms, waiting_max, grace_ms = draw.choice((None, None, 10, 40)), draw.choice((3, 3, 10_000)), draw.choice((10, 100))
    terms = wait_ms, waiting_max, grace_ms, draw.random() < 0.3
    return it.anyone(), Park(it.path("parking", 3), key, piece[0], piece[1], gate, permits, *terms)


def _unpark(it: Everything) -> GeneratedRequest:
    parked = it.last(it.random.choice((Park, AcquireAll)))
    return it.anyone(), Unpark(parked.operation.path, parked.operation.key, parked.operation.id)


def _purge(it: Everything) -> GeneratedRequest:
    kind = it.random.choice((Park, AcquireAll))
    parked = [it.among(kind, lambda each: getattr(each.answer, "is_parked", kind is Park)) for _ in range(3)]
    names = tuple(PieceName(each.operation.key, each.operation.id, each.index) for each in parked)
    return it.anyone(), Purge(parked[0].operation.path, names)


def _parking_claim(it: Everything) -> GeneratedRequest:
    return it.anyone(), ParkingClaim(it.path("parking", 8), it.owner(), it.random.random() < 0.2)


def _parking_commit(it: Everything) -> GeneratedRequest:
    claimed = it.last(ParkingClaim, keeps=0.9)
    return claimed.process, ParkingCommit(claimed.operation.path, it.random.choice((0, 1, 2, 5, 10, 20, 40)))


def _parking_settle(it: Everything) -> GeneratedRequest:
    claimed = it.last(ParkingClaim, keeps=0.9)
    done, stalled = (tuple(it.random.sample(range(40), count)) for count in (4, 20))
    return claimed.process, ParkingSettle(claimed.operation.path, done, stalled)


def _parking_release(it: Everything) -> GeneratedRequest:
    claimed = it.last(ParkingClaim)
    return claimed.process, ParkingRelease(claimed.operation.path)


def _call_next(it: Everything) -> GeneratedRequest:
    return it.anyone(), CallNext(it.path("parking"), it.random.choice((it.random.choice(_KEYS)[0], *_JOB_KEYS)))


# --- jobs ------------------------------------------------------------------------------------------------------------------------

_JOB_KEYS = ("job a", "job b", "job c")


def _need(it: Everything) -> Need:
    draw = it.random
    pauses = draw.choice(((), (it.path("pause", 2),), (it.path("pause", 2), it.path("semaphore"))))
    lock = Need(LOCK, it.path("lock", 6), pauses=pauses)
    permits = Need(PERMITS, it.path("semaphore", 6), draw.randint(1, 2), draw.randint(2, 4), pauses=pauses)
    rate = Need(RATE, it.path("rate"), draw.randint(1, 3), draw.choice((3, 5)), 1, draw.choice((10, 100)), pauses)
    lock = replace(lock, ignores_group=draw.random() < 0.3)
    return draw.choice((lock, permits, permits, rate, rate))


def _acquire_all(it: Everything) -> GeneratedRequest:
    """Return a new job, a parked one that comes back, or the release of a need of one that was granted."""
    draw = it.random
    if draw.random() < 0.15:
        return _start_call(it)
    chance = draw.random()
    if chance < 0.25:
        granted = it.among(AcquireAll, lambda job: isinstance(job.answer, AllGranted) and bool(job.operation.held_paths))
        path = draw.choice(granted.operation.held_paths)
        release = SemaphoreRelease if "semaphore" in path else LockRelease
        return granted.process, release(path, granted.answer.token, succeeded=draw.random() < 0.5)
    times = draw.choice((None, None, 300)), draw.choice((2, 100)), draw.choice((10, 100, 2_000)), draw.choice((50, 1_000))
    wait = Wait(draw.randbytes(3), *times, draw.choice(("", "", "group")), draw.random() < 0.1, draw.choice(("", it.path("done"))))
    wait = replace(wait, label=draw.choice(("", "one", "two")))
    needs = tuple({need.path: need for need in (_need(it) for _ in range(draw.randint(1, 3)))}.values())
    if chance < 0.6:
        job = it.among(AcquireAll, lambda job: isinstance(job.answer, Blocked) and job.answer.is_parked).operation
        job = replace(job, turn=draw.choice((job.key, job.key, "")), wait=draw.choice((wait, job.wait, job.wait, None)))
        return it.anyone(), job if draw.random() < 0.8 else replace(job, key=draw.choice(_JOB_KEYS), needs=needs)
    flags = draw.choice(("", "", "", "one")), draw.random() < 0.1, draw.random() < 0.3, draw.choice(("", "fast", "slow"))
    copies = draw.choice(("", "", it.path("done"))), None, draw.choice(("", "", it.path("own"))), draw.random() < 0.2
    names = it.path("parking", 3), draw.choice(_JOB_KEYS), f"piece {draw.randrange(8)}"
    return it.anyone(), AcquireAll(
        *names, it.owner(), needs, *flags, *copies, wait, draw.choice((0, 1_000, 100_000)), will=_will(it)
    )


def _retake(it: Everything) -> GeneratedRequest:
    """Return a request for the permits of a job that was granted.  Its session may have ended, or be the caller's own."""

    def has_permits(job) -> bool:
        return isinstance(job.answer, AllGranted) and any(need.kind == PERMITS for need in job.operation.needs)

    granted = it.among(AcquireAll, has_permits)
    job, token = granted.operation, granted.answer.token
    permits = tuple(HeldPermits(need.path, need.amount, need.limit, token) for need in job.needs if need.kind == PERMITS)
    lost = it.random.choice(((granted.process.session,), (granted.process.session,), ()))
    return it.anyone(), Retake(job.owner, permits, lost, job.own_lock, job.checks_label, job.will)


def _recheck(it: Everything) -> GeneratedRequest:
    return it.anyone(), Recheck(it.path("parking"), it.random.choice(("", *_JOB_KEYS)))


def _expire(it: Everything) -> GeneratedRequest:
    return it.anyone(), Expire(it.path("parking", 3), it.random.choice((("one",), ("two", "one"), ("",))))


def _pause(it: Everything) -> GeneratedRequest:
    path = it.random.choice((it.path("pause", 2), it.path("semaphore")))
    return it.anyone(), Pause(path, it.random.choice((None, 0, 20, 200)), it.random.choice((0, 100)))


# --- lost runs -------------------------------------------------------------------------------------------------------------------


def _will(it: Everything) -> Will | None:
    draw = it.random
    will = Will(it.path("outbox", 2), f"run {draw.randrange(50)}", draw.choice(("", "a", "a", "b")), b"summary", draw.randbytes(3))
    return draw.choice((will, will, will, None))


def _some_runs(it: Everything) -> tuple[int, ...]:
    return tuple(it.random.choices(it.runs, k=min(3, len(it.runs))))


def _withdraw_runs(it: Everything) -> GeneratedRequest:
    return it.anyone(), WithdrawRuns(it.path("outbox", 2), it.random.choice((*it.doubted, it.random.choice(it.processes).session)))


def _keep_runs(it: Everything) -> GeneratedRequest:
    process = it.anyone()
    return process, KeepRuns(it.path("outbox", 2), process.attachment)


def _settle_runs(it: Everything) -> GeneratedRequest:
    return it.anyone(), SettleRuns("/outbox", _some_runs(it), _some_runs(it)[:1])


def _dismiss_runs(it: Everything) -> GeneratedRequest:
    return it.anyone(), DismissRuns(it.path("outbox", 2), None if it.random.random() < 0.2 else _some_runs(it))


# --- pending calls ---------------------------------------------------------------------------------------------------------------


def _outbox(it: Everything) -> str:
    return "/outbox/0" if it.random.random() < 0.95 else it.path("outbox", 2)


def _route(it: Everything) -> str:
    return it.random.choice(("fast", "fast", "fast", "slow"))


def _task_id(it: Everything) -> str:
    return f"task {it.random.randrange(12)}"


def _pending_call(it: Everything) -> PendingCall:
    draw = it.random
    return PendingCall(
        id=f"message {draw.randrange(8)}",
        task_id=_task_id(it),
        route=_route(it),
        message=draw.randbytes(draw.choice((0, 3, 3, 3, 300))),
        lock=draw.choice(("", it.path("lock", 6))),
        marker=draw.choice(("", it.path("done"), it.path("value"))),
        lot=it.path("parking", 3),
        label=draw.choice(("", "one", "two")),
        expires=draw.choice((0, 0, 0, 1, 2)),
        reports_end=draw.random() < 0.8,
    )


def _put_call(it: Everything) -> GeneratedRequest:
    """Return a new call, one that joins a window, or the registration of one that its publisher has sent."""
    draw = it.random
    chance = draw.random()
    if chance < 0.2:
        put = it.among(PutCall, lambda put: isinstance(put.answer, CallPut) and put.answer.outcome == SEND_AND_REGISTER)
        call = replace(put.operation.call, message=b"")
        return it.anyone(), replace(put.operation, call=call, ticket=put.answer.ticket, is_retry=draw.random() < 0.3)
    if chance < 0.35:
        put = it.among(PutCall, lambda put: isinstance(put.answer, CallRefused) and put.answer.window)
        call = replace(put.operation.call, task_id=put.answer.window)
        return it.anyone(), replace(put.operation, call=call, window=put.answer.window)
    path = it.path("value") if draw.random() < 0.1 else it.path("key", 6)
    projects = ("app",) if draw.random() < 0.9 else draw.choice((("other",), ("other", "app")))
    times = draw.choice((0, 0, 10, 200)), draw.choice((None, None, "")), draw.choice((0, 50))
    return it.anyone(), PutCall(path, _outbox(it), _pending_call(it), projects, *times)


def _keep_duplicate(it: Everything) -> GeneratedRequest:
    """Return a duplicate, or the write of a value that marks a task as queued."""
    draw = it.random
    if draw.random() < 0.4:
        return it.anyone(), ValueSet(it.path("value"), b"", draw.choice((None, 30, 300)))
    written = it.among(ValueSet, lambda written: True)
    terms = _outbox(it), _pending_call(it), draw.choice((0, 0, 20)), draw.random() < 0.7
    return it.anyone(), KeepDuplicate(written.operation.path, written.answer.version, *terms)


def _start_call(it: Everything) -> GeneratedRequest:
    put = it.among(PutCall, lambda put: isinstance(put.answer, CallPut))
    call = put.operation.call
    needs = (Need(LOCK, call.lock),) if call.lock else ()
    job = AcquireAll(call.lot, "job a", call.id, Owner("host-0", 1, call.task_id), needs)
    return it.anyone(), replace(job, queued=(put.operation.path, put.answer.ticket), in_order=it.random.random() < 0.9)


def _delete_call(it: Everything) -> GeneratedRequest:
    put = it.last(it.random.choice((PutCall, PutCall, KeepDuplicate))).operation
    return it.anyone(), DeleteCall(put.path, put.call.id)


def _revoke_calls(it: Everything) -> GeneratedRequest:
    return it.anyone(), RevokeCalls(_outbox(it), (_task_id(it), _task_id(it)))


def _take_calls(it: Everything) -> GeneratedRequest:
    return it.anyone(), TakeCalls(_outbox(it), _route(it), it.random.random() < 0.4, it.random.choice((1, 100)))


def _settle_calls(it: Everything) -> GeneratedRequest:
    taken = it.among(TakeCalls, lambda taken: bool(taken.answer.calls))
    names = tuple(CallName(call.path, call.ticket) for call in taken.answer.calls)
    return it.anyone(), SettleCalls(taken.operation.path, *(((), names) if taken.operation.ended else (names, ())))


def _resend_calls(it: Everything) -> GeneratedRequest:
    return it.anyone(), ResendCalls(_outbox(it), _route(it), it.random.choice((5_000, 2**40)), it.random.choice((1, 100)))


# --- all other operations ---------------------------------------------------------------------------------------------------------


def _random_operation(kind: type, it: Everything) -> GeneratedRequest:
    """Return an operation with random values that match the types of its fields."""
    fields = {field.name: _random_field_value(kind.__name__, field, it) for field in msgspec.structs.fields(kind)}
    return it.anyone(), kind(**fields)


def _random_field_value(kind: str, field: msgspec.structs.FieldInfo, it: Everything) -> Any:
    draw = it.random
    if field.name == "path":
        # Choose the path by the first word of the operation's name, so that `CounterAdd` and `CounterSet` use the same paths.
        return it.path(re.findall("[A-Z][a-z]+", kind)[0].lower())
    if field.default is not msgspec.NODEFAULT and draw.random() < 0.5:
        return field.default
    choices = {int: (0, 1, 2, 5), str: ("", "a", "b"), bytes: (b"", b"x"), bool: (False, True), Owner: (it.owner(),)}
    for type_, values in choices.items():
        if type_ in (field.type, *get_args(field.type)):
            return draw.choice(values)
    raise TypeError(f"{kind}.{field.name} has a type for which {__name__} needs a function")


#: The generator function for each type of operation.
OPERATIONS: dict[type, Callable[[Everything], GeneratedRequest]] = {
    LockAcquire: _lock_acquire,
    LockRelease: _lock_release,
    LockBreak: _lock_break,
    AcquireFor: _acquire_for,
    ReleaseFor: _release_for,
    Cancel: _cancel,
    LimitWait: _limit_wait,
    SemaphoreAcquire: _semaphore_acquire,
    SemaphoreRelease: _semaphore_release,
    SemaphoreSetLimit: _semaphore_set_limit,
    ReadWriteAcquire: _read_write_acquire,
    ReadWriteRelease: _read_write_release,
    RateAcquire: _rate_acquire,
    BarrierWait: _barrier_wait,
    ValueSet: _value_set,
    ValueDelete: _value_delete,
    CounterAdd: _counter_add,
    CounterSet: _counter_set,
    Subscribe: _subscribe,
    Unsubscribe: _unsubscribe,
    ElectionEnter: _election_enter,
    ElectionResign: _election_resign,
    ElectionTransfer: _election_transfer,
    GroupJoin: _group_join,
    GroupLeave: _group_leave,
    GroupRemove: _group_remove,
    GroupUpdate: _group_update,
    WorkSubmit: _work_submit,
    WorkBegin: _work_begin,
    WorkFinish: _work_finish,
    WorkCancel: _work_cancel,
    WorkAwait: _work_await,
    TopicCreate: _topic_create,
    TopicConfigure: _topic_configure,
    TopicPublish: _topic_publish,
    TopicAppend: _topic_append,
    TopicDelete: _topic_delete,
    TopicCommit: _topic_commit,
    TopicClaim: _topic_claim,
    TopicRelease: _topic_release,
    TopicGroupDelete: _topic_group_delete,
    Park: _park,
    Unpark: _unpark,
    Purge: _purge,
    ParkingClaim: _parking_claim,
    ParkingCommit: _parking_commit,
    ParkingSettle: _parking_settle,
    ParkingRelease: _parking_release,
    CallNext: _call_next,
    AcquireAll: _acquire_all,
    Retake: _retake,
    Recheck: _recheck,
    Expire: _expire,
    Pause: _pause,
    WithdrawRuns: _withdraw_runs,
    KeepRuns: _keep_runs,
    SettleRuns: _settle_runs,
    DismissRuns: _dismiss_runs,
    PutCall: _put_call,
    KeepDuplicate: _keep_duplicate,
    DeleteCall: _delete_call,
    RevokeCalls: _revoke_calls,
    TakeCalls: _take_calls,
    SettleCalls: _settle_calls,
    ResendCalls: _resend_calls,
}

for _kind in get_args(Operation):
    OPERATIONS.setdefault(_kind, partial(_random_operation, _kind))

#: Operations that acquire something.  They are more frequent, so that a process holds several things when it ends.
_ACQUIRING_OPERATIONS = (LockAcquire, SemaphoreAcquire, ReadWriteAcquire, WorkSubmit, ParkingClaim, Park, Subscribe, AcquireAll)

#: More frequent too, because remote calls take several steps, and end early when their member does.
_CALL_STEPS = (WorkBegin, WorkFinish)

#: So are these, because most rules of pending calls need several calls of one key.
_PENDING_STEPS = (PutCall, PutCall, TakeCalls)

KINDS = (*OPERATIONS, *_ACQUIRING_OPERATIONS * 2, *_CALL_STEPS * 3, *_PENDING_STEPS)
