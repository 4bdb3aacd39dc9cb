"""Detached sessions: they pass from process to process, and from attempt to attempt."""

from collections.abc import Callable

import pytest

from coord_core.machine import Machine
from coord_core.machine.base.detached_state import ACTORS_KEPT, ATTEMPTS_PER_NAME_MAX
from coord_core.machine.base.versions import VERSION_ATTEMPTS_PERMITS, VERSION_SLICED
from coord_core.protocol.base import Owner
from coord_core.protocol.commands import (
    ACTOR_BYTES_MAX,
    DETACHED_NAME_BYTES_MAX,
    HOLD_MS_MAX,
    INSTANCE_BYTES_MAX,
    Attempt,
    CloseAttachment,
    CloseSession,
    HandOff,
    OpenAttachment,
    OpenDetached,
    SetMachineVersion,
)
from coord_core.protocol.elections import ElectionEnter, Entered, LeaderElected
from coord_core.protocol.groups import GroupJoin
from coord_core.protocol.locks import Granted, LockAcquire
from coord_core.protocol.results import Done, Failed, NotGranted
from coord_core.protocol.semaphores import PermitsGranted
from coord_core.protocol.streams import Subscribe
from coord_core.protocol.unions import Command
from coord_core.types import AttachmentId, FencingToken, SessionId
from tests.machine.driver import OWNER, Log, Process, code

WORKER, TRIGGER, OTHER = b"worker", b"trigger", b"other worker"


def fenced(process: Process, path: str = "/l") -> object:
    return process.call(LockAcquire(path, None, OWNER, fences=True)).result


def waits_to_lead(process: Process, path: str = "/e") -> Entered:
    entered = process.call(ElectionEnter(path, OWNER, fences=False)).result
    assert isinstance(entered, Entered)
    return entered


# --- from process to process ------------------------------------------------------------------------------------------------------


def test_next_process_inherits_what_the_session_holds() -> None:
    """The session and the fencing token stay the same: acquiring again returns the held lock, and does not wait for it."""
    log = Log()
    worker = log.take_up(WORKER)
    token = worker.hold()
    assert worker.hand_off() == Done()
    trigger = log.take_up(TRIGGER)
    assert trigger.session == worker.session
    assert trigger.acquire() == Granted(token)
    assert trigger.release(token).result == Done()


def test_lock_requests_of_one_process_exclude_each_other() -> None:
    """As in any session.  The first request inherits the lock, and cancelling the second request does not undo that."""
    log = Log()
    worker = log.take_up(WORKER)
    token = worker.hold()
    assert isinstance(worker.acquire(wait_ms=0), NotGranted)
    trigger = log.take_up(TRIGGER)
    assert trigger.acquire() == Granted(token)
    assert isinstance(trigger.acquire(wait_ms=0), NotGranted)
    assert trigger.acquire() is None
    trigger.cancel(trigger.last_request)
    holder = log.lock("/l").holder
    assert holder is not None
    assert holder.token == token


def test_permits_and_candidacies_of_one_process_are_independent() -> None:
    log = Log()
    worker = log.take_up(WORKER)
    assert worker.taken(limit=3) != worker.taken(limit=3)
    assert worker.enter() != worker.enter()
    trigger = log.take_up(TRIGGER)
    tokens = {trigger.taken(limit=3), trigger.taken(limit=3)}
    assert len(tokens) == 2
    assert log.semaphore().taken == 2, "it has found both"
    trigger.taken(limit=3)
    assert log.semaphore().taken == 3


def test_process_that_takes_over_a_session_inherits_one_request_per_lock() -> None:
    """Several requests of the earlier process were waiting.

    An unclaimed one would get the lock, and block it until the session ends.
    """
    log = Log()
    worker = log.take_up(WORKER)
    token = worker.hold()
    worker.acquire()
    worker.acquire()
    trigger = log.take_up(TRIGGER)
    assert trigger.acquire() == Granted(token)
    trigger.release(token)
    assert log.lock("/l").holder is None


def test_requests_of_the_former_process_are_refused() -> None:
    """Also without a hand-off: a stalled triggerer is replaced, and does not know it."""
    log = Log()
    stalled = log.take_up(TRIGGER)
    token = stalled.hold()
    log.take_up(OTHER)
    assert code(stalled.release(token).result) == "Superseded"
    assert code(stalled.acquire("/another")) == "Superseded"
    assert code(stalled.hand_off()) == "Superseded"
    assert stalled.exit().result == Done()
    stalled.expire(stalled.attachment)
    holder = log.lock("/l").holder
    assert holder is not None
    assert holder.token == token


def test_holder_is_reported_with_the_id_of_the_sessions_current_process() -> None:
    """A process checks its grant by comparing its own number, which no longer matches after it was replaced."""
    log = Log()
    first = log.take_up(WORKER)
    token = first.hold()
    second = log.take_up(TRIGGER, owner=Owner("host-2", 7))
    holder = log.lock("/l").holder
    assert holder is not None
    assert (holder.session, holder.attachment, holder.token) == (second.session, second.attachment, token)
    assert holder.owner == OWNER, "who acquired it"
    second.acquire(owner=Owner("host-2", 7))
    holder = log.lock("/l").holder
    assert holder is not None
    assert holder.owner == Owner("host-2", 7)


def test_request_numbers_continue_above_those_of_the_previous_process() -> None:
    """A late response to the earlier process must not be mistaken for a response to the later one."""
    log = Log()
    log.open().hold()
    worker = log.take_up(WORKER)
    for _ in range(5):
        worker.set("/v", b"x")
    worker.acquire()
    trigger = log.take_up(TRIGGER)
    assert trigger.last_request == worker.last_request
    assert code(trigger.send(worker.last_request - 1, LockAcquire("/l", 0, OWNER)).result) == "StaleRequest"


def test_next_process_inherits_the_queue_position() -> None:
    """A restarted trigger must not go to the back of the queue.  The latest request gets the grant."""
    log = Log()
    holder = log.open()
    token = holder.hold()
    first = log.take_up(TRIGGER)
    assert first.acquire() is None
    stranger = log.open()
    assert stranger.acquire() is None
    second = log.take_up(OTHER)
    asked = second.call(LockAcquire("/l", None, OWNER))
    assert asked.result is None
    granted = holder.release(token)
    assert granted.replies == [(second.attachment, second.last_request, Granted(granted_token(log)))]


@pytest.mark.parametrize("how", ["handed off", "taken up"])
def test_replaced_process_gets_a_response_to_its_waiting_request(how: str) -> None:
    """The replica knows the request by that number, so it would never be answered later.  The place in the queue stays."""
    log = Log()
    holder = log.open()
    token = holder.hold()
    worker = log.take_up(WORKER)
    worker.acquire()
    if how == "handed off":
        command: Command = HandOff(worker.session, worker.attachment, 5_000)
    else:
        command = OpenDetached("job", Attempt(1), 10_000, OWNER, TRIGGER)
    ((attachment, request, answer),) = log.apply(command).replies
    assert (attachment, request, code(answer)) == (worker.attachment, worker.last_request, "Superseded")
    holder.release(token)
    assert log.take_up(OTHER).acquire() == Granted(granted_token(log))


def granted_token(log: Log) -> FencingToken:
    holder = log.lock("/l").holder
    assert holder is not None
    return holder.token


def test_lock_is_granted_to_a_handed_off_session() -> None:
    """Between worker and trigger, no process has the session.  The grant stays, and the next process finds it."""
    log = Log()
    holder = log.open()
    token = holder.hold()
    worker = log.take_up(WORKER)
    worker.acquire()
    worker.hand_off()
    holder.release(token)
    assert log.take_up(TRIGGER).acquire() == Granted(granted_token(log))


def test_non_blocking_acquire_gives_up_the_inherited_queue_position() -> None:
    """Otherwise the lock would later be granted to a request that nobody waits for."""
    log = Log()
    holder = log.open()
    token = holder.hold()
    log.take_up(WORKER).acquire()
    assert isinstance(log.take_up(TRIGGER).acquire(wait_ms=0), NotGranted)
    holder.release(token)
    assert log.lock("/l").holder is None


def test_timeout_of_the_latest_request_applies() -> None:
    log = Log()
    log.open().hold()
    log.take_up(WORKER).acquire(wait_ms=1_000)
    trigger = log.take_up(TRIGGER)
    trigger.acquire(wait_ms=5_000)
    assert log.wait(2_000).replies == []
    ((attachment, request, answer),) = log.wait(3_000).replies
    assert (attachment, request) == (trigger.attachment, trigger.last_request)
    assert isinstance(answer, NotGranted)


def test_cancelled_request_releases_the_inherited_lock() -> None:
    """As with a new grant, because the caller assumes that it does not hold the lock."""
    log = Log()
    log.take_up(WORKER).hold()
    trigger = log.take_up(TRIGGER)
    trigger.acquire()
    trigger.cancel(trigger.last_request)
    assert log.lock("/l").holder is None


def test_next_process_inherits_permits_without_taking_them_twice() -> None:
    log = Log()
    worker = log.take_up(WORKER)
    token = worker.taken(permits=2, limit=3)
    trigger = log.take_up(TRIGGER)
    assert trigger.take(permits=2, limit=3) == PermitsGranted(token)
    assert log.semaphore().taken == 2
    assert trigger.give(token).result == Done()


def test_next_process_inherits_the_position_in_a_semaphores_queue() -> None:
    log = Log()
    holder = log.open()
    held = holder.taken(permits=2)
    log.take_up(WORKER).take()
    stranger = log.open()
    stranger.take(permits=2)
    trigger = log.take_up(TRIGGER)
    assert trigger.take() is None
    assert [waiter.attachment for waiter in log.semaphore().waiters] == [trigger.attachment, stranger.attachment]
    ((attachment, request, answer),) = holder.give(held).replies
    assert (attachment, request) == (trigger.attachment, trigger.last_request)
    assert isinstance(answer, PermitsGranted)


def test_next_process_inherits_the_candidacy_with_its_epoch() -> None:
    """The same attempt keeps leading: nothing changes for other clients."""
    log = Log()
    entered = log.take_up(WORKER).enter()
    trigger = log.take_up(TRIGGER)
    assert trigger.enter() == entered
    leader = log.election().leader
    assert leader is not None
    assert (leader.epoch, leader.attachment) == (entered.epoch, trigger.attachment)


def test_process_bound_resources_end_when_another_process_takes_over() -> None:
    """Listeners, members and consumers live in a process.  A wait at a rate limiter would take permits that nobody uses."""
    log = Log()
    worker = log.take_up(WORKER)
    worker.join("/g")
    worker.subscribe("lock", "/l")
    worker.spend(3)
    assert worker.spend(3, wait_ms=None) is None
    ended = log.apply(OpenDetached("job", Attempt(1), 10_000, OWNER, TRIGGER))
    assert log.members() == []
    assert len(ended.unsubscribed) == 2
    assert log.limiter().waiters_total == 0
    assert [answer.code for _, _, answer in ended.replies if isinstance(answer, Failed)] == ["Superseded"]


def test_process_bound_resources_end_with_the_hand_off() -> None:
    log = Log()
    worker = log.take_up(WORKER)
    worker.join("/g")
    worker.hand_off()
    assert log.members() == []


def test_takeover_is_idempotent() -> None:
    """The command has no request number.  If it is resent after a failover, the machine recognizes that it was applied."""
    log = Log()
    worker = log.take_up(WORKER)
    assert log.take_up(WORKER).attachment == worker.attachment
    trigger = log.take_up(TRIGGER)
    assert log.take_up(TRIGGER).attachment == trigger.attachment != worker.attachment


@pytest.mark.parametrize("handed_off", [False, True])
def test_late_takeover_command_of_a_former_process_has_no_effect(handed_off: bool) -> None:
    """It may have been in a socket buffer all the time."""
    log = Log()
    worker = log.take_up(WORKER)
    if handed_off:
        worker.hand_off()
        assert code(log.try_take_up(WORKER)) == "Superseded"
    trigger = log.take_up(TRIGGER)
    assert code(log.try_take_up(WORKER)) == "Superseded"
    assert isinstance(trigger.acquire(), Granted)


def test_hand_off_is_idempotent() -> None:
    log = Log()
    worker = log.take_up(WORKER)
    assert worker.hand_off(hold_ms=1_000) == Done()
    generation = log.machine.session(worker.session)
    assert worker.hand_off(hold_ms=9_000) == Done()
    assert log.machine.session(worker.session) == generation
    log.take_up(TRIGGER)
    assert worker.hand_off() == Done(), "it did, before"


def test_handed_off_session_has_no_lease_and_ends_after_its_hold_time() -> None:
    """The leader ends it with an entry of its own.  An expiry for an earlier generation does nothing."""
    log = Log()
    worker = log.take_up(WORKER)
    worker.hold()
    worker.hand_off(hold_ms=5_000)
    view = log.machine.session(worker.session)
    assert view is not None
    assert not view.is_leased
    assert view.detached is not None
    assert view.detached.held_until_ms == log.time_ms + 5_000
    worker.expire(worker.attachment)
    assert log.lock("/l").holder is not None
    worker.expire(view.generation)
    assert log.lock("/l").holder is None


def test_expiry_meant_for_the_previous_process_does_nothing() -> None:
    """The leader found the lease expired, but another process took over the session before that entry was applied."""
    log = Log()
    worker = log.take_up(WORKER)
    worker.hold()
    trigger = log.take_up(TRIGGER)
    worker.expire(worker.attachment)
    assert isinstance(trigger.acquire(), Granted)
    trigger.expire(trigger.attachment)
    assert code(trigger.acquire()) == "SessionExpired"


def test_detached_session_name_can_be_reused_once_its_sessions_have_ended() -> None:
    log = Log()
    first = log.take_up(WORKER, attempt=5)
    first.exit()
    second = log.take_up(WORKER, attempt=1)
    assert second.session != first.session


# --- from attempt to attempt ------------------------------------------------------------------------------------------------------


def test_attempts_are_ordered_by_number_then_instance() -> None:
    log = Log()
    log.take_up(WORKER, attempt=2, instance="b")
    for attempt, instance in ((1, "z"), (2, "a"), (0, "")):
        refused = log.try_take_up(OTHER, attempt, instance)
        assert isinstance(refused, Failed)
        assert (refused.code, refused.details["by"]) == ("Superseded", "attempt")
    log.take_up(OTHER, attempt=2, instance="c")
    log.take_up(OTHER, attempt=3, instance="")


def test_later_attempt_gets_the_lock_only_after_the_earlier_one_ends() -> None:
    """`wait`: the earlier attempt may still be running.  It ends with its lease, or when it reports that it has stopped."""
    log = Log()
    first = log.take_up(WORKER, attempt=1)
    first.hold()
    second = log.take_up(OTHER, attempt=2)
    assert second.session != first.session
    assert second.acquire() is None
    ended = first.exit()
    assert ended.replies == [(second.attachment, second.last_request, Granted(granted_token(log)))]


def test_no_other_client_gets_the_lock_between_two_attempts_of_a_job() -> None:
    """Other clients were waiting before the later attempt, but the lock stays with the session's name until it is released."""
    log = Log()
    first = log.take_up(WORKER, attempt=1)
    first.hold()
    stranger = log.open()
    stranger.acquire()
    second = log.take_up(OTHER, attempt=2)
    second.acquire()
    first.expire(first.attachment)
    holder = log.lock("/l").holder
    assert holder is not None
    assert holder.attachment == second.attachment


def test_superseded_attempt_can_release_but_not_acquire() -> None:
    log = Log()
    first = log.take_up(WORKER, attempt=1)
    token = first.hold()
    log.take_up(OTHER, attempt=2)
    refused = first.acquire("/another")
    assert isinstance(refused, Failed)
    assert (refused.code, refused.details["by"]) == ("Superseded", "attempt")
    assert first.release(token).result == Done()


@pytest.mark.parametrize("actor", [WORKER, TRIGGER])
def test_superseded_session_cannot_be_resumed_after_the_later_attempt_has_ended(actor: bytes) -> None:
    """It could acquire nothing, and a process that kept retrying would keep it from ending."""
    log = Log()
    first = log.take_up(WORKER, attempt=1)
    first.hold()
    log.take_up(OTHER, attempt=2).exit()
    refused = log.apply(OpenDetached("job", Attempt(1), 10_000, OWNER, actor))
    assert isinstance(refused.result, Failed)
    assert (refused.result.code, refused.result.details["by"]) == ("Superseded", "attempt")
    assert not refused.leased, "its lease runs on as it did"
    first.expire(first.attachment)
    assert log.take_up(TRIGGER, attempt=1).session != first.session


def test_later_attempt_with_fencing_gets_the_lock_at_once_with_a_new_token() -> None:
    """Safety then depends on the fencing token."""
    log = Log()
    first = log.take_up(WORKER, attempt=1)
    token = first.hold()
    granted = fenced(log.take_up(OTHER, attempt=2))
    assert isinstance(granted, Granted)
    assert granted.token > token
    assert code(first.release(token).result) == "NotHolder"


def test_later_attempt_does_not_wait_for_a_handed_off_attempt() -> None:
    """No process can be working under a session that is handed off."""
    log = Log()
    first = log.take_up(WORKER, attempt=1)
    token = first.hold()
    first.hand_off()
    second = log.take_up(OTHER, attempt=2)
    granted = second.acquire(wait_ms=0)
    assert isinstance(granted, Granted)
    assert granted.token > token


def test_later_attempt_gets_the_permits_of_a_handed_off_attempt() -> None:
    """Before all waiters, and with a new token: a late process of the earlier attempt must not consider itself the holder."""
    log = Log()
    first = log.take_up(WORKER, attempt=1)
    token = first.taken(permits=2, limit=2)
    log.open().take()
    first.hand_off()
    second = log.take_up(OTHER, attempt=2)
    granted = second.take(permits=2, wait_ms=0)
    assert isinstance(granted, PermitsGranted)
    assert granted.token > token
    assert [holder.token for holder in log.semaphore().holders] == [granted.token]
    assert log.semaphore().taken == 2
    assert second.give(granted.token).result == Done()


def test_later_attempt_takes_the_place_in_a_semaphores_queue() -> None:
    log = Log()
    holder = log.open()
    held = holder.taken(permits=2)
    log.take_up(WORKER, attempt=1).take()
    stranger = log.open()
    stranger.take(permits=2)
    second = log.take_up(OTHER, attempt=2)
    assert second.take() is None
    assert [waiter.attachment for waiter in log.semaphore().waiters] == [second.attachment, stranger.attachment]
    ((attachment, _, answer),) = holder.give(held).replies
    assert attachment == second.attachment
    assert isinstance(answer, PermitsGranted)


@pytest.mark.parametrize("why", ["attended", "trusted", "other permits", "a stranger", "machine version 1"])
def test_job_retry_does_not_inherit_permits_that_another_process_may_still_use(why: str) -> None:
    log = Log(version=VERSION_ATTEMPTS_PERMITS - (why == "machine version 1"))
    first = log.take_up(WORKER, attempt=1)
    first.taken()
    first.taken()
    if why == "trusted":  # Here, a second process takes over the session while the first may still have a valid lease.
        first = log.take_up(TRIGGER, attempt=1)
    if why != "attended":
        first.hand_off()
    second = log.take_up(OTHER, attempt=2, name="another job" if why == "a stranger" else "job")
    assert isinstance(second.take(permits=2 if why == "other permits" else 1, wait_ms=0), NotGranted)


def test_fencing_option_does_not_take_a_lock_from_an_unrelated_session() -> None:
    """Sessions with different names are unrelated, and so are sessions without a name."""
    log = Log()
    log.take_up(WORKER, attempt=1, name="one").hold()
    assert fenced(log.take_up(WORKER, attempt=9, name="two")) is None
    assert fenced(log.open()) is None


def test_later_attempt_inherits_the_queue_position_of_a_waiting_attempt() -> None:
    log = Log()
    holder = log.open()
    token = holder.hold()
    first = log.take_up(WORKER, attempt=1)
    first.acquire()
    stranger = log.open()
    stranger.acquire()
    second = log.take_up(OTHER, attempt=2)
    moved = second.call(LockAcquire("/l", None, OWNER))
    assert [(attachment, answer.reason) for attachment, _, answer in moved.replies if isinstance(answer, NotGranted)] == [
        (first.attachment, "moved")
    ]
    holder.release(token)
    now = log.lock("/l").holder
    assert now is not None
    assert now.attachment == second.attachment


def test_later_attempt_leads_at_once_in_a_new_epoch() -> None:
    """This is the default for elections: an abandoned attempt must not stay the leader."""
    log = Log()
    first = log.take_up(WORKER, attempt=1)
    old = first.enter()
    stranger = log.open()
    stranger.enter()
    since = log.index
    entered = log.take_up(OTHER, attempt=2).enter()
    assert entered.epoch > old.epoch
    leader = log.election().leader
    assert leader is not None
    assert leader.candidate == entered.candidate
    told = [change for _, _, found in log.read("election", "/e", since) for change in found]
    assert [change.leader.epoch for change in told if isinstance(change, LeaderElected)] == [entered.epoch]


def test_job_retry_inherits_leadership_ahead_of_other_candidates() -> None:
    log = Log()
    first = log.take_up(WORKER, attempt=1)
    first.enter()
    log.open().enter()
    entered = waits_to_lead(log.take_up(OTHER, attempt=2))
    assert entered.epoch == 0
    first.exit()
    leader = log.election().leader
    assert leader is not None
    assert leader.candidate == entered.candidate


def test_later_attempt_takes_the_place_of_a_candidate_that_waits() -> None:
    log = Log()
    log.open().enter()
    log.take_up(WORKER, attempt=1).enter()
    stranger = log.open().enter()
    entered = log.take_up(OTHER, attempt=2).enter()
    assert [found.candidate for found in log.election().candidates] == [entered.candidate, stranger.candidate]


def test_later_attempt_replaces_the_candidacies_of_all_earlier_attempts() -> None:
    """The first leads, and the second waits for it.  After the third has led and left, none of them leads again."""
    log = Log()
    log.take_up(WORKER, attempt=1).enter()
    waits_to_lead(log.take_up(TRIGGER, attempt=2))
    third = log.take_up(OTHER, attempt=3)
    third.enter()
    assert log.election().candidates == ()
    third.exit()
    assert log.election().leader is None


def test_session_superseded_by_a_job_retry_is_kept_for_only_one_ttl() -> None:
    """A superseded session without a process is kept for at most its TTL."""
    log = Log()
    first = log.take_up(WORKER, attempt=1, ttl_ms=3_000)
    first.hold("/unwanted")
    first.hand_off(hold_ms=600_000)
    log.take_up(OTHER, attempt=2)
    view = log.machine.session(first.session)
    assert view is not None
    assert view.detached is not None
    assert view.detached.held_until_ms == log.time_ms + 3_000


# --- processes that are replaced without a hand-off -------------------------------------------------------------------------------


def release_by(log: Log, process: Process, token: FencingToken, how: str) -> None:
    if how == "released":
        assert process.release(token).result == Done()
    elif how == "closed":
        process.exit()
    elif how == "expired":
        process.expire(process.attachment)
    else:
        process.cancel(process.last_request)


@pytest.mark.parametrize("how", ["released", "closed", "expired", "cancelled"])
def test_lock_is_not_granted_while_a_replaced_process_may_have_a_valid_lease(how: str) -> None:
    """It stalls within its lease, and the next process finishes quickly.  If another client got the lock then, both would run."""
    log = Log()
    log.take_up(WORKER, ttl_ms=10_000).hold()
    other = log.take_up(OTHER, ttl_ms=1_000)
    granted = other.acquire()
    assert isinstance(granted, Granted)
    log.wait(3_000)
    stranger = log.open()
    stranger.acquire()
    release_by(log, other, granted.token, how)
    state = log.lock("/l")
    assert state.holder is None
    assert state.closed is not None
    assert state.closed.reason == "replaced"
    log.wait(6_999)
    assert log.lock("/l").holder is None
    log.wait(1)
    assert granted_token(log) > granted.token


def test_later_attempt_waits_for_a_process_that_was_replaced() -> None:
    """Even if the next process has handed off the session: that says nothing about the replaced one."""
    log = Log()
    log.take_up(WORKER, attempt=1, ttl_ms=10_000).hold()
    other = log.take_up(OTHER, attempt=1, ttl_ms=10_000)
    other.hand_off()
    second = log.take_up(TRIGGER, attempt=2)
    assert isinstance(second.acquire(wait_ms=0), NotGranted)
    assert second.acquire() is None
    log.wait(9_999)
    other.expire(granted_generation(log, other))
    assert log.lock("/l").holder is None
    log.wait(1)
    holder = log.lock("/l").holder
    assert holder is not None
    assert holder.session == second.session


def granted_generation(log: Log, process: Process) -> int:
    view = log.machine.session(process.session)
    assert view is not None
    return view.generation


def test_replaced_process_that_reports_its_stop_is_not_waited_for() -> None:
    log = Log()
    worker = log.take_up(WORKER)
    token = worker.hold()
    other = log.take_up(OTHER)
    assert worker.exit().result == Done()
    other.release(token)
    state = log.lock("/l")
    assert (state.holder, state.closed) == (None, None)


def test_replaced_process_does_not_block_locks_acquired_after_the_takeover() -> None:
    log = Log()
    log.take_up(WORKER).hold("/before")
    other = log.take_up(OTHER)
    other.release(other.hold("/after"))
    assert log.lock("/after").closed is None


def test_lock_of_a_replaced_process_is_not_granted_until_its_ttl_has_passed() -> None:
    """Its keep-alive may have been answered after the takeover's timestamp, but not after the takeover was applied."""
    log = Log()
    token = log.take_up(WORKER, ttl_ms=10_000).hold()
    other = log.take_up(OTHER)
    log.wait(4_000)
    other.release(token)
    log.wait(9_999)
    assert log.lock("/l").closed is not None
    log.wait(1)
    assert log.lock("/l").closed is None


def test_lock_is_free_at_once_if_an_idle_successor_process_expires() -> None:
    """The next process died before it did anything.  Nobody has to wait for two leases in a row."""
    log = Log()
    log.take_up(WORKER, ttl_ms=10_000).hold()
    other = log.take_up(OTHER, ttl_ms=10_000)
    log.wait(10_000)
    other.expire(other.attachment)
    state = log.lock("/l")
    assert (state.holder, state.closed) == (None, None)


def test_records_of_many_replaced_processes_are_merged() -> None:
    """The limit costs no safety: the lock waits for the latest of their leases."""
    log = Log()
    token = log.take_up(b"0", ttl_ms=60_000).hold()
    for number in range(1, 3 * ACTORS_KEPT):
        other = log.take_up(bytes([number]), ttl_ms=1_000)
    other.release(token)
    log.wait(59_999)
    assert log.lock("/l").closed is not None


def test_detached_session_closed_by_an_operator_frees_its_locks_at_once() -> None:
    """An operator who kills a session is responsible for its processes, as when breaking a lock."""
    log = Log()
    log.take_up(WORKER).hold()
    other = log.take_up(OTHER)
    log.apply(CloseSession(other.session))
    state = log.lock("/l")
    assert (state.holder, state.closed) == (None, None)


# --- bounds, snapshots ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("field", "command"),
    [
        ("name", OpenDetached("", Attempt(1), 10_000, OWNER, WORKER)),
        ("name", OpenDetached("x" * (DETACHED_NAME_BYTES_MAX + 1), Attempt(1), 10_000, OWNER, WORKER)),
        ("attempt", OpenDetached("job", Attempt(-1), 10_000, OWNER, WORKER)),
        ("instance", OpenDetached("job", Attempt(1, "x" * (INSTANCE_BYTES_MAX + 1)), 10_000, OWNER, WORKER)),
        ("actor", OpenDetached("job", Attempt(1), 10_000, OWNER, b"")),
        ("actor", OpenDetached("job", Attempt(1), 10_000, OWNER, b"x" * (ACTOR_BYTES_MAX + 1))),
        ("ttl_ms", OpenDetached("job", Attempt(1), 1, OWNER, WORKER)),
    ],
)
def test_ill_formed_command_is_refused(field: str, command: OpenDetached) -> None:
    refused = Log().apply(command).result
    assert isinstance(refused, Failed)
    assert (refused.code, refused.details["field"]) == ("InvalidRequest", field)


@pytest.mark.more
def test_live_attempts_of_one_name_are_bounded() -> None:
    """Each acquire of the last attempt searches all of them.  An attempt that ends no longer counts."""
    log = Log()
    first = log.take_up(WORKER, attempt=0)
    for attempt in range(1, ATTEMPTS_PER_NAME_MAX):
        log.take_up(WORKER, attempt=attempt)
    assert code(log.try_take_up(WORKER, attempt=ATTEMPTS_PER_NAME_MAX)) == "LimitExceeded"
    first.exit()
    log.take_up(WORKER, attempt=ATTEMPTS_PER_NAME_MAX)


@pytest.mark.parametrize("hold_ms", [0, -1, HOLD_MS_MAX + 1])
def test_hold_time_out_of_range_is_refused(hold_ms: int) -> None:
    worker = Log().take_up(WORKER)
    assert code(worker.hand_off(hold_ms)) == "InvalidRequest"
    assert isinstance(worker.acquire(), Granted)


def test_hand_off_requires_a_detached_session_and_sharing_requires_a_normal_one() -> None:
    log = Log()
    process, worker = log.open(), log.take_up(WORKER)
    assert code(process.hand_off()) == "InvalidRequest"
    assert code(log.apply(HandOff(SessionId(9_999), AttachmentId(9_999), 1_000)).result) == "SessionExpired"
    assert code(log.apply(OpenAttachment(worker.session, OWNER)).result) == "InvalidRequest"
    assert log.apply(CloseAttachment(worker.session, worker.attachment)).closed == [worker.session]


def handed_off(log: Log) -> None:
    worker = log.take_up(WORKER)
    worker.hold("/held")
    worker.hand_off()


def taken_up(log: Log) -> None:
    handed_off(log)
    log.take_up(TRIGGER).acquire("/held")


def replaced(log: Log) -> None:
    taken_up(log)
    log.take_up(OTHER).hold("/other")


def superseded(log: Log) -> None:
    taken_up(log)
    second = log.take_up(OTHER, attempt=2)
    second.acquire("/held")
    second.enter()


@pytest.mark.parametrize("state", [handed_off, taken_up, replaced, superseded])
@pytest.mark.parametrize("changes", [False, True])
def test_snapshot_contains_detached_sessions(state: Callable[[Log], None], changes: bool) -> None:
    """Even if the sessions change hands while the snapshot is written, it has the state at its index."""
    log = Log()
    state(log)
    before = log.machine.digest()
    snapshot = log.machine.begin_snapshot(chunk_bytes=64)
    chunks = snapshot.step(1)
    if changes:
        log.take_up(b"late", attempt=2)
        log.take_up(b"later", attempt=3).acquire("/held")
    while not snapshot.done:
        chunks += snapshot.step(1)
    restored = Machine.restore(chunks)
    assert restored.digest() == before


def test_snapshot_is_unaffected_by_a_concurrent_takeover_of_a_candidates_session() -> None:
    """A row omits an owner that is its attachment's.  That must be the owner at the snapshot's index, not a later one."""
    log = Log()
    worker, called = log.take_up(WORKER), Owner("host-2", 7, "late")
    assert isinstance(worker.call(ElectionEnter("/e", called)).result, Entered)
    before = log.machine.digest()
    snapshot = log.machine.begin_snapshot(chunk_bytes=64)
    chunks = snapshot.step(1)
    log.take_up(TRIGGER, owner=Owner("host-2", 7, "late"))
    while not snapshot.done:
        chunks += snapshot.step(1)
    assert Machine.restore(chunks).digest() == before


def test_process_bound_resources_of_a_detached_session_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """They all end in one entry.  A resent request is answered as before, and any number of locks can pass on."""
    monkeypatch.setattr("coord_core.machine.detached_sessions.PROCESS_ITEMS_MAX", 2)
    log = Log(version=1)
    before = log.take_up(WORKER, name="before the upgrade")
    for number in range(3):
        before.subscribe("lock", f"/{number}")
    log.apply(SetMachineVersion(VERSION_SLICED))
    worker = log.take_up(WORKER)
    worker.subscribe("lock", "/l")
    joined = worker.join()
    assert worker.send(worker.last_request, GroupJoin("/g", b"", OWNER, 0)).result == joined
    assert code(worker.call(Subscribe("lock", "/k")).result) == "LimitExceeded"
    for number in range(3):
        worker.hold(f"/l/{number}")
    worker.hand_off()
    log.take_up(TRIGGER).subscribe("lock", "/k")
    others = log.open()
    for number in range(3):
        others.subscribe("lock", f"/{number}")
