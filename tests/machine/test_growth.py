"""The cost of an entry does not grow with the amount of unrelated state.

Cost is counted in executed lines, not in time.  So a test gives the same number each time, and two hundred items are enough to see
it grow.  A call into the standard library counts as nothing: moving the items of a list is fast.
"""

import sys
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from coord_core.protocol.commands import ExtendDetached
from coord_core.protocol.elections import ElectionResign
from coord_core.protocol.groups import GroupJoin, GroupLeave, GroupUpdate
from coord_core.protocol.jobs import LOCK, PERMITS, RATE, AcquireAll, AllGranted, Need, Wait
from coord_core.protocol.locks import Granted, SessionList
from coord_core.protocol.parking import Park, ParkingClaim, ParkingCommit, ParkingInfo, Unpark
from coord_core.protocol.remote_calls import WorkCancel, WorkSubmit
from coord_core.protocol.semaphores import SemaphoreSetLimit
from coord_core.protocol.topics import TopicClaim, TopicCommit, TopicPublish, TopicRelease
from coord_core.types import MemberId, WorkId
from tests.machine.driver import OWNER, Log, Process

FEW, MANY = 20, 200
#: The number of extra lines that an operation may take: some do a binary search, and others convert their tables at some size.
EXTRA_LINES_MAX = 40

#: Creates a number of items, and returns an action that does not involve them and can be run twice.
Scenario = Callable[[Log, Process, int], Callable[[], Any]]
SCENARIOS: dict[str, Scenario] = {}


def scenario(make: Scenario) -> Scenario:
    SCENARIOS[make.__name__.replace("_", " ")] = make
    return make


def park(process: Process, name: str, key: str, gate: str = "/l", **more: Any) -> None:
    process.call(Park("/lot", key, name, b"", gate, **more))


def use(process: Process, path: str = "/l") -> None:
    """Acquire a lock and release it."""
    process.release(process.hold(path), path)


# --- parked work -----------------------------------------------------------------------------------------------------------------


@scenario
def a_lock_is_used_while_the_consumer_of_many_keys_is_away(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for number in range(count):
        park(process, "one", str(number))
        park(process, "two", str(number))
    use(process)
    return lambda: use(process)


@scenario
def a_lock_is_used_for_which_many_pieces_of_one_key_wait(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for number in range(count):
        park(process, str(number), "k")
    use(process)
    return lambda: use(process)


@scenario
def a_permit_is_used_while_many_keys_wait_for_more(log: Log, process: Process, count: int) -> Callable[[], Any]:
    process.taken(4, limit=5)
    for number in range(count):
        park(process, "one", str(number), "/s", permits=2)
    return lambda: process.give(process.taken(1, limit=5))


@scenario
def a_permit_is_used_while_each_of_many_keys_waits_for_another_number(log: Log, process: Process, count: int) -> Callable[[], Any]:
    process.taken(4, limit=5)
    for number in range(count):
        park(process, "one", str(number), "/s", permits=2 + number)
    return lambda: process.give(process.taken(1, limit=5))


@scenario
def a_permit_is_used_while_the_consumer_of_many_pieces_is_away(log: Log, process: Process, count: int) -> Callable[[], Any]:
    process.call(SemaphoreSetLimit("/s", count))
    for number in range(2 * count):
        park(process, str(number), "k", "/s")
    for _ in range(count):
        process.give(process.taken())
    return lambda: process.give(process.taken())


@scenario
def a_limit_is_raised_for_too_few_permits_of_many_keys(log: Log, process: Process, count: int) -> Callable[[], Any]:
    process.call(SemaphoreSetLimit("/s", 1))
    process.taken()
    for number in range(count):
        park(process, "one", str(number), "/s", permits=5)
    limits = iter((2, 3))
    return lambda: process.call(SemaphoreSetLimit("/s", next(limits)))


@scenario
def one_of_many_pieces_expires(log: Log, process: Process, count: int) -> Callable[[], Any]:
    process.hold()
    for number in range(count):
        park(process, str(number), str(number % 7), wait_ms=10 + number)
    log.wait(10)
    return lambda: log.wait(1)


@scenario
def a_few_of_many_keys_are_listed(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for number in range(count):
        park(process, "one", f"{number:03}")
    return lambda: log.machine.query(ParkingInfo("/lot", after="010", keys_max=5))


@scenario
def one_of_many_pieces_is_parked_and_unparked(log: Log, process: Process, count: int) -> Callable[[], Any]:
    process.hold()
    for number in range(count):
        park(process, str(number), str(number % 7))

    def run_once() -> None:
        park(process, "more", "0")
        process.call(Unpark("/lot", "0", "more"))

    return run_once


@scenario
def one_of_many_pieces_is_committed(log: Log, process: Process, count: int) -> Callable[[], Any]:
    process.call(ParkingClaim("/lot", OWNER))
    for number in range(count):
        park(process, "one", str(number), f"/l/{number}")
    offsets = iter((1, 2))
    return lambda: process.call(ParkingCommit("/lot", next(offsets)))


def start_jobs(log: Log, process: Process, keys: list[str], group: str = "") -> Callable[[], Any]:
    """Park a job for each key at one limit and one rate.  Return an action that starts the next job, and ends it."""
    needs = Need(PERMITS, "/s", 1, 1), Need(RATE, "/r", 1, 1_000, 1, 1_000)
    token = process.taken(limit=1)
    jobs = [
        AcquireAll("/lot", key, str(number), OWNER, (Need(LOCK, f"/l/{key}"), *needs), route="queue", wait=Wait(b"", group=group))
        for number, key in enumerate(keys)
    ]
    for job in jobs:
        process.call(job)
    process.give(token)

    def run_once() -> None:
        job = jobs.pop(0)
        assert isinstance(process.call(replace(job, turn=job.key)).result, AllGranted)
        process.cancel(process.last_request)

    return run_once


@scenario
def one_of_many_jobs_of_one_key_starts(log: Log, process: Process, count: int) -> Callable[[], Any]:
    return start_jobs(log, process, ["key"] * count)


@scenario
def a_job_of_one_of_many_keys_starts(log: Log, process: Process, count: int) -> Callable[[], Any]:
    return start_jobs(log, process, list(map(str, range(count))))


@scenario
def a_job_of_one_of_many_keys_of_a_group_starts(log: Log, process: Process, count: int) -> Callable[[], Any]:
    return start_jobs(log, process, list(map(str, range(count))), "group")


# --- locks and other resources with queues ----------------------------------------------------------------------------------------


@scenario
def one_of_many_waiters_queues_for_a_lock(log: Log, process: Process, count: int) -> Callable[[], Any]:
    process.hold()
    for _ in range(count):
        log.open().acquire()
    return lambda: (process.acquire(wait_ms=None), process.cancel(process.last_request))


@scenario
def a_lock_passes_to_the_first_of_many(log: Log, process: Process, count: int) -> Callable[[], Any]:
    tokens, holders = [process.hold()], [process, *(log.open() for _ in range(count))]
    for waiter in holders[1:]:
        waiter.acquire()

    def run_once() -> None:
        ((_, _, granted),) = holders.pop(0).release(tokens.pop()).replies
        assert isinstance(granted, Granted)
        tokens.append(granted.token)

    return run_once


@scenario
def a_permit_is_used_beside_many_holders(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for _ in range(count):
        process.taken(limit=count + 1)
    return lambda: process.give(process.taken(limit=count + 1))


@scenario
def a_detached_session_takes_a_permit_beside_many_holders(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for _ in range(count):
        process.taken(limit=count + 9)
    detached = log.take_up(b"a")
    return lambda: detached.taken(limit=count + 9)


@scenario
def a_lock_is_read_by_one_more_of_many(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for _ in range(count):
        process.share()
    return process.share


@scenario
def one_of_many_waiters_queues_at_a_rate_limiter(log: Log, process: Process, count: int) -> Callable[[], Any]:
    process.spend(3)
    for _ in range(count):
        log.open().spend(1, wait_ms=None)
    return lambda: (process.spend(1, wait_ms=None), process.cancel(process.last_request))


@scenario
def one_of_many_parties_waits_at_a_barrier(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for _ in range(count):
        log.open().meet(1_000)
    return lambda: (process.meet(1_000), process.cancel(process.last_request))


@scenario
def a_session_with_many_locks_takes_another(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for number in range(count):
        process.hold(f"/l/{number}")
    return lambda: use(process)


@scenario
def one_of_many_sessions_ends(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for _ in range(count):
        log.open().acquire()
    return lambda: log.open().close()


@scenario
def a_few_of_many_sessions_are_listed(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for _ in range(count):
        log.open()
    return lambda: log.machine.query(SessionList(rows_max=5))


# --- subscriptions, elections and groups ------------------------------------------------------------------------------------------


@scenario
def a_value_with_many_subscribers_is_written(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for _ in range(count):
        log.open().subscribe("value", "/v")
    return lambda: process.set("/v", b"")


@scenario
def one_of_many_subscriptions_begins(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for number in range(count):
        process.subscribe("value", f"/v/{number}")
    return lambda: process.subscribe("value", "/v")


@scenario
def one_of_many_candidates_resigns(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for _ in range(count):
        log.open().enter()
    return lambda: process.call(ElectionResign("/e", process.enter().candidate))


@scenario
def one_of_many_members_joins_and_leaves(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for _ in range(count):
        log.open().join()

    def run_once() -> None:
        member = MemberId(process.join().revision)
        process.call(GroupUpdate("/g", member, b"more"))
        process.call(GroupLeave("/g", member))

    return run_once


@scenario
def one_of_many_calls_of_a_member_is_cancelled(log: Log, process: Process, count: int) -> Callable[[], Any]:
    process.call(GroupJoin("/g", b"", OWNER, 0, callable=True))
    member = MemberId(log.index)
    for _ in range(count):
        process.call(WorkSubmit("/g", member, "call", b"", 1_000))

    def run_once() -> None:
        process.call(WorkSubmit("/g", member, "call", b"", 1_000))
        process.call(WorkCancel("/g", WorkId(log.index)))

    return run_once


# --- topics and values -----------------------------------------------------------------------------------------------------------


@scenario
def a_message_is_published_beside_many(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for number in range(count):
        process.call(TopicPublish("/t", b"x"))
        process.call(TopicPublish(f"/t/{number}", b"x"))
    return lambda: process.call(TopicPublish("/t", b"x"))


@scenario
def one_of_many_consumer_groups_reads(log: Log, process: Process, count: int) -> Callable[[], Any]:
    process.call(TopicPublish("/t", b"x"))
    for number in range(count):
        process.call(TopicClaim("/t", str(number), OWNER))

    def run_once() -> None:
        process.call(TopicClaim("/t", "more", OWNER))
        process.call(TopicCommit("/t", "more", 1))
        process.call(TopicRelease("/t", "more"))

    return run_once


@scenario
def one_of_many_values_expires(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for number in range(count):
        process.set(f"/v/{number}", b"", ttl_ms=1 + number)
    return lambda: log.wait(1)


@scenario
def one_of_many_counters_is_changed(log: Log, process: Process, count: int) -> Callable[[], Any]:
    for number in range(count):
        process.count(1, f"/n/{number}")
    return lambda: process.count(1)


@scenario
def a_detached_session_with_many_locks_is_extended(log: Log, process: Process, count: int) -> Callable[[], Any]:
    taker = log.take_up(b"taker")
    for number in range(count):
        taker.hold(f"/many/{number}")
    extension = ExtendDetached(taker.session, "/l", taker.hold(), b"worker", 1_000, 1_000)
    taker.hand_off()
    return lambda: log.apply(extension)


# --- measuring --------------------------------------------------------------------------------------------------------------------


def lines_of(action: Callable[[], Any]) -> int:
    """Count the lines of the state machine that run."""
    count = 0

    def trace(frame: Any, event: str, argument: Any) -> Any:
        nonlocal count
        count += event == "line"
        return trace if "/coord_core/machine/" in frame.f_code.co_filename else None

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        action()
    finally:
        sys.settrace(before)
    return count


def prepared(make: Scenario, count: int) -> Callable[[], Any]:
    log = Log(check_every=1_000_000)
    return make(log, log.open(ttl_ms=10_000_000), count)


@pytest.mark.parametrize("name", SCENARIOS)
def test_cost_of_an_entry_does_not_grow_with_unrelated_state(name: str) -> None:
    """The second run is measured, so that one-time work of the first does not count."""
    lines = []
    for count in (FEW, MANY):
        action = prepared(SCENARIOS[name], count)
        action()
        lines.append(lines_of(action))
    few, many = lines
    assert few > 0
    assert many <= few + EXTRA_LINES_MAX, f"{few} lines with {FEW}, {many} with {MANY}"
