"""Checks the invariants of a state machine between any two entries.  It reads the whole state, so it is slow.

This file reads the private state of the classes in `coord_core.machine`.  Invariants of a single resource are in its own `check`
method.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from itertools import pairwise
from operator import itemgetter
from typing import Any

from coord_core.machine.base.bounds import CALL_BYTES_PER_MEMBER_MAX, SEGMENTS_MAX, SLICE_EVERY_MS, WINDOW_CONTROL_MAX
from coord_core.machine.base.detached_state import ACTORS_KEPT
from coord_core.machine.base.promises import PROMISES_MAX
from coord_core.machine.base.resources import Checked
from coord_core.machine.base.sessions import Attachment
from coord_core.machine.base.timers import Timer
from coord_core.machine.base.versions import VERSION_FIRST, VERSION_MAX, VERSION_SLICED
from coord_core.machine.locks.barriers import Barriers
from coord_core.machine.locks.claims import Claim, Claims, Queued, order_of
from coord_core.machine.locks.limiters import Limiters
from coord_core.machine.locks.read_write import ReadWriteLock, ReadWriteLocks
from coord_core.machine.locks.semaphores import Semaphores
from coord_core.machine.locks.sorted_waiters import SortedWaiters
from coord_core.machine.machine import Machine
from coord_core.machine.parking.jobs import Job, JobQueue
from coord_core.machine.parking.key_queues import KeyQueue, Lot, Piece
from coord_core.machine.parking.waiting_queues import WaitingQueues, has_capacity
from coord_core.protocol.locks import LISTED_KINDS
from coord_core.types import AttachmentId, SubscriptionId
from tests.simulator.job_invariants import check_jobs


def check(machine: Machine) -> None:
    """Raise AssertionError if an invariant is broken."""
    assert VERSION_FIRST <= machine.version <= VERSION_MAX
    attachments = _check_sessions(machine)
    _check_detached_sessions(machine, attachments)
    owners = attachments | _check_ended_clients(machine, attachments)
    _check_locks(machine, owners)
    _check_semaphores(_resource_of_type(machine, Semaphores), owners)
    _check_semaphores(_resource_of_type(machine, ReadWriteLocks), owners)
    _check_limiters(machine, owners)
    _check_barriers(machine, owners)
    for resource in machine._registry.resources:
        if isinstance(resource, Checked):
            resource.check()
    _check_request_windows(machine, attachments)
    _check_streams(machine, owners)
    _check_elections(machine, owners)
    _check_revocations(machine, attachments)
    _check_groups(machine, owners)
    _check_topics(machine, owners)
    _check_parking(machine, owners)
    check_jobs(machine)
    _check_logs(machine)
    _check_names(machine)
    _check_timers(machine)


def _resource_of_type[R](machine: Machine, kind: type[R]) -> R:
    """Return the machine's resource of a type."""
    resources: list[Any] = machine._registry.resources
    return next(resource for resource in resources if isinstance(resource, kind))


def _check_sessions(machine: Machine) -> dict[AttachmentId, Attachment]:
    attachments = {}
    for session in machine._sessions:
        assert session.id <= machine._entry.index
        for number, attachment in session.attachments.items():
            assert number == attachment.number >= attachment.id
            assert attachment.alive, f"attachment {attachment.id} is dead, but not gone"
            assert attachment.session == session.id
            assert attachment.id not in attachments, f"attachment {attachment.id} is in two sessions"
            attachments[attachment.id] = attachment
        assert list(session.attachments) == sorted(session.attachments), "attachments end in the order in which they were opened"
    assert machine._sessions._attachment_count == len(attachments)
    assert {number: found for shard in machine._sessions._attachments for number, found in shard.items()} == attachments
    return attachments


def _check_ended_clients(machine: Machine, attachments: dict[AttachmentId, Attachment]) -> dict[AttachmentId, Attachment]:
    ended, cleanup = machine._sessions.ended, machine._session_cleanup
    assert machine._entry.has_more == bool(ended), "what is left is freed without anybody asking"
    assert not ended.keys() & attachments.keys()
    assert not ended or cleanup._slice == machine.time_ms // SLICE_EVERY_MS, "a machine out of a snapshot frees at other times"
    order = []
    for number, attachment in ended.items():
        how = attachment.ended
        assert how is not None
        assert not attachment.alive
        assert number == attachment.id
        assert how.waits == (attachment in cleanup._waiting)
        assert how.waits or not any(attachment.id in claims._waiting for claims in machine._claimed), "its waits have ended"
        order.append((how.index, attachment.number))
    assert order == sorted(order)
    return ended


def _check_detached_sessions(machine: Machine, attachments: dict[AttachmentId, Attachment]) -> None:
    by_name = machine._detached_sessions._attempts
    in_attempts = [attachment for attempts in by_name.values() for attachment in attempts]
    assert {attachment.id for attachment in in_attempts} == {it.id for it in attachments.values() if it.detached is not None}
    for attachment in attachments.values():
        assert (attachment.number == attachment.id) or attachment.detached is not None, "only what is detached is renumbered"
    for name, attempts in by_name.items():
        assert attempts, f"nobody of {name} is left"
        found = []
        for attachment in attempts:
            detached, session = attachment.detached, machine._sessions.get(attachment.session)
            assert detached is not None
            assert session is not None
            assert attachments[attachment.id] is attachment
            assert detached.attempts is attempts
            assert detached.name == name
            assert session.generation == attachment.number
            assert session.ttl_ms == detached.ttl_ms
            assert len(detached.replaced) <= ACTORS_KEPT
            assert len(detached.promises) <= 2 * PROMISES_MAX, "promises and seals are bounded"
            assert list(session.attachments.values()) == [attachment], f"{name} has two processes"
            found.append(detached)
        assert [each.attempt for each in found] == sorted({each.attempt for each in found}), f"{name}: attempts are out of order"
        assert [each.superseded for each in found] == [True] * (len(found) - 1) + [False] or all(e.superseded for e in found)


def _check_locks(machine: Machine, attachments: dict[AttachmentId, Attachment]) -> None:
    holders: list[Claim] = []
    for path, lock in machine._locks.all():
        if lock.holder is None:
            assert lock.closed is not None, f"{path} has no holder and is not closed"
            assert lock.closed.timer is not None, f"{path} never opens"
        else:
            assert lock.closed is None, f"{path} is held and closed"
            assert 0 < lock.holder.token <= machine._entry.index, f"{path} has no holder"
            holders.append(lock.holder)
        assert not any(claim.token for claim in lock.waiters or ()), f"{path}: a waiter has a token"
    _check_holders_and_waiters(machine._locks, dict(machine._locks.all()), holders, attachments)
    assert not machine._locks._due


def _check_semaphores(semaphores: Semaphores, attachments: dict[AttachmentId, Attachment]) -> None:
    holders: list[Claim] = []
    for path, semaphore in semaphores.all():
        waiters = list(semaphore.waiters or ())
        assert semaphore.holders or waiters or semaphore.is_set, f"{path} is kept for nobody"
        tokens = [claim.token for claim in waiters if order_of(semaphore, claim) is None]
        if isinstance(semaphore, ReadWriteLock):
            tokens = [*semaphore.holders, *tokens]
        assert tokens == sorted(set(tokens)), f"{path}: not in order of arrival"
        assert all(claim.token == token for token, claim in semaphore.holders.items())
        assert all(claim.permits > 0 for claim in (*semaphore.holders.values(), *waiters))
        assert semaphore.taken == sum(claim.permits for claim in semaphore.holders.values())
        if waiters and semaphore.timer is None:
            own_limit = 0 if semaphore.is_set else waiters[0].limit
            limit = min(semaphore.limit, own_limit or semaphore.limit)
            assert semaphore.taken + waiters[0].permits > limit, f"{path}: the first waits for nothing"
            assert semaphore.holders or not own_limit, f"{path}: the first waits for ever"
        holders += semaphore.holders.values()
    _check_holders_and_waiters(semaphores, dict(semaphores.all()), holders, attachments)


def _check_limiters(machine: Machine, attachments: dict[AttachmentId, Attachment]) -> None:
    limiters = _resource_of_type(machine, Limiters)
    for path, limiter in limiters.all():
        full = limiter.capacity * limiter.per_ms
        assert limiter.timer is not None, f"{path} waits for nothing"
        assert limiter.level <= full
        assert limiter.as_of_ms <= machine.time_ms
        assert limiter.waiters or limiter.level < full, f"{path} is full and nobody waits"
        assert limiter.wanted == sum(claim.permits for claim in limiter.waiters or ())
    _check_holders_and_waiters(limiters, dict(limiters.all()), [], attachments)


def _check_barriers(machine: Machine, attachments: dict[AttachmentId, Attachment]) -> None:
    barriers = _resource_of_type(machine, Barriers)
    for path, barrier in barriers.all():
        assert barrier.path == path
        assert 0 < len(barrier.waiters or ()) < barrier.parties, f"{path}: all are there, or nobody"
    _check_holders_and_waiters(barriers, dict(barriers.all()), [], attachments)


def _check_holders_and_waiters(
    claims: Claims[Any], places: Mapping[str, Queued], holders: list[Claim], attachments: dict[AttachmentId, Attachment]
) -> None:
    for place in places.values():
        assert place.waiters is None or len(place.waiters) > 0
        if isinstance(place.waiters, SortedWaiters):
            place.waiters.check()
    waiters = [claim for place in places.values() for claim in place.waiters or ()]
    assert all(claim.timer is None or claim.attachment.detached for claim in holders), "a holder has the timer of a waiter"
    assert all(claim.path == path for path, place in places.items() for claim in place.waiters or ())
    assert all(attachments.get(claim.attachment.id) is claim.attachment for claim in (*holders, *waiters)), "claimed by the dead"
    assert claims.waiters_total == len(waiters)
    for index, found in ((claims._held, holders), (claims._waiting, waiters)):
        assert all(index.values()), "an attachment without claims is still indexed"
        indexed = {(number, request): claim for number, of in index.items() for request, claim in of.items()}
        assert indexed == {(claim.attachment.id, claim.request): claim for claim in found}


def _check_request_windows(machine: Machine, attachments: dict[AttachmentId, Attachment]) -> None:
    in_queues = _waiting_requests(machine)
    for attachment in attachments.values():
        answers, forgotten = attachment.window.answers, attachment.window.forgotten
        waiting = sorted(request for request, answer in answers.items() if answer is None)
        assert waiting == sorted(in_queues[attachment.id]), "what waits is in a queue, and the other way round"
        assert len(answers) <= WINDOW_CONTROL_MAX
        twice = [request for request, answer in answers.items() if answer is not None and request in forgotten]
        assert not twice, f"attachment {attachment.id}: answers {twice} are kept and forgotten"


def _waiting_requests(machine: Machine) -> defaultdict[AttachmentId, list[int]]:
    """Return the requests of each attachment that wait for something."""
    found: defaultdict[AttachmentId, list[int]] = defaultdict(list)
    for claims in machine._claimed:
        for number, waiting in claims._waiting.items():
            found[number] += waiting
    for number, submitted in machine._groups._remote_calls._submitted.items():
        found[number] += [work.request for _, work in submitted.values() if work.request]
    return found


def _check_streams(machine: Machine, attachments: dict[AttachmentId, Attachment]) -> None:
    streams = machine._streams
    found = {number: sub for stream in streams.by_name.values() for number, sub in stream.subscriptions.items()}
    assert found == streams._subscriptions
    assert found == {number: sub for table in streams._of_attachment.values() for number, sub in table.items()}
    assert all(attachments.get(sub.attachment.id) is sub.attachment for sub in found.values()), "the dead are subscribed"
    assert dict(streams.all()) == {f"{kind}:{path}": stream for (kind, path), stream in streams.by_name.items()}
    living = streams.records()
    assert [record.revision for record in living] == sorted(record.revision for record in living)
    assert (streams._count, streams._bytes) == (len(living), sum(record.size for record in living))
    for stream in streams.by_name.values():
        records = stream.left()
        assert stream.subscriptions, "a stream to which nobody is subscribed"
        assert records == [record for record in living if record.stream is stream]
        assert not records or records[0].previous == stream.floor, "whoever has read to the floor can go on"
        assert all(before.revision == after.previous for before, after in pairwise(records)), "a gap in a stream"
        assert stream.last == (records[-1].revision if records else stream.floor)


def _check_elections(machine: Machine, attachments: dict[AttachmentId, Attachment]) -> None:
    found = {}
    for path, election in machine._elections.all():
        assert 0 < election.leader.epoch <= machine._entry.index, f"{path} has no leader"
        assert not any(candidacy.epoch for candidacy in election.waiting.values()), f"{path} has two leaders"
        for candidacy in (election.leader, *election.waiting.values()):
            assert candidacy.path == path
            assert attachments.get(candidacy.attachment.id) is candidacy.attachment, f"a dead candidate of {path}"
            subscribed = SubscriptionId(candidacy.id) in machine._streams._subscriptions
            assert subscribed or not candidacy.attachment.alive, f"a candidate of {path} hears nothing"
            found[candidacy.id] = candidacy
    assert found == {number: candidacy for table in machine._elections._candidacies.values() for number, candidacy in table.items()}


def _check_revocations(machine: Machine, attachments: dict[AttachmentId, Attachment]) -> None:
    """Check that exactly those holders have a revocation for which a successor waits.  Without one, the wait would never end."""
    elections = [(path, it.leader.attachment, it.leader.epoch) for path, it in machine._elections.all() if it.is_revoked]
    locks = [(path, it.holder.attachment, it.holder.token) for path, it in machine._locks.all() if it.holder and it.breaking]
    waited_for = {(path, attachment.id, token) for path, attachment, token in (*elections, *locks) if attachment.alive}
    revoked = set()
    for attachment in attachments.values():
        indexes = [revocation.index for revocation in attachment.revocations.values()]
        assert indexes == sorted(set(indexes)), "an acknowledgement covers all earlier revocations"
        revoked |= {(it.path, attachment.id, it.token) for it in attachment.revocations.values() if it.waits}
    assert revoked == waited_for


def _check_groups(machine: Machine, attachments: dict[AttachmentId, Attachment]) -> None:
    found = {}
    for path, group in machine._groups.all():
        assert group.members, f"{path} is empty"
        assert list(group.members) == sorted(group.members)
        assert group.size == sum(member.size for member in group.members.values())
        for member in group.members.values():
            assert member.path == path
            assert attachments.get(member.attachment.id) is member.attachment, f"a dead member of {path}"
            subscribed = SubscriptionId(member.id) in machine._streams._subscriptions
            assert subscribed or not member.attachment.alive, f"a member of {path} hears nothing"
            found[member.id] = member
        for it in group.members:
            assert group.calls.bytes_of(it) <= CALL_BYTES_PER_MEMBER_MAX, f"{path}: member {it} has more than goes into a frame"
        for number, work in group.calls.by_id.items():
            assert number == work.id
            assert work.done is not None or work.member in group.members, f"{path}: work of one who has left"
            assert not (work.timer and work.begun), f"{path}: work {number} was begun before it was due"
            assert work.submitter is None or attachments.get(work.submitter.id) is work.submitter, f"{path}: work of the dead"
            assert not (work.done is not None and (work.submitter is None or work.request)), f"{path}: nobody asks for {number}"
            assert not (work.is_call and work.submitter and not work.request), f"{path}: nobody waits for {number}"
    calls = {number: work for _, group in machine._groups.all() for number, work in group.calls.by_id.items() if work.submitter}
    submitted = machine._groups._remote_calls._submitted.values()
    assert calls == {number: work for table in submitted for number, (_, work) in table.items()}
    assert found == {number: member for table in machine._groups._members.values() for number, member in table.items()}


def _check_topics(machine: Machine, attachments: dict[AttachmentId, Attachment]) -> None:
    topics, claims = machine._topics, {}
    assert {topic.number: topic for _, topic in topics.all()} == topics.by_number
    assert topics._paths == [path for path, _ in topics.all()]
    for path, topic in topics.all():
        kept, segments = topic.kept, list(topic.kept._segments)
        assert kept.bytes == sum(segment.bytes for segment in segments)
        assert len(segments) <= SEGMENTS_MAX
        assert all(before.first + before.count == after.first for before, after in pairwise(segments)), f"{path} has a gap"
        assert all(segment.count > 0 and segment.first_ms <= segment.last_ms for segment in segments)
        assert not segments or segments[-1].first + segments[-1].count == kept.end
        assert len(segments) < 2 or kept.bytes <= kept.retention.bytes, f"{path} keeps too much"
        if topic.timer is None and kept.expires_at_ms() is not None:
            is_unread = any((group.committed or 0) < segments[0].first + segments[0].count for group in topic.groups.values())
            assert is_unread, f"{path} will not age"
            assert topics._keeps_unread(topic), f"{path} outlasts its chosen age"
        for name, group in topic.groups.items():
            assert group.committed is not None or group.claim is not None, f"group {name} of {path} remembers nothing"
            assert group.committed is None or 0 <= group.committed <= kept.end
            if group.claim is not None:
                assert (group.claim.path, group.claim.group) == (path, name)
                assert attachments.get(group.claim.attachment.id) is group.claim.attachment, f"{path} is claimed by the dead"
                claims[path, name] = group.claim
    assert claims == {(it.path, it.group): it for table in topics._consumer_groups._claims.values() for it in table.values()}


def _check_parking(machine: Machine, attachments: dict[AttachmentId, Attachment]) -> None:
    parking, lots, queues = machine._parking, machine._parking.lots, machine._parking.queues()
    assert lots == dict(machine._names.of_type(Lot))
    assert not machine._entry.awaited_locks.changed
    _check_waiting_queues(parking.tables.by_lock, [queue for _, queue in queues])
    calling = {queue.lock_path for _, queue in queues if queue.called}
    claims, all_queues = {}, [*queues, *machine._names.of_type(JobQueue)]
    for path, lot in lots.items():
        group = lot.groups.get("consumer")
        assert lot.queues or (group is not None and group.claim is not None), f"{path} is kept for nobody"
        assert {queue.name: queue for queue in lot.queues.values()} == {name: it for name, it in all_queues if it.path == path}
        _check_parked_message_index(lot)
        if group is not None and group.claim is not None:
            assert attachments.get(group.claim.attachment.id) is group.claim.attachment, f"{path} is consumed by the dead"
            claims[path, "consumer"] = group.claim
    assert claims == {(it.path, it.group): it for table in parking._consumer_groups._claims.values() for it in table.values()}
    for name, queue in queues:
        assert queue.name == name
        _check_parked_queue(machine, queue, calls_later=machine.version >= VERSION_SLICED and queue.lock_path in calling)
    pieces = [piece for _, queue in all_queues for piece in queue.pieces.values() if not piece.committed]
    assert (parking.tables.pieces, parking.tables.bytes) == (len(pieces), sum(piece.size for piece in pieces))


def _check_waiting_queues(found: Mapping[str, Mapping[str, WaitingQueues]], queues: list[KeyQueue]) -> None:
    places: defaultdict[tuple[str, str], list[KeyQueue]] = defaultdict(list)
    for queue in queues:
        places[queue.lock_path, queue.path].append(queue)
        assert [piece.granted for piece in queue.called.values()] == [True] * queue.granted + [False] * (
            len(queue.called) - queue.granted
        )
    assert {(lock, path) for lock, of_lots in found.items() for path in of_lots} == places.keys(), "a lock is watched for no queue"
    assert all(found.values())
    for (lock, path), here in places.items():
        waiting_queues = found[lock][path]
        assert waiting_queues.count == len(here)
        assert waiting_queues.called == {
            queue.key: queue for queue in here if not all(piece.granted for piece in queue.called.values())
        }
        waiting = [(len(queue.called), queue.permits, queue.waiting[0].position, queue) for queue in here if queue.waiting]
        assert list(waiting_queues.waiting.since()) == sorted(waiting, key=itemgetter(0, 1, 2))


def _check_parked_message_index(lot: Lot) -> None:
    assert [key for (key,) in lot.keys.since()] == sorted(lot.queues)
    pieces = [piece for queue in lot.queues.values() for piece in queue.pieces.values()]
    kept = [piece for piece in pieces if not piece.committed]
    assert (lot.pieces, lot.bytes) == (len(kept), sum(piece.size for piece in kept))
    assert lot.offsets == sorted(lot.deliveries)
    delivered = {piece.delivery: piece for piece in kept if piece.delivery is not None}
    assert {offset: piece for offset, (_, piece) in lot.deliveries.items()} == delivered
    assert all(offset < lot.end for offset in lot.deliveries)
    assert all(delivered.get(piece.delivery) is piece for piece in pieces if piece.stalled)
    assert all(queue.stalled == sum(piece.stalled for piece in queue.pieces.values()) for queue in lot.queues.values())
    assert lot.stalled == sum(piece.stalled for piece in pieces)
    assert list(lot.segments) == sorted(lot.segments)
    for number, found in lot.segments.items():
        places = [piece.offset for piece in kept if piece.segment == number]
        assert len(set(places)) == len(places) == found.left > 0, "a segment exists for the pieces that use it"
        assert all(place < found.end for place in places)
    assert {piece.segment for piece in kept} == set(lot.segments)


def _check_parked_queue(machine: Machine, queue: KeyQueue, *, calls_later: bool) -> None:
    assert queue.pieces, f"a key queue of {queue.path} is empty"
    expired = [piece for piece in queue.pieces.values() if piece.expired]
    everything = [*queue.waiting, *queue.called.values(), *expired]
    assert sorted(piece.id for piece in everything) == sorted(queue.pieces)
    assert all(queue.pieces[name] is piece and name == piece.id for name, piece in queue.called.items())
    positions = [piece.position for piece in queue.waiting]
    assert positions == sorted(set(positions)), "pieces wait in order"
    offsets = [piece.delivery for piece in queue.called.values()]
    assert offsets == sorted(offsets, key=lambda offset: offset or 0), "pieces are called in order"
    assert not any(piece.granted or piece.committed or piece.expired or piece.delivery is not None for piece in queue.waiting)
    for piece in queue.called.values():
        assert piece.delivery is not None
        assert not (piece.granted and piece.committed), f"{piece.id} keeps a place that it does not need"
        assert (piece.timer is not None) == piece.committed
    assert not any(piece.committed or piece.timer for piece in expired)
    lock = machine._names.look_up(queue.lock_path)
    stuck = queue.waiting and has_capacity(lock, len(queue.called), queue.permits) and not calls_later
    assert not stuck, f"{queue.waiting[0].id} waits for {queue.lock_path}, which has room"


def _check_logs(machine: Machine) -> None:
    logs = {number: topic.kept for number, topic in machine._topics.by_number.items()}
    segments = {number: found for lot in machine._parking.lots.values() for number, found in lot.segments.items()}
    assert len(logs) + len(segments) == len(logs | segments), "two logs have one number"
    assert dict(machine.logs) == logs | segments


def _check_names(machine: Machine) -> None:
    values = machine._values.all()
    resources = machine._registry.resources
    paths = [path for resource in resources for path, _ in machine._names.of_type(resource.named)]
    assert len(machine._names) == sum(map(len, machine._names.shards())) == len(paths), "a name is bound to nothing"
    kinds = Counter({kind: len(names) for kind, names in machine._names.by_kind.items() if names})
    assert kinds == Counter(resource.kind for shard in machine._names.shards() for resource in shard.values())
    for kind in LISTED_KINDS:
        named = [path for shard in machine._names.shards() for path, resource in shard.items() if resource.kind == kind]
        assert list(machine._names.in_order(kind, "")) == sorted(named), f"the index of {kind}s has other names"
    contended = [path for shard in machine._names.shards() for path, it in shard.items() if isinstance(it, Queued) and it.waiters]
    assert list(machine._names.contended.since("")) == sorted(contended), "the index of waiters has other names"
    assert machine._names._bytes == sum(len(path.encode()) for path in paths)
    assert machine._values._count == len(values)
    assert machine._values._bytes == sum(len(value.content) for _, value in values)


def _check_timers(machine: Machine) -> None:
    for timer in _timers(machine):
        assert timer.on_due is not None, "a timer in use has fired or was cancelled"
    assert len(machine._timers) == len(list(_timers(machine))), "a timer is set for nothing"
    items = list(machine._timers.ordered.since())
    assert len(machine._timers) == len(items)
    assert items == sorted(items)
    assert not items or machine._timers.quiet_until_ms <= items[0][0], "a timer would fire late"
    assert all(item == (*item[2].row(), item[2]) and item[2].on_due is not None for item in items)


def _timers(machine: Machine) -> Iterator[Timer]:
    for claims in machine._claimed:
        indexed = (*claims._waiting.values(), *claims._held.values())
        yield from (claim.timer for of in indexed for claim in of.values() if claim.timer is not None)
    named = (getattr(resource, "timer", None) for shard in machine._names.shards() for resource in shard.values())
    yield from (timer for timer in named if timer is not None)
    yield from (lock.closed.timer for _, lock in machine._locks.all() if lock.closed is not None and lock.closed.timer is not None)
    yield from (it.timer for of in machine._elections._candidacies.values() for it in of.values() if it.timer is not None)
    yield from (piece.timer for piece in _parked_messages(machine) if piece.timer is not None)
    yield from (job.collecting for _, job in machine._names.of_type(Job) if job.collecting is not None)
    yield from (election.leaving for _, election in machine._elections.all() if election.leaving is not None)
    calls = (work for _, group in machine._groups.all() for work in group.calls.by_id.values())
    yield from (work.timer for work in calls if work.timer is not None)


def _parked_messages(machine: Machine) -> Iterator[Piece]:
    return (piece for _, queue in machine._parking.queues() for piece in queue.pieces.values())
