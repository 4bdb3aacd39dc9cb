"""When a command gets its signals in an outage, and what is printed: times are given by hand."""

from types import SimpleNamespace
from typing import Any, cast

import click
import pytest

from coord_core.cli.supervisor.guard import Act
from coord_core.cli.supervisor.lease_times import EndTimes, OutageNotes, check_kill_after
from coord_core.cli.supervisor.leased_command import CommandLease
from coord_core.client.session.effects import SessionState


@pytest.mark.parametrize(
    ("ttl", "kill_after", "expected"),
    [
        (1.5, None, EndTimes(0.15, 0.3)),
        (15.0, None, EndTimes(1.0, 3.0)),
        (90.0, None, EndTimes(1.0, 18.0)),
        (90.0, 0.0, EndTimes(1.0, 0.0)),
        (90.0, 5.0, EndTimes(1.0, 5.0)),
    ],
)
def test_sigterm_is_sent_only_as_early_as_necessary(ttl: float, kill_after: float | None, expected: EndTimes) -> None:
    found = EndTimes.of(ttl, kill_after)
    assert (found.kill_before, found.kill_after) == pytest.approx((expected.kill_before, expected.kill_after))


def test_kill_after_option_is_refused_if_a_leader_change_would_then_terminate_the_command() -> None:
    check_kill_after(6.0, 15.0)
    check_kill_after(None, 1.0)
    with pytest.raises(
        click.BadParameter, match=r"6\.1 seconds is too long for a TTL of 15 seconds: use at most 6s, or a longer --ttl"
    ):
        check_kill_after(6.1, 15.0)


class Outage:
    """The outage messages for a command that gets SIGTERM at time 10."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._notes = OutageNotes("./job", self.lines.append)

    def update(self, now: float, *, is_connected: bool = False, asked_at: float = 10.0, refusal: str = "") -> list[str]:
        """Return the lines that are printed at time `now`."""
        self.lines.clear()
        self._notes.update(now, is_connected=is_connected, asked_at=asked_at, has_asked=now >= asked_at, refusal=refusal)
        return list(self.lines)


def test_start_and_end_of_an_outage_are_each_reported_once() -> None:
    outage = Outage()
    assert outage.update(0, is_connected=True) == []
    assert outage.update(1) == []
    assert outage.update(3) == ["coord: no leader answers: ./job goes on, and gets SIGTERM in 7 seconds if none answers until then"]
    assert outage.update(4) == []
    assert outage.update(8, is_connected=True, asked_at=20) == ["coord: connected again after 7 seconds: ./job goes on"]
    assert outage.update(9, is_connected=True, asked_at=21) == []


def test_refusal_is_reported_instead_of_a_missing_leader() -> None:
    outage = Outage()
    outage.update(1, refusal="the token has expired")
    assert outage.update(3, refusal="the token has expired") == [
        "coord: the token has expired.  ./job goes on, and gets SIGTERM in 7 seconds if the leader still refuses it then"
    ]


def test_short_outage_during_a_leader_change_is_not_reported() -> None:
    outage = Outage()
    assert outage.update(1) == []
    assert outage.update(2.9) == []
    assert outage.update(3, is_connected=True) == []


def test_outage_is_reported_sooner_with_a_short_lease() -> None:
    outage = Outage()
    assert outage.update(9) == []
    assert outage.update(9.6) != []


def test_reconnect_after_sigterm_does_not_report_that_the_command_continues() -> None:
    outage = Outage()
    outage.update(1)
    outage.update(3)
    assert outage.update(10) == []
    assert outage.update(11, is_connected=True) == ["coord: connected again after 10 seconds: ./job has already got SIGTERM"]


class FakeLease:
    """A session of 15 s whose lease ends at 100, and the guard of its command."""

    def __init__(self) -> None:
        self.session = SimpleNamespace(ttl=15.0, lease_deadline=100.0, state=SessionState.CONNECTED, loss=None, _why_refused=str)
        self.act = Act.NOTHING
        self.is_held = True
        #: When the command gets SIGKILL, and how long before that SIGTERM.
        self.deadlines: list[tuple[float, float]] = []
        notes = OutageNotes("./job", lambda _line: None)
        self.lease = CommandLease(cast(Any, self), lambda: self.is_held, "lost", cast(Any, self), notes)

    def hold_until(self, deadline: float, grace: float) -> None:
        self.deadlines.append((deadline, grace))


def test_kill_deadline_is_near_the_lease_end_until_the_lock_is_lost() -> None:
    held = FakeLease()
    held.lease.move_deadline()
    held.session.state = SessionState.SUSPENDED
    held.lease.move_deadline()
    held.is_held = False
    held.lease.move_deadline()
    assert held.deadlines == [(99.0, 3.0), (99.0, 3.0), (-1.0, 3.0)]
