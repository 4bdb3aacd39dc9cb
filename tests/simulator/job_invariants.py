"""The invariants of parked jobs and their rooms, for `invariants`.  This file reads the private state of the scheduler."""

from collections import Counter, defaultdict
from operator import attrgetter

from coord_core.machine.base.bounds import DELAYED_TURNS_MAX, RATE_MISSES_MAX, SLICE_EVERY_MS
from coord_core.machine.machine import Machine
from coord_core.machine.parking.jobs import CONTEST, Job, JobQueue, contest_path, delayed_path
from coord_core.machine.parking.lock_order import entries_of
from coord_core.machine.parking.rooms import Room
from coord_core.protocol.jobs import RATE


def check_jobs(machine: Machine) -> None:
    """Raise AssertionError if an invariant is broken."""
    names, rooms, scheduler = machine._names, machine.parking.rooms.by_path, machine.parking.scheduler
    jobs = [job for _, job in names.of_type(Job)]
    queues = [queue for _, queue in names.of_type(JobQueue)]
    assert {job.name: job for job in jobs} == {job.name: job for queue in queues for job in queue.pieces.values()}
    assert {room.name: room for room in rooms.values()} == dict(names.of_type(Room))
    assert scheduler.needs_bytes == sum(job.terms.size + len(job.done) + len(job.label) + len(job.title) for job in jobs)
    assert {each[-1] for each in scheduler._by_label.since()} == {job for job in jobs if job.label and job.delivery is None}
    by_done = defaultdict(set)
    for job in jobs:
        _check_job(job)
        if job.done and job.id in job.queue.called:
            by_done[job.done].add(job)
    assert scheduler._by_done == by_done
    listed = [job for job in jobs if job is job.queue.first or job.id in job.queue.called]
    assert list(scheduler._lock_order._entries.since()) == sorted(entry for job in listed for entry in entries_of(job))
    for queue in queues:
        _check_queue(queue)
    _check_counts(rooms, jobs)
    _check_lines(rooms, jobs)
    for room in rooms.values():
        _check_room_is_served(machine, room)


def _check_queue(queue: JobQueue) -> None:
    assert queue.pieces, f"{queue.key} is empty"
    assert all(job.queue is queue and job.id == name for name, job in queue.pieces.items())
    assert queue.waiting == sorted(
        (job for job in queue.pieces.values() if job.delivery is None), key=attrgetter("position", "number")
    )
    assert queue.called == {name: job for name, job in queue.pieces.items() if job.delivery is not None and not job.expired}
    assert queue.first is queue.next_job(), f"the next job of {queue.key} waits in no line"


def _check_job(job: Job) -> None:
    progress = job.progress
    assert bool(progress.room) == (job is job.queue.first)
    assert progress.room or not progress.is_stalled
    assert progress.is_stalled or not progress.behind
    if progress.is_delayed:
        assert all((progress.in_rate_lane, progress.claims, not progress.is_firm, job.id in job.queue.called))
    if progress.contest:
        assert progress.contest == contest_path(job)
        assert progress.room in [job.terms.needs[index].path for index in progress.contested], "others wait behind it in vain"
        assert not progress.is_stalled
    if job.delivery is None:
        assert not any((job.committed, job.expired, progress.is_late))
        assert bool(progress.claims) == progress.is_firm == (job.collecting is not None), "a job collects for a limited time"
        assert progress.contest or not progress.claims
    elif job.expired:
        assert not any((job.committed, job.timer, job.collecting, progress.claims, progress.is_late))
    else:
        assert job.collecting is None
        assert progress.claims in (0, 0 if progress.is_late else len(job.terms.needs))
        assert (job.timer is not None) == bool(progress.claims or job.committed), f"the turn of {job.id} never ends"


def _check_counts(rooms: dict[str, Room], jobs: list[Job]) -> None:
    claimed, firm = Counter[str](), Counter[str]()
    for job in jobs:
        claims = {need.path: need.amount for need in job.terms.needs[: job.progress.claims]}
        if job.progress.is_delayed:
            claims = {need.path: need.amount for need in job.terms.needs if need.kind == RATE} | {delayed_path(job.route): 1}
        if claims and job.route and job.delivery is not None:
            claims[job.route] = 1
        if job.progress.contest:
            claims[job.progress.contest] = 1
        claimed.update(claims)
        if job.progress.in_rate_lane and job.delivery is not None and job.progress.early_returns < RATE_MISSES_MAX:
            claims = {need.path: need.amount for need in job.terms.needs if need.kind != RATE}
        firm.update(claims if job.progress.is_firm else {})
    assert all(claimed[delayed_path(job.route)] <= DELAYED_TURNS_MAX for job in jobs)
    late = Counter(job.route for job in jobs if job.progress.is_late)
    for field, counts in (("claimed", claimed), ("firm", firm), ("late", late)):
        assert {path: getattr(room, field) for path, room in rooms.items() if getattr(room, field)} == counts, field


def _check_lines(rooms: dict[str, Room], jobs: list[Job]) -> None:
    lines: defaultdict[tuple[str, str], defaultdict[str, list[Job]]] = defaultdict(lambda: defaultdict(list))
    heads = defaultdict(list)
    for job in sorted(jobs, key=attrgetter("progress.rank")):
        if job.progress.room:
            lines[job.progress.room, job.route][job.terms.group or job.queue.name].append(job)
        if job.progress.is_stalled:
            heads[job.stalled_in].append((job.progress.rank, job))
    assert {(path, route): line.groups for path, room in rooms.items() for route, line in room.lines.items()} == lines
    for (path, route), groups in lines.items():
        places = sorted((group[0].progress.place, group[0]) for group in groups.values())
        assert list(rooms[path].lines[route].places.since()) == places
        if not places[0][1].progress.is_stalled:
            heads[path].append(places[0])
    assert {path: list(room.heads.since()) for path, room in rooms.items() if room.heads} == {
        path: sorted(found) for path, found in heads.items()
    }


def _check_room_is_served(machine: Machine, room: Room) -> None:
    """No job waits without a reason, and nothing is remembered without one."""
    rooms, job = machine.parking.rooms, room.first
    assert room.is_wanted or room.timer is not None, f"{room.path} is kept for nobody"
    assert room.late or not room.backoff_ms, f"{room.path} is slow without a late turn"
    assert room.claimed or room.pace is None
    if rooms.paused_ms(room.path):
        assert room.timer is not None, f"the pause of {room.path} never ends"
        assert room.timer.deadline_ms <= room.paused_until_ms
    if job is None or (room.timer is not None and room.timer.deadline_ms <= machine.time_ms + SLICE_EVERY_MS):
        return
    if room.path == job.progress.behind:
        earlier = machine._names.look_up(room.path)
        assert earlier.id in earlier.queue.called, f"{job.id} waits for a turn that has ended"
        return
    if room.path == job.route:
        assert not rooms.takes_turns(room.path), f"{job.id} waits for {room.path}, which takes turns"
        return
    if room.path.startswith(CONTEST):
        assert room.claimed == 1, f"{job.id} waits behind nobody"
        return
    is_behind_pieces = job.terms.ordered and machine.parking.tables.has_pieces_for(job.queue.path, room.path)
    if rooms.paused_ms(room.path) or is_behind_pieces:
        return
    need = next(need for need in job.terms.needs if need.path == room.path)
    wait_ms = machine.parking.scheduler.wait_ms(need)
    if need.kind == RATE:
        assert room.timer is not None or room.firm, f"{job.id} waits for {room.path} for ever"
    else:
        # If another caller has created the semaphore with a higher limit, the line is served when the claims end.
        is_other = room.claimed and getattr(machine._names.look_up(need.path), "limit", None) != need.limit
        assert wait_ms is None or is_other, f"{job.id} waits for {room.path}, which has room"
