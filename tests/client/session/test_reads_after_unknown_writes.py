"""No read overtakes a write whose outcome is unknown, whatever has made it unknown."""

import pytest

from coord_core.errors import OutcomeUnknown, Unavailable
from coord_core.protocol.commands import CloseSession
from coord_core.protocol.counters import CounterAdd, CounterGet, CounterState
from coord_core.protocol.limiters import RateAcquire
from coord_core.protocol.messages import Ask, KeepAlive, Submit, Told
from coord_core.protocol.results import Done, Failed
from coord_core.protocol.unions import Call
from tests.client.script import TTL_MS, Script, calls_of, kinds_of

ADD = CounterAdd("/n", 1)


@pytest.fixture
def script():
    script = Script()
    script.opened()
    return script


def read(script, **options):
    return script.session.ask(CounterGet("/n"), script.now_ms, **options)


def stall(script, ms):
    """Answer only keep-alives, as a leader with a hung disk does.  Return the other messages."""
    others = []
    for _ in range(ms // 100):
        for message in script.sleep(100):
            others += script.kept_alive(message) if isinstance(message, KeepAlive) else [message]
    return others


def time_out(script):
    script.session.call(ADD, script.now_ms)
    return stall(script, 10_100)[1:]


def cancel(script, operation=ADD):
    call = script.session.call(operation, script.now_ms)
    script.take()
    script.session.cancel(call, script.now_ms)
    return script.take()


def cancel_rate(script):
    return cancel(script, RateAcquire("/rate", 0, 1, 1, 1_000, 1))


def time_out_release(script):
    script.release(7)
    return stall(script, 10_100)


def leave_unanswered(script):
    call = script.session.call(ADD, script.now_ms)
    sent = script.take()
    script.session.doubt(call)
    return sent


def time_out_command(script):
    script.session.command(Call(7, 7, 1, 0, (), ADD), script.now_ms)
    return stall(script, 10_100)[1:]


def lose_session(script):
    script.session.call(ADD, script.now_ms)
    script.take()
    script.cut()
    script.sleep(10 * TTL_MS)
    script.session.ask(CounterGet("/other"), script.now_ms)
    return script.connect()


CAUSES = [time_out, cancel, cancel_rate, time_out_release, leave_unanswered, time_out_command, lose_session]


@pytest.mark.parametrize("cause", CAUSES)
def test_read_waits_until_the_write_is_settled(script, cause):
    settling = cause(script)
    call = read(script)
    settling += script.take()
    assert "Ask" not in kinds_of(settling)
    for message in settling[:-1]:
        assert script.answer(message, Done()) == []
    ask = script.answer(settling[-1], Done())[-1]
    script.deliver(Told(ask.seq, CounterState(1)))
    assert script.outcomes[call] == CounterState(1)
    read(script)
    assert kinds_of(script.take()) == ["Ask"], "later reads cost nothing extra"


@pytest.mark.parametrize("cause", CAUSES)
def test_read_that_cannot_be_true_fails_with_a_retryable_error(script, cause):
    cause(script)
    call = read(script, timeout_ms=300)
    assert "Ask" not in kinds_of(stall(script, 400))
    assert isinstance(script.outcomes[call], Unavailable)
    assert "earlier write" in script.outcomes[call].message


@pytest.mark.parametrize("cause", CAUSES)
def test_read_still_waits_on_the_next_connection(script, cause):
    cause(script)
    read(script)
    script.take()
    script.cut()
    sent = script.connect()
    assert "Ask" not in kinds_of(sent)
    later = [each for message in sent if isinstance(message, Submit) for each in script.answer(message, Done())]
    assert "Ask" in kinds_of(later)


def test_read_waits_for_a_write_of_the_session_before_the_last(script):
    cancel(script)
    script.cut()
    script.sleep(10 * TTL_MS)
    script.opened(101)
    read(script)
    (fence,) = calls_of(script.take())
    assert (fence.session, fence.low_water) == (100, 2), "the cluster refuses the write from now on"
    script.cut()
    script.sleep(10 * TTL_MS)
    read(script)
    (again,) = script.connect()
    assert calls_of([again]) == [fence]
    assert kinds_of(script.answer(again, Failed("SessionExpired", "it has ended", {}))) == ["Ask"]


def test_full_disk_does_not_settle_a_write(script):
    (fence,) = lose_session(script)
    assert script.answer(fence, Failed("DiskFull", "no space", {})) == []
    assert set(kinds_of(script.sleep(100))) == {"Cancel"}


def test_later_writes_do_not_delay_a_read(script):
    (first,) = cancel(script)
    read(script)
    cancel(script)
    assert kinds_of(script.answer(first, Done())) == ["Ask"]


def test_read_waits_for_no_open_write_and_no_cancelled_acquire(script):
    script.set()
    waiting = script.acquire()
    script.take()
    script.session.cancel(waiting, script.now_ms)
    read(script)
    assert "Ask" in kinds_of(script.take())


def test_leases_are_renewed_while_reads_wait(script):
    cancel(script)
    read(script)
    script.session.renew(7, 7, script.now_ms)
    read(script, overtakes=True)
    assert [type(message) for message in script.take()] == [KeepAlive, Ask]


def test_many_unknown_commands_are_settled_together(script):
    calls = [script.session.command(CloseSession(number), script.now_ms) for number in range(1, 100)]
    stall(script, 10_100)
    assert all(isinstance(script.outcomes[call], OutcomeUnknown) for call in calls)
    read(script)
    assert len(script.take()) == 2
