"""A request that was refused gets nothing later, and a repeated one keeps its place: at any console, also after disconnects."""

import asyncio
import json
import random
from itertools import count
from urllib.parse import urlencode, urlsplit

import pytest

from coord_core.console.api.leases import Leases
from tests.console.api.calls import KINDS, call_api
from tests.console.api.consoles import Console
from tests.support import tiers
from tests.support.servers import TIMEOUT_S, Nodes

Consoles = tuple[Console, Console]
_name_counter = count(1)
#: A wait that is longer than any test.
LONG_S = 300
#: A wait that times out during a test, but not before a busy machine has sent the retry of the request.
SHORT_S = 15


class Request:
    """A request on a connection of its own."""

    async def send(self, console: Console, method: str, path: str, key: str = "", **options) -> Request:
        address = urlsplit(console.url)
        self._reader, self._writer = await asyncio.open_connection(address.hostname, address.port)
        headers = "Host: localhost\r\nConnection: close\r\n" + (f"Idempotency-Key: {key}\r\n" if key else "")
        self._writer.write(f"{method} /api/v1/{path}?{urlencode(options)} HTTP/1.1\r\n{headers}\r\n".encode())
        return self

    async def answer(self) -> tuple[int, dict]:
        async with asyncio.timeout(TIMEOUT_S):
            head, _, body = (await self._reader.read()).partition(b"\r\n\r\n")
        self.hang_up()
        return int(head.split()[1]), json.loads(body or "{}")

    def hang_up(self) -> None:
        self._writer.close()


class Queue:
    """A resource that is held, and the requests that wait for it.  A request's label is its key."""

    def __init__(self, consoles: Consoles, kind: str, seed: int = 0) -> None:
        self.random = random.Random(seed)
        # The number of polls depends on the machine, so they must not draw from the generator of the scenario.
        self._routing = random.Random(seed)
        self._consoles, self._options = consoles, {**KINDS[kind], "ttl": 600}
        self._path = f"{kind}/repeats/{next(_name_counter)}"
        self._requests = []

    async def __aenter__(self) -> Queue:
        self.held = (await (await self.take("holder", 0)).answer())[1]
        return self

    async def __aexit__(self, *_) -> None:
        for request in self._requests:
            request.hang_up()

    async def _send(self, method: str, key: str = "", **options) -> Request:
        self._requests.append(await Request().send(self._routing.choice(self._consoles), method, self._path, key, **options))
        return self._requests[-1]

    async def take(self, key: str, wait: float) -> Request:
        return await self._send("POST", key, label=key, wait=wait, **self._options)

    async def release(self, held: dict) -> None:
        assert (await (await self._send("DELETE", lease=held["lease"])).answer())[0] == 204

    async def state(self) -> tuple[list[str], list[str]]:
        """Return the holders and the waiters."""
        _, state = await (await self._send("GET")).answer()
        holders = state["holders"] if "holders" in state else filter(None, [state["holder"]])
        return [each["label"] for each in holders], [each["label"] for each in state["waiters"]]

    async def until_waiters(self, waiters: list[str]) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            while (await self.state())[1] != waiters:  # noqa: ASYNC110 - another process
                await asyncio.sleep(0.02)


@pytest.fixture
def fast_polling(monkeypatch: pytest.MonkeyPatch):
    """Make consoles in this process renew and poll their sessions often."""
    for name in ("_RENEW_INTERVAL_S_MAX", "_POLL_INTERVAL_S"):
        monkeypatch.setattr(f"coord_core.console.api.leases.{name}", 0.02)


@pytest.fixture
def repeat_has_timeout(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """An event that is set when a repeated request has set its timeout."""
    limit_wait, repeat_has_timeout = Leases.limit_wait, asyncio.Event()

    async def recording_limit_wait(leases, opened, wait_ms):
        is_limited = await limit_wait(leases, opened, wait_ms)
        if opened.resumed:
            repeat_has_timeout.set()
        return is_limited

    monkeypatch.setattr(Leases, "limit_wait", recording_limit_wait)
    return repeat_has_timeout


async def wait_for_waiters(browser, kind: str, waiters: int) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while (await call_api(browser, "GET", f"/{kind}/a"))[1]["waiting"] != waiters:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def take(browser, kind: str, wait: float, key: str = "k") -> asyncio.Task:
    query = urlencode({**KINDS[kind], "ttl": 600, "wait": wait, "label": key})
    return asyncio.create_task(call_api(browser, "POST", f"/{kind}/a?{query}", **{"idempotency-key": key}))


@pytest.mark.parametrize("kind", KINDS)
async def test_original_request_and_its_retry_both_get_the_refusal(nodes: Nodes, open_console, fast_polling, kind: str):
    """A proxy can keep the earlier request open after the program has abandoned it."""
    await nodes.cluster("n1")
    one, other = open_console(), open_console()
    await take(one, kind, 0, "holder")
    earlier = take(one, kind, LONG_S)
    await wait_for_waiters(one, kind, 1)
    assert (await take(other, kind, 0))[0] == 423
    assert (await call_api(one, "GET", f"/{kind}/a"))[1]["waiting"] == 0
    assert (await asyncio.wait_for(earlier, TIMEOUT_S))[0] == 423


@pytest.mark.parametrize("kind", KINDS)
async def test_original_request_is_not_refused_while_its_retry_waits(
    nodes, open_console, fast_polling, repeat_has_timeout, monkeypatch, kind: str
):
    await nodes.cluster("n1")
    one, other = open_console(), open_console()
    _, held = await take(one, kind, 0, "holder")
    earlier = take(one, kind, 100)
    await wait_for_waiters(one, kind, 1)
    repeat = take(other, kind, LONG_S)
    await repeat_has_timeout.wait()
    monkeypatch.setattr("coord_core.console.api.leases._GRACE_S", -100)  # Make the earlier request time out.
    assert (await earlier)[0] == 504
    await call_api(one, "DELETE", f"/{kind}/a?lease={held['lease']}")
    assert (await repeat)[0] == 200


@pytest.mark.parametrize("first_is_late", [False, True])
async def test_timeout_of_an_election_retry_applies_even_if_the_original_request_is_slow(
    nodes, open_console, monkeypatch, first_is_late
):
    """The first request sets its timeout after the repeat has opened the session: before the repeat does, or after it."""
    await nodes.cluster("n1")
    one, other = open_console(), open_console()
    limit_wait, repeat_has_opened, first_is_done, repeat_is_done = Leases.limit_wait, *(asyncio.Event() for _ in range(3))

    async def in_order(leases, opened, wait_ms):
        if not opened.resumed:
            await (repeat_is_done if first_is_late else repeat_has_opened).wait()
        elif not first_is_late:
            repeat_has_opened.set()
            await first_is_done.wait()
        is_limited = await limit_wait(leases, opened, wait_ms)
        (repeat_is_done if opened.resumed else first_is_done).set()
        return is_limited

    await take(one, "elections", 0, "holder")
    monkeypatch.setattr(Leases, "limit_wait", in_order)
    earlier = take(one, "elections", LONG_S)
    await wait_for_waiters(one, "elections", 1)
    assert (await take(other, "elections", 0))[0] == 423
    assert (await earlier)[0] == 423


async def test_replaced_leader_is_no_longer_a_candidate_after_its_retry_is_refused(nodes: Nodes, open_console, fast_polling):
    await nodes.cluster("n1")
    one = open_console()
    await take(one, "elections", 0)
    successor = take(one, "elections", LONG_S, "successor")
    await wait_for_waiters(one, "elections", 1)
    await (await one.app.state.clients.of("")).election("/a").transfer(force=True)
    assert (await take(one, "elections", 0))[0] == 423
    await call_api(one, "DELETE", f"/elections/a?lease={(await successor)[1]['lease']}")
    assert (await call_api(one, "GET", "/elections/a"))[1]["holder"] is None


@pytest.mark.parametrize("wait", [0, LONG_S])
async def test_request_whose_program_has_already_disconnected_acquires_nothing(nodes: Nodes, open_console, monkeypatch, wait: int):
    """A console that was paused reads the request after another console has refused its repeat."""
    await nodes.cluster("n1")
    one = open_console()
    with monkeypatch.context() as patch:
        patch.setattr("coord_core.console.api.endpoints.Waiting._wait_for_disconnect", lambda _: asyncio.sleep(0))
        await take(one, "locks", wait)
    assert (await call_api(one, "GET", "/locks/a"))[1]["holder"] is None


@pytest.mark.parametrize("kind", KINDS)
async def test_disconnected_request_leaves_the_queue_at_the_timeout_of_its_last_retry(
    nodes: Nodes, open_console, repeat_has_timeout, kind: str
):
    await nodes.cluster("n1")
    one = open_console()
    await take(one, kind, 0, "holder")
    earlier = take(one, kind, LONG_S)
    await wait_for_waiters(one, kind, 1)
    earlier.cancel()
    repeat = take(one, kind, 0.2)
    await repeat_has_timeout.wait()
    repeat.cancel()
    await wait_for_waiters(one, kind, 0)


async def test_request_is_not_refused_because_the_console_has_lost_its_own_session(nodes: Nodes, open_console, monkeypatch):
    """An earlier request with its key could still wait."""
    await nodes.cluster("n1")
    one = open_console()
    driver = (await one.app.state.clients.of(""))._core.driver()
    command = driver.command

    def lose_session(*arguments):
        answer = command(*arguments)
        driver.session._on_lease_expired()
        return answer

    with monkeypatch.context() as patch:
        patch.setattr(type(driver), "command", staticmethod(lose_session))
        assert (await take(one, "locks", 0))[0] == 503
    assert (await take(one, "locks", 0))[0] == 200


async def follow_the_model(consoles: Consoles, kind: str, seed: int) -> None:
    """Send random requests, repeats and disconnects.  The model of the queue is a list of keys."""
    async with Queue(consoles, kind, seed) as queue:
        draw, waiters, last, steps = queue.random, [], {}, []
        for _ in range(12):
            key = f"{seed}-{draw.choice('abcd')}"
            hangs_up, wait = draw.random() < 0.5, draw.choice((0, 0.05, LONG_S, LONG_S))
            steps.append((key, hangs_up, wait))
            earlier = last.get(key)
            if earlier is not None and hangs_up:
                earlier.hang_up()
            if key in waiters and wait == LONG_S:
                # Skip this retry. The test cannot observe when the retry arrives, so a later request with the same key could
                # overtake it.
                continue
            last[key] = await queue.take(key, wait)
            if wait == LONG_S:
                waiters.append(key)
                await queue.until_waiters(waiters)
            else:
                assert (await last.pop(key).answer())[0] == 423, (kind, seed, steps)
                waiters = [each for each in waiters if each != key]
                assert await queue.state() == (["holder"], waiters), (kind, seed, steps)
        repeats = {key: await queue.take(key, LONG_S) for key in draw.sample(waiters, len(waiters))}
        held = queue.held
        for place, key in enumerate(waiters):
            await queue.release(held)
            status, held = await repeats[key].answer()
            assert (status, await queue.state()) == (200, ([key], waiters[place + 1 :])), (kind, seed, steps)
        await queue.release(held)
        await asyncio.sleep(5.5)  # Earlier requests that are still open notice the end of their sessions.
        assert await queue.state() == ([], []), (kind, seed, steps)


async def outlive_the_first_wait(consoles: Consoles, kind: str, seed: int) -> None:
    """Each program repeats its request with a longer wait, with or without disconnecting first."""
    async with Queue(consoles, kind, seed) as queue:
        keys = [f"{seed}-{letter}" for letter in "abc"]
        timeouts = [queue.random.choice((SHORT_S - 1, SHORT_S, LONG_S)) for _ in keys]
        for place, (key, wait) in enumerate(zip(keys, timeouts, strict=True)):
            first = await queue.take(key, wait)
            await queue.until_waiters(keys[: place + 1])
            if queue.random.random() < 0.5:
                first.hang_up()
            await queue.take(key, LONG_S)
        await asyncio.sleep(SHORT_S + 1)
        assert await queue.state() == (["holder"], keys), (kind, seed)


@pytest.mark.parametrize("scenario", [tiers.more(follow_the_model), tiers.slow(outlive_the_first_wait)])
async def test_random_repeats_and_disconnects_keep_the_queue_order(consoles: Consoles, scenario):
    await asyncio.gather(*(scenario(consoles, kind, seed) for kind in KINDS for seed in range(3)))
