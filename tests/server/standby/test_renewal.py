"""After a database has lost writes: how long the cluster waits, and what stays closed after that."""

import random
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from coord_core import Detached, connect_async
from coord_core.client.client import AsyncClient
from coord_core.errors import LostTail
from coord_core.machine import Machine
from coord_core.machine.base.bounds import NUMBER_MAX
from coord_core.protocol.commands import KEEPS_ANSWER, Attempt, CloseSession, ExpireSession, HandOff, OpenDetached, OpenSession
from coord_core.protocol.elections import ElectionTransfer
from coord_core.protocol.locks import Granted, LockBreak
from coord_core.protocol.queries import PathInfo, PathState
from coord_core.protocol.results import Failed, NotGranted
from coord_core.server.standby import renewal
from coord_core.server.standby.renewal import end_sessions, wait_for_leases_ms
from coord_core.types import LogIndex
from tests.machine.driver import OWNER, Log, Process
from tests.simulator.disks.shared_memory import SharedMemory, SharedMemoryStorage
from tests.simulator.invariants import check
from tests.support.servers import Nodes
from tests.support.waiting import until_async

WAIT_MS, LONG_MS = 15_000, 600_000
HTTP = f"/x/http-{'0' * 32}"
FIRST = Attempt(1)

#: For each kind of resource at "/x": how to acquire it without waiting, and how to read its fencing token.
KINDS: dict[str, tuple[Callable[[Process], object], Callable[[Log], int]]] = {
    "lock": (lambda process: process.acquire("/x", 0), lambda log: log.lock("/x").holder.token),
    "permit": (lambda process: process.take(1, 1, 0, "/x"), lambda log: log.semaphore("/x").holders[0].token),
    "writer": (
        lambda process: process.ask_to(writes=True, wait_ms=0, path="/x"),
        lambda log: log.read_write("/x").holders[0].token,
    ),
    "leader": (lambda process: process.enter("/x"), lambda log: log.election("/x").leader.epoch),
}


def detached(log: Log, name: str = "job", limit_ms: int = WAIT_MS, attempt: Attempt = FIRST, ttl_ms: int = LONG_MS) -> Process:
    opened = log.apply(OpenDetached(name, attempt, ttl_ms, OWNER, b"a", lease_ms_max=limit_ms)).result
    return Process(log, opened.session, opened.attachment)


def renew(log: Log) -> int:
    """Continue with a new cluster, which starts from a snapshot.  Return an index above all of the old cluster."""
    first = LogIndex(log.index + 1_000_000)
    end_sessions(log.machine, first, WAIT_MS)
    check(log.machine)
    snapshot, chunks = log.machine.begin_snapshot(), []
    while not snapshot.done:
        chunks += snapshot.step(NUMBER_MAX)
    log.machine.end_snapshot()
    restored = Machine.restore(chunks)
    assert restored.digest() == log.machine.digest()
    log.machine, log.index = restored, restored.index
    return first


def held_ms(log: Log, process: Process) -> int:
    return log.machine.session(process.session).detached.held_until_ms - log.machine.time_ms


@pytest.mark.parametrize(("replication", "ttl_s"), [("asynchronous", 15), ("synchronous", 600), ("", 600)])
async def test_lease_is_limited_on_an_asynchronous_database(tmp_path: Path, replication: str, ttl_s: int) -> None:
    nodes = Nodes(tmp_path, engine=SharedMemory())
    config = nodes.config
    option = replication and f"?coord_replication={replication}"
    nodes.config = lambda name: replace(config(name), engine=f"postgresql://shared/memory{option}")
    try:
        await nodes.start("a")
        url = f"{nodes.url()}?ttl=600s"
        async with connect_async(url) as plain, AsyncClient(url, detached=Detached("/job")) as job:
            for client in (plain, job):
                await client.value("/x").set(b"")
                assert client.session.ttl == ttl_s
            renewed = await plain._core.driver().renew(job.session.session_id, job.session.attachment_id)
            assert renewed.ttl_ms == ttl_s * 1000
            assert [row.ttl_ms for row in (await plain.list_sessions()).rows] == [LONG_MS, LONG_MS]
    finally:
        await nodes.stop_all()


class LossyStorage(SharedMemoryStorage):
    """Reports lost writes as soon as it has a cluster."""

    load_remains = SharedMemoryStorage.load

    def load(self) -> None:
        if self.load_remains() is not None:
            raise LostTail("lost by the test")

    def renew(self, *_: object) -> None:
        raise AssertionError("the wait is not over")


@pytest.mark.parametrize(("version", "wait_s"), [(3, 30), (4, 15)])
async def test_wait_after_lost_writes_covers_http_leases_on_older_versions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, version: int, wait_s: int
) -> None:
    """Before version 4, a lost session had its whole TTL, also on an asynchronous database."""
    monkeypatch.setattr(SharedMemory, "open", lambda engine: LossyStorage(engine))
    monkeypatch.setattr(renewal, "machine_of", lambda _: (Log(version=version).machine, []))
    nodes = Nodes(tmp_path, engine=SharedMemory())
    config = nodes.config
    nodes.config = lambda name: replace(config(name), engine="postgresql://shared/memory?coord_replication=asynchronous")
    try:
        await nodes.start("a")
        announced = await until_async(lambda: re.search(r"In (\d+) s, when all leases have ended", caplog.text), "the wait")
        assert int(announced[1]) == wait_s
    finally:
        await nodes.stop_all()


def test_wait_after_lost_writes_is_not_extended_by_sessions_with_a_lease_limit() -> None:
    log = Log()
    log.apply(OpenSession(LONG_MS, OWNER, lease_ms_max=WAIT_MS))
    detached(log).hold()
    assert wait_for_leases_ms(log.machine, WAIT_MS) == WAIT_MS


@pytest.mark.parametrize("open_it", [lambda log: log.open(LONG_MS), lambda log: detached(log, limit_ms=0)])
def test_wait_after_lost_writes_covers_a_session_without_a_lease_limit(open_it: Callable[[Log], Process]) -> None:
    """It may have taken any lock in the lost writes."""
    log = Log()
    open_it(log).hold()
    assert wait_for_leases_ms(log.machine, WAIT_MS) == LONG_MS


def test_long_http_lease_extends_the_wait_only_if_it_may_have_lost_a_grant() -> None:
    log = Log()
    detached(log, f"/value{HTTP}", 0, KEEPS_ANSWER)
    detached(log, HTTP, 0).hold("/x")
    assert wait_for_leases_ms(log.machine, WAIT_MS) == WAIT_MS
    detached(log, f"/other{HTTP}", 0).acquire("/x")
    assert wait_for_leases_ms(log.machine, WAIT_MS) == LONG_MS


@pytest.mark.parametrize("kind", KINDS)
def test_long_lease_keeps_its_resource_after_lost_writes_with_a_new_fencing_token(kind: str) -> None:
    take, token_of = KINDS[kind]
    log = Log()
    holder = detached(log, HTTP)
    take(holder)
    log.open().hold("/other")
    first = renew(log)
    assert log.machine.session_ids() == [holder.session]
    assert token_of(log) > first
    assert held_ms(log, holder) == LONG_MS - WAIT_MS
    assert isinstance(holder.acquire("/more"), Failed)
    rival = log.open()
    assert isinstance(rival.acquire("/other", 0), Granted)
    answer = take(rival)
    assert isinstance(answer, NotGranted) or not answer.epoch


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("by", ["holder", "operator", "time"])
def test_resource_that_stays_held_after_lost_writes_is_freed_when_its_session_ends(kind: str, by: str) -> None:
    log = Log()
    holder = detached(log)
    KINDS[kind][0](holder)
    renew(log)
    commands = {
        "holder": CloseSession(holder.session, holder.attachment),
        "operator": CloseSession(holder.session),
        "time": ExpireSession(holder.session, holder.attachment),
    }
    log.apply(commands[by])
    assert log.machine.query(PathInfo("/x")) == PathState("")


def test_lost_writes_cancel_pending_lock_breaks_and_leadership_transfers() -> None:
    log = Log()
    holder, operator = detached(log), log.open()
    token, epoch = holder.hold(), holder.enter().epoch
    operator.call(LockBreak("/l", token, "it hangs", OWNER, waits=True))
    operator.call(ElectionTransfer("/e", epoch, operator.enter().candidate))
    renew(log)
    assert list(log.machine.revocations(holder.session)) == []
    assert log.lock("/l").holder.session == log.election().leader.session == holder.session


def test_handed_off_session_keeps_its_deadline_after_repeated_lost_writes() -> None:
    log = Log()
    run = detached(log)
    run.hold()
    log.apply(HandOff(run.session, run.attachment, 3_600_000))
    renew(log)
    log.wait(600_000)
    renew(log)
    assert held_ms(log, run) == 3_000_000


def test_fencing_token_is_not_reused_after_lost_writes() -> None:
    log = Log()
    before = detached(log, attempt=Attempt(7))
    before.hold()
    renew(log)
    after = detached(log, attempt=Attempt(7))
    assert after.session != before.session
    assert after.hold() == log.index


@pytest.mark.quick(5)
@pytest.mark.parametrize("seed", range(30))
def test_only_long_detached_sessions_keep_their_resources_after_lost_writes(seed: int) -> None:
    rng, log = random.Random(seed), Log()
    long = [detached(log, f"job {number}") for number in range(3)]
    processes = [*long, detached(log, "short", ttl_ms=WAIT_MS), log.open(), log.open(LONG_MS)]
    paths = [f"/lock/{number}" for number in range(5)]
    for _ in range(25):
        process = rng.choice(processes)
        rng.choice(
            [
                lambda it: it.acquire(rng.choice(paths), rng.choice((None, 5_000))),
                lambda it: it.take(rng.randint(1, 2), 3),
                lambda it: it.ask_to(writes=rng.random() < 0.3),
                lambda it: it.enter(),
                lambda it: it.join(),
            ]
        )(process)
    sessions = {process.session for process in long}
    before = {path: holder.session for path in paths if (holder := log.lock(path).holder) and holder.session in sessions}
    permits = {party.session for party in log.semaphore().holders} & sessions
    first = renew(log)
    after = {path: holder.session for path in paths if (holder := log.lock(path).holder)}
    assert after == before
    assert permits <= {party.session for party in log.semaphore().holders} <= sessions
    assert all(party.token > first for party in (*log.semaphore().holders, *log.read_write().holders))
    assert log.members() == []
