"""Generated outages: a wait goes on if, and only if, nothing was held.  It keeps its own timeout, and has one outcome."""

import random

import pytest

from coord_core.errors import CoordError
from coord_core.protocol.barriers import BarrierWait
from coord_core.protocol.commands import OpenSession
from coord_core.protocol.limiters import RateAcquire
from coord_core.protocol.locks import Granted, LockAcquire
from coord_core.protocol.messages import Submit
from coord_core.protocol.read_write import ReadWriteAcquire
from coord_core.protocol.results import Failed, NotGranted
from coord_core.protocol.semaphores import SemaphoreAcquire
from coord_core.protocol.values import ValueSet
from tests.client.script import OWNER, TTL_MS, Script, calls_of, command_of, session_opened

RESUMED = [
    lambda path, wait_ms: LockAcquire(path, wait_ms, OWNER),
    lambda path, wait_ms: SemaphoreAcquire(path, wait_ms, OWNER, 1, 2),
    lambda path, wait_ms: ReadWriteAcquire(path, wait_ms, OWNER, True),
    lambda path, wait_ms: RateAcquire(path, wait_ms, 1, 1, 1_000, 1),
]
FAILING = [
    lambda path: BarrierWait(path, None, OWNER, 2),
    lambda path: LockAcquire(path, 0, OWNER),
    lambda path: ValueSet(path, b""),
]


@pytest.mark.quick(20)
@pytest.mark.parametrize("seed", range(100))
def test_waits_through_outages(seed):
    rng, script = random.Random(seed), Script()
    script.opened()
    holds = rng.choice(["", "", "", "grant", "more"])
    script.session.holds_more = lambda: holds == "more"
    if holds == "grant":
        script.acquire("/held")
        script.answer(*script.take(), Granted(1))
    began_ms, grace_ms = script.now_ms, script.session.config.acquire_grace_ms
    waits = [rng.choice(RESUMED)(f"/{n}", rng.choice([None, rng.randint(TTL_MS, 8 * TTL_MS)])) for n in range(rng.randint(1, 6))]
    calls = {script.session.call(wait, began_ms): wait for wait in waits}
    others = [script.session.call(make(f"/other/{n}"), began_ms) for n, make in enumerate(FAILING)]
    sent, cancelled = script.take(), set()

    for session in range(101, 101 + rng.randint(1, 3)):
        if rng.random() < 0.5 and sent:
            script.answer(sent[0], Failed("SessionExpired", "it has ended", {}))
        script.cut()
        script.sleep(rng.randint(TTL_MS, 2 * TTL_MS))
        assert all(call in script.outcomes for call in others)
        if holds:
            assert all(isinstance(script.outcomes[call], CoordError) for call in calls)
            assert script.session.losses == 1
            return
        if rng.random() < 0.3:
            cancelled.add(call := rng.choice(list(calls)))
            script.session.cancel(call, script.now_ms)
            script.take()
        if not (sent := reconnect(script, session) if calls.keys() - script.outcomes.keys() else []):
            break
        left = {call: wait for call, wait in calls.items() if call not in script.outcomes}
        for wait, again in zip(left.values(), calls_of(sent), strict=True):
            rest_ms = wait.wait_ms and max(1, began_ms + wait.wait_ms - script.now_ms)
            assert (again.session, again.operation.path, again.operation.wait_ms) == (session, wait.path, rest_ms)

    for call, wait in calls.items():
        is_over = call in cancelled or (wait.wait_ms is not None and script.now_ms >= began_ms + wait.wait_ms + grace_ms)
        assert type(script.outcomes.get(call)) is (NotGranted if is_over else type(None))
    assert script.session.losses == 0


def reconnect(script, session):
    """Let the client open its next session, and return what it sends then."""
    script.session.connection_failed(script.at, script.now_ms)
    script.at = ""
    while not script.at:
        script.sleep(1)
    sent = [each for each in script.connect() if isinstance(each, Submit) and isinstance(command_of(each), OpenSession)]
    return script.answer(*sent, session_opened(session)) if sent else []
