"""Behaviour of the driver that tooz's own tests do not cover."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import pytest
import tooz
from coord_tooz.driver import CoordDriver
from coord_tooz.groups import ToozGroups
from coord_tooz.lock import CoordLock
from coord_tooz.names import lock_path
from tooz import coordination

import coord_core
from coord_core import OutcomeUnknown
from coord_core.testing.real_cluster import RealCluster
from tests.support.databases.selected_engine import new_engine
from tests.support.dev_cluster import Dev
from tests.support.fake_cluster import refusing_address
from tests.support.waiting import until

ROOT = Path(__file__).parents[2]

Start = Callable[..., CoordDriver]


@pytest.fixture
def start(cluster: Dev) -> Iterator[Start]:
    """Start a coordinator; it is stopped at the end."""
    started = []

    def start(member_id: bytes = b"member") -> CoordDriver:
        coordinator = coordination.get_coordinator(cluster.url, member_id, ttl="60s", timeout="60s")
        coordinator.start()
        started.append(coordinator)
        return coordinator

    yield start
    for coordinator in started:
        if coordinator.is_started:
            coordinator.stop()


@pytest.fixture
def group() -> bytes:
    return uuid4().hex.encode()


KILLED_PROGRAM = """
import os, sys, time
from tooz import coordination
coordinator = coordination.get_coordinator(sys.argv[1], b"dying", ttl="15s", timeout="60s")
if os.fork():  # as services do when they have made their coordinator
    os._exit(0)
coordinator.start()
coordinator.join_group(sys.argv[2].encode()).get()
assert coordinator.get_lock(sys.argv[2].encode()).acquire()
print(os.getpid(), flush=True)
time.sleep(300)
"""


@pytest.mark.more
def test_lock_and_membership_of_a_killed_process_end_after_its_ttl(cluster: Dev, start: Start, group: bytes):
    events = []
    coordinator = start()
    coordinator.create_group(group).get()
    coordinator.watch_join_group(group, events.append)
    coordinator.watch_leave_group(group, events.append)
    program = [sys.executable, "-W", "ignore", "-c", KILLED_PROGRAM, cluster.url, group.decode()]
    with subprocess.Popen(program, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        pid = int(process.stdout.readline())
        coordinator.run_watchers()
        os.kill(pid, signal.SIGKILL)
    assert coordinator.get_lock(group).acquire(timeout=90)

    def has_both_events() -> bool:
        coordinator.run_watchers()  # the first call may have reported both events
        return len(events) == 2

    until(has_both_events, what="the end of the membership")
    assert [(type(event), event.member_id) for event in events] == [
        (coordination.MemberJoinedGroup, b"dying"),
        (coordination.MemberLeftGroup, b"dying"),
    ]


def test_member_joins_again_after_a_lost_session(cluster: Dev, start: Start, group: bytes):
    coordinator, other = start(), start(b"other")
    coordinator.create_group(group).get()
    coordinator.join_group(group, {"weight": 1}).get()
    coordinator.update_capabilities(group, {"weight": 2}).get()
    coordinator.watch_elected_as_leader(group, lambda event: None)
    coordinator.run_watchers()
    with coord_core.connect(f"{cluster.url}?ttl=60s&timeout=60s") as operator:
        operator.end_session(coordinator._started_client().session.session_id, force=True)
    assert other.get_members(group).get() == set()
    assert other.get_leader(group).get() is None

    until(lambda: coordinator.heartbeat() and other.get_members(group).get(), "the member")
    assert other.get_member_capabilities(group, b"member").get() == {"weight": 2}
    coordinator.run_watchers()
    assert other.get_leader(group).get() == b"member"


def test_member_that_another_process_has_removed_does_not_join_again(start: Start, group: bytes):
    coordinator, same_id = start(), start()
    coordinator.create_group(group).get()
    coordinator.join_group(group).get()
    same_id.leave_group(group).get()
    with pytest.raises(coordination.MemberNotJoined):
        coordinator.update_capabilities(group, {}).get()
    coordinator.heartbeat()
    assert same_id.get_members(group).get() == set()


def test_delete_group_fails_if_a_process_joins_concurrently(start: Start, group: bytes, monkeypatch: pytest.MonkeyPatch):
    coordinator, other = start(), start(b"other")
    coordinator.create_group(group).get()
    members = coordinator._groups.members

    def then_another_joins(group_id: bytes) -> Any:
        found = members(group_id)
        other.join_group(group_id).get()
        return found

    monkeypatch.setattr(coordinator._groups, "members", then_another_joins)
    with pytest.raises(coordination.GroupNotEmpty):
        coordinator.delete_group(group).get()
    assert other.get_members(group).get() == {b"other"}


def test_ids_can_be_arbitrary_bytes(start: Start):
    member, group, lock = b"host/1:\xff%41", b"a/b\x00 \xc3\xa9%2F", b"/volumes//7/"
    coordinator = start(member)
    coordinator.create_group(group).get()
    coordinator.join_group(group).get()
    coordinator.watch_elected_as_leader(group, lambda event: None)
    coordinator.run_watchers()
    assert group in coordinator.get_groups().get()
    assert coordinator.get_members(group).get() == {member}
    assert coordinator.get_leader(group).get() == member
    with coordinator.get_lock(lock):
        assert not coordinator.get_lock(lock).acquire(blocking=False)


def test_lock_has_a_fencing_token_that_rises(start: Start, group: bytes):
    lock, other = start().get_lock(group), start(b"other").get_lock(group)
    assert lock.token is None
    with ThreadPoolExecutor() as pool, lock:
        first = lock.token
        assert lock.acquired
        assert lock.is_still_owner()
        breaking = pool.submit(other.break_)
        until(lambda: not lock.is_still_owner())
        assert not other.acquire(blocking=False), "the break waits for the holder"
    assert breaking.result()
    with other:
        assert other.token > first
    assert not other.break_()


def test_lock_passes_between_shared_and_exclusive_holders(start: Start, group: bytes):
    """A waiter of either kind gets the lock after a holder of the other kind, with rising fencing tokens."""
    one, other = start().get_lock(group), start(b"other").get_lock(group)
    tokens = []
    for shared in (True, False, True):
        assert one.acquire(shared=shared)
        tokens.append(one.token)
        with ThreadPoolExecutor(1) as executor:
            waiting = executor.submit(other.acquire, shared=not shared)
            assert not other.acquire(shared=not shared, timeout=0.05)
            assert one.release()
            assert waiting.result(60)
        tokens.append(other.token)
        assert other.release()
    assert tokens == sorted({*tokens})


def test_all_shared_waiters_get_the_lock(start: Start, group: bytes):
    """They hold it at the same time: none releases it before all have it."""
    first = start()
    alone, waiting = first.get_lock(group), [start(b"%d" % number).get_lock(group) for number in range(12)]
    assert alone.acquire()
    with ThreadPoolExecutor(len(waiting)) as executor:
        sharing = [executor.submit(lock.acquire, shared=True, timeout=60) for lock in waiting]
        assert not alone.acquire(timeout=0.2)
        assert alone.release()
        assert all(shared.result() for shared in sharing)


@pytest.mark.more
def test_lock_and_membership_survive_the_kill_of_the_leader_node(group: bytes):
    with RealCluster(3, engine=new_engine()) as cluster:
        coordinator = coordination.get_coordinator(cluster.url, b"member", ttl="60s", timeout="60s")
        coordinator.start()
        coordinator.create_group(group).get()
        coordinator.join_group(group).get()
        lock = coordinator.get_lock(group)
        assert lock.acquire()
        cluster.kill(cluster.leader())
        assert coordinator.get_members(group).get() == {b"member"}
        assert lock.is_still_owner()
        assert lock.release()
        assert lock.acquire(timeout=60)
        coordinator.stop()


@pytest.mark.more
def test_driver_works_under_eventlet(cluster: Dev):
    program = [sys.executable, "-W", "ignore", "-m", "tests.coord_tooz.patched", f"{cluster.url}?ttl=60s&timeout=60s"]
    run = subprocess.run(program, cwd=ROOT, capture_output=True, text=True, timeout=180, check=False)
    expected = ["leads eventlet", "worked 0", "worked 1", "worked 2", "stopped"]
    assert run.stdout.splitlines() == expected, run.stderr


def test_coordinator_that_is_not_started_raises_a_clear_error(cluster: Dev):
    coordinator = coordination.get_coordinator(cluster.url, b"member")
    for call in (coordinator.get_groups, coordinator.run_watchers, lambda: coordinator.get_lock(b"lock")):
        with pytest.raises(tooz.ToozError, match=r"call start\(\) first"):
            call()


def test_coordinator_without_a_cluster_raises_in_time():
    coordinator = coordination.get_coordinator(f"coord://{refusing_address()}/app?timeout=50ms", b"member")
    with pytest.raises(coordination.ToozConnectionError, match="no leader was reached"):
        coordinator.start()
    assert not coordinator.is_started


def test_with_block_does_not_raise_if_the_release_is_unconfirmed() -> None:
    """The block's work is already done at that point."""

    def release() -> None:
        raise OutcomeUnknown("no node has confirmed the release")

    handle = SimpleNamespace(acquire=lambda *_: handle, try_acquire=lambda: handle, release=release)
    client: Any = SimpleNamespace(lock=lambda _path: handle)
    with CoordLock(b"lock", client):
        pass
    assert not CoordLock(b"lock", client).release()


@pytest.mark.timeout(60)
@pytest.mark.parametrize("kind", ["value", "semaphore", "election"])
def test_lock_on_a_path_of_another_kind_fails_at_once(cluster: Dev, start: Start, group: bytes, kind: str):
    lock, path = start().get_lock(group), lock_path(group)
    with coord_core.connect(f"{cluster.url}?ttl=60s&timeout=60s") as client:
        uses = {"value": lambda: client.value(path).set(b""), "semaphore": client.semaphore(path, 1).acquire}
        _kept = uses.get(kind, client.election(path).enter)()
        for blocking, shared in product((False, True, 600), (False, True)):
            with pytest.raises(tooz.ToozError, match=f"in use as a {kind}"):
                lock.acquire(blocking, shared=shared)


@pytest.mark.timeout(60)
@pytest.mark.parametrize("blocking", [False, 0.01])
@pytest.mark.parametrize("shared", [False, True])
def test_acquire_times_out_if_the_lock_keeps_switching_between_shared_and_exclusive(blocking: float, shared: bool):
    client = Mock()
    client.lock().acquire.side_effect = coord_core.WrongType("shared", type="read-write lock")
    for handle in (client.read_write_lock().read(), client.read_write_lock().write()):
        handle.acquire.side_effect = coord_core.WrongType("not shared", type="lock")
    assert CoordLock(b"name", client).acquire(blocking, shared=shared) is False


@pytest.mark.timeout(60)
def test_group_creation_times_out_under_constant_contention():
    client = Mock()
    client.value().get.return_value = client.value().compare_and_set.return_value = None
    with pytest.raises(coord_core.Busy):
        ToozGroups(client, "member", 0.01).create(b"group")
