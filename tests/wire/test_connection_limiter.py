"""Which connection is evicted if too many have not completed their handshake."""

import heapq
import itertools
import random
import time
from collections import Counter
from collections.abc import Callable

import pytest

from coord_core.client.session.leader_link import LeaderLink, Phase
from coord_core.client.session.settings import SessionConfig
from coord_core.errors import Busy, CoordError
from coord_core.protocol.base import Owner
from coord_core.wire.connection_limiter import PROTECTED_S, STARTED_FACTOR, ConnectionLimiter, source_of


class Caller:
    def __init__(self) -> None:
        self.refusal: CoordError | None = None

    def refuse(self, error: CoordError) -> None:
        self.refusal = error


def test_oldest_connection_is_evicted_at_the_limit_unless_all_connections_are_recent(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of many clients that connect at once, the first ones get in.  Silent ones are evicted soon."""
    now = 100.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    waiting, callers = ConnectionLimiter("callers are silent"), [Caller() for _ in range(5)]
    for caller in callers[:3]:
        waiting.add(caller, 2)
    assert [caller.refusal is not None for caller in callers[:3]] == [False, False, True]
    now += PROTECTED_S
    waiting.add(callers[3], 2)
    assert isinstance(callers[0].refusal, Busy)
    waiting.discard(callers[1])
    waiting.add(callers[4], 2)
    assert [callers[number].refusal for number in (1, 3, 4)] == [None, None, None]
    assert len(waiting) == 2


def test_connection_whose_handshake_has_started_is_protected_for_longer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the next connection would evict it and waste that work."""
    now = 100.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    waiting, callers = ConnectionLimiter("callers are silent"), [Caller() for _ in range(5)]
    assert all(waiting.add(caller, 2) for caller in callers[:2])
    waiting.start(callers[0])
    now += PROTECTED_S
    assert waiting.add(callers[2], 2)
    assert not waiting.add(callers[3], 2)
    assert [caller.refusal is not None for caller in callers] == [False, True, False, True, False]
    waiting.start(callers[1])
    waiting.start(callers[2])
    assert len(waiting) == 2
    now += PROTECTED_S * (STARTED_FACTOR - 1)
    assert waiting.add(callers[4], 2)
    assert callers[0].refusal is not None


def test_newest_connection_is_never_evicted_if_the_protection_time_is_zero():
    """Also where it is the only one whose handshake has not started."""
    waiting, callers = ConnectionLimiter("callers are silent", protected_s=(0.0, 0.0)), [Caller() for _ in range(5)]
    for caller in callers:
        assert waiting.add(caller, 2)
        waiting.start(caller)
    assert [caller.refusal is None for caller in callers] == [False, False, False, True, True]


@pytest.mark.parametrize("has_started", [False, True], ids=["silent", "in TLS"])
def test_one_address_cannot_keep_others_out(has_started: bool) -> None:
    """This holds even while its connections are protected from each other."""
    waiting = ConnectionLimiter("callers are silent")
    greedy, others = [Caller() for _ in range(20)], [Caller() for _ in range(5)]
    for caller in greedy:
        waiting.add(caller, 10, "10.0.0.1")
        if has_started:
            waiting.start(caller)
    assert all(waiting.add(caller, 10, f"10.0.1.{number % 2}") for number, caller in enumerate(others))
    assert [caller.refusal for caller in others] == [None] * 5
    assert sum(caller.refusal is None for caller in greedy) == 5


def test_oldest_connection_is_evicted_if_each_address_has_one(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 100.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    waiting, callers = ConnectionLimiter("callers are silent"), [Caller() for _ in range(4)]
    assert [waiting.add(caller, 2, str(number)) for number, caller in enumerate(callers[:3])] == [True, True, False]
    now += PROTECTED_S
    assert waiting.add(callers[3], 2, "3")
    assert [caller.refusal is not None for caller in callers] == [True, False, True, False]


def test_the_address_with_the_most_connections_always_loses_one() -> None:
    """Connections arrive, start their handshake and close in any order."""
    rng, limit = random.Random(5), 30
    waiting, present = ConnectionLimiter("callers"), dict[Caller, str]()
    for _ in range(20_000):
        if present and rng.random() < 0.4:
            caller = rng.choice(list(present))
            if rng.random() < 0.5:
                waiting.start(caller)
            else:
                waiting.discard(caller)
                del present[caller]
            continue
        caller, source = Caller(), str(int(rng.expovariate(0.3)))
        present[caller] = source
        waiting.add(caller, limit, source)
        refused = [each for each in present if each.refusal is not None]
        assert len(refused) == (len(present) > limit)
        for each in refused:
            sizes = Counter(present.values())
            assert sizes[present.pop(each)] == max(sizes.values())
        assert set(waiting) == set(present)


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("10.0.0.1", "10.0.0.2", False),
        ("::ffff:10.0.0.1", "10.0.0.1", True),
        ("2001:db8::1", "2001:db8::ffff:0:0:2", True),
        ("2001:db8::1", "2001:db8:0:1::1", False),
        ("fe80::1%eth0", "fe80::2%eth0", True),
        ("", "", True),
    ],
)
def test_ipv6_network_counts_as_one_address(one: str, other: str, is_same: bool) -> None:
    """A machine can use all addresses of its /64."""
    assert (source_of(one) == source_of(other)) == is_same


class ConnectionStorm:
    """Simulates clients that connect to one node at once, with the rules of both sides and a virtual clock.

    The node needs 5 ms for a handshake, and each client `lag_s` to answer.
    """

    def __init__(self, size: int, lag_s: float) -> None:
        self.now = 0.0
        self.handshakes = self.attempts = 0
        self.inside = set[int]()
        self._lag_s = lag_s
        config = SessionConfig(("n1:1",), Owner("host", 1, ""))
        self._links = [LeaderLink(config, random.Random(number)) for number in range(size)]
        self._limiter = ConnectionLimiter("clients")
        self._events = list[tuple[float, int, Callable[[], None]]]()
        self._order = itertools.count()
        self._turns = list[Attempt]()

    def after(self, delay_s: float, what: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now + delay_s, next(self._order), what))

    def run(self, until_s: float) -> None:
        for number in range(len(self._links)):
            self.try_next(number)
        while self.now < until_s and len(self.inside) < len(self._links):
            if not self._turns:
                self.now = max(self.now, self._events[0][0])
            while self._events and self._events[0][0] <= self.now:
                heapq.heappop(self._events)[2]()
            while self._turns:
                attempt = self._turns.pop()
                if attempt.is_over:
                    self._limiter.discard(attempt)  # The node notices only now that the client has given up.
                else:
                    attempt.has_started = True
                    self.handshakes += 1
                    self.now += 0.005
                    self._limiter.start(attempt)
                    self.after(self._lag_s, attempt.succeed)
                    break

    def try_next(self, number: int) -> None:
        link, now_ms = self._links[number], int(self.now * 1000)
        link.try_next(now_ms, has_session=False)
        self.after(max(0, link.until_ms - now_ms) / 1000 if link.phase is Phase.RESTING else 0, lambda: self._connect(number))

    def _connect(self, number: int) -> None:
        link, now_ms = self._links[number], int(self.now * 1000)
        self.attempts += 1
        self.now += 0.0002
        link.dial(now_ms)
        link.securing(now_ms)
        attempt = Attempt(self, number)
        self.after((link.until_ms - now_ms) / 1000, attempt.fail)
        if self._limiter.add(attempt, 1_000):
            self._turns.append(attempt)

    def end(self, attempt: Attempt, *, is_inside: bool) -> None:
        if attempt.has_started:
            self._limiter.discard(attempt)
        if is_inside:
            self.inside.add(attempt.number)
        else:
            link = self._links[attempt.number]
            link.unanswered()
            link.lost("closed", int(self.now * 1000))
            self.try_next(attempt.number)


class Attempt:
    def __init__(self, crowd: ConnectionStorm, number: int) -> None:
        self._crowd = crowd
        self.number = number
        self.has_started = self.is_over = False

    def refuse(self, error: CoordError) -> None:
        self.fail()

    def fail(self) -> None:
        self._finish_attempt(is_inside=False)

    def succeed(self) -> None:
        self._finish_attempt(is_inside=True)

    def _finish_attempt(self, *, is_inside: bool) -> None:
        if not self.is_over:
            self.is_over = True
            self._crowd.end(self, is_inside=is_inside)


@pytest.mark.more
@pytest.mark.parametrize("lag_s", [0.01, 1.5])
def test_thousands_of_clients_that_connect_at_once_all_get_in(monkeypatch: pytest.MonkeyPatch, lag_s: float) -> None:
    """Also if their process is busy, and needs more than a second for its part of a handshake."""
    crowd = ConnectionStorm(3_000, lag_s)
    monkeypatch.setattr(time, "monotonic", lambda: crowd.now)
    crowd.run(60)
    assert len(crowd.inside) == 3_000
    assert crowd.handshakes < 4_500
    assert crowd.attempts < 30_000
