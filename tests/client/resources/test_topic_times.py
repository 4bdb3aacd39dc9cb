"""Reading from a time or an age skips no message of that time or later, and starts at most a second early."""

import asyncio
from datetime import UTC, datetime, timedelta, timezone
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coord_core import AsyncDistributedTopic, OutgoingMessage
from coord_core.client.resources import topic as topic_module
from coord_core.client.resources import topic_data
from coord_core.protocol.topics import TopicFetched, TopicRecord
from coord_core.replica.leader_state import LeaderState
from tests.client.shells import ASYNC_ONLY
from tests.client.topic_calls import next_of, publish

HOUR = timedelta(hours=1)


class SlowTopic(AsyncDistributedTopic):
    """One block of messages.  Each request takes time, and the retention may delete messages meanwhile."""

    def __init__(self, times_ms, earliest, delay_ms, trimmed):
        self.times_ms, self.earliest = times_ms, min(earliest, len(times_ms))
        self.delay_ms, self.trimmed = delay_ms, trimmed
        self.now_ms = self.requests = 0

    async def _fetch(self, start, records_max):
        self.requests += 1
        self.now_ms += self.delay_ms
        end = len(self.times_ms)
        self.earliest = min(self.earliest + self.trimmed, end)
        start = max(start, self.earliest)
        offsets = range(start, min(start + records_max, end))
        records = tuple(TopicRecord(offset, 1, self.times_ms[offset], b"", None, ()) for offset in offsets)
        time_ms = self.now_ms
        self.now_ms += 100  # the way back
        return TopicFetched(1, records, start + len(records), self.earliest, end, time_ms)


@given(
    times_ms=st.lists(st.integers(-20_000, 0), max_size=60).map(sorted),
    ago_ms=st.integers(-3_000, 22_000),
    earliest=st.integers(0, 10),
    delay_ms=st.sampled_from([0, 300, 5_000]),
    trimmed=st.integers(0, 2),
)
def test_search_finds_the_time_however_long_it_takes(times_ms, ago_ms, earliest, delay_ms, trimmed):
    topic = SlowTopic(times_ms, earliest, delay_ms, trimmed)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(topic_module, "clock_ms", lambda: topic.now_ms, raising=False)
        start = asyncio.run(topic._locate(0, ago_ms)).offset
    assert all(time_ms < -ago_ms for time_ms in times_ms[topic.earliest : start]), "nothing is skipped"
    assert all(time_ms >= -ago_ms - 1000 for time_ms in times_ms[max(start, topic.earliest) :]), "at most a second early"
    assert topic.requests <= 1 + len(times_ms).bit_length()


@pytest.fixture
def clock(monkeypatch):
    """The client's wall clock and cluster time, which `clock.advance` moves together."""
    ahead = SimpleNamespace(by=timedelta())
    stamp_ms = LeaderState.stamp_ms

    class AnyDatetime(type):
        def __instancecheck__(cls, instance):
            return isinstance(instance, datetime)

    class Clock(datetime, metaclass=AnyDatetime):
        @staticmethod
        def now(tz=None):
            return datetime.now(tz) + ahead.by

        @staticmethod
        def advance(by):
            ahead.by += by

    monkeypatch.setattr(topic_data, "datetime", Clock)
    monkeypatch.setattr(LeaderState, "stamp_ms", lambda *given: stamp_ms(*given) + ahead.by // timedelta(milliseconds=1))
    return Clock


async def first_offset(shell, topic, way, from_):
    match way:
        case "read":
            return (await shell.go(topic.read, from_))[0].offset
        case "seek":
            return await shell.go(topic.seek, "seek", from_)
        case "claim":
            return (await shell.go(topic.claim, "claim", from_=from_)).committed
        case "listener":
            offsets = asyncio.Queue()
            put = asyncio.get_running_loop().call_soon_threadsafe
            await shell.go(topic.on_message, lambda message: put(offsets.put_nowait, message.offset), from_)
            return await offsets.get()
    return (await next_of(shell, topic.subscribe(from_, group="group" if way == "group" else None))).offset


@pytest.mark.parametrize("kind", ["age", "naive", "aware"])
async def test_each_call_starts_within_a_block(shell, node, clock, kind):
    topic = shell.connect(node).topic("/t")
    await shell.go(topic.publish_all, [OutgoingMessage(b"before")] * 100)
    clock.advance(HOUR)
    from_ = {"age": HOUR / 2, "naive": clock.now(), "aware": clock.now(timezone(-7 * HOUR))}[kind]
    await publish(shell, topic, b"first", b"second")
    for way in ("read", "seek", "claim", "subscribe", "group", "listener"):
        assert await first_offset(shell, topic, way, from_) == 100, way


@pytest.mark.parametrize("group", [None, "g"])
async def test_datetime_is_converted_at_the_request(shell, node, clock, group):
    topic = shell.connect(node).topic("/t")
    messages = topic.subscribe(clock.now(UTC), group=group)
    await publish(shell, topic, b"first")
    clock.advance(3 * HOUR)
    await publish(shell, topic, b"second")
    assert (await next_of(shell, messages)).payload == b"first"


@pytest.mark.parametrize("exists", [True, False])
async def test_age_counts_from_start(shell, node, clock, exists):
    topic = shell.connect(node).topic("/t")
    if exists:
        await shell.go(topic.create)
    messages = topic.subscribe(timedelta())
    await shell.go(messages.start)
    await publish(shell, topic, b"first")
    clock.advance(3 * HOUR)
    await publish(shell, topic, b"second")
    assert (await next_of(shell, messages)).payload == b"first"


@ASYNC_ONLY
@pytest.mark.parametrize("group", [None, "g"])
async def test_search_continues_when_a_read_is_cancelled(shell, node, monkeypatch, group):
    """Each read lasts for one request, as with a short timeout and a distant cluster."""
    topic = shell.connect(node).topic("/t")
    await topic.publish_all([OutgoingMessage(b"")] * 100)
    fetch, starts = topic._fetch, []

    async def fetch_and_cancel(start, records_max):
        fetched = await fetch(start, records_max)
        starts.append(start)
        if records_max == 1:
            reading.cancel()
        await asyncio.sleep(0)
        return fetched

    monkeypatch.setattr(topic, "_fetch", fetch_and_cancel)
    messages = topic.subscribe(HOUR, group=group)
    for _ in range(20):
        reading = asyncio.ensure_future(anext(messages))
        await asyncio.wait([reading])
        if not reading.cancelled():
            break
    assert not reading.cancelled(), starts
    assert reading.result().offset == 0


async def test_distant_times_mean_earliest_and_latest(shell, node):
    topic = shell.connect(node).topic("/t")
    assert await shell.go(topic.read, HOUR) == []
    await publish(shell, topic, b"only")
    for past in (datetime.min, datetime.min.replace(tzinfo=timezone(HOUR)), timedelta.max):  # noqa: DTZ901
        assert await first_offset(shell, topic, "subscribe", past) == 0
    for future in (datetime.now(UTC) + HOUR, datetime.max, -HOUR, timedelta.min):  # noqa: DTZ901
        assert await shell.go(topic.read, future) == []
        assert await first_offset(shell, topic, "seek", future) == 1


def test_age_of_a_datetime_counts_daylight_saving_time(clock):
    zone = ZoneInfo("Europe/Berlin")
    moment = datetime(2026, 10, 25, 1, 30, tzinfo=zone)  # clocks go back at 3:00
    clock.now = lambda tz=None: (moment.astimezone(UTC) + 4 * HOUR).astimezone(tz)
    assert topic_data.parse_start(moment) == (0, 4 * 3_600_000)
