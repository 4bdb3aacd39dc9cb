"""Beats as subprocesses, some of which are killed at the worst moments."""

import os
import signal

import pytest

from tests.coord_celery.beat.beat_processes import Beats
from tests.support.waiting import until

INSTANTS = ("before-intent", "after-intent", "after-publish")


@pytest.fixture
def make_beats(make_shop):
    made = []

    def make(*, ttl="60", every=1):
        made.append(Beats(make_shop(ttl=ttl, margin=str(float(ttl) / 4)), every))
        return made[-1]

    yield make
    for process in (process for beats in made for process in beats.processes):
        process.kill()
        process.wait()


@pytest.mark.more
def test_every_due_time_is_published_once_whenever_the_leader_is_killed(make_beats):
    """The kill comes before it stores the intent to publish, before the publish, or before it records the publish."""
    beats = make_beats()
    beats.wait_killed(*[beats.start(dies=f"{instant} 1") for instant in INSTANTS])  # each leads in turn, and then kills itself
    beats.start()
    beats.wait_published(3)
    beats.assert_complete()


@pytest.mark.slow
def test_every_due_time_is_published_once_whenever_the_leader_is_paused(make_beats):
    """The pauses come at the same points as the kills.  Meanwhile, another beat publishes the pending task."""
    beats = make_beats(ttl="1")
    paused = [beats.start(dies=f"{instant} 1", signum=signal.SIGSTOP) for instant in INSTANTS]
    for beat in paused:
        os.waitid(os.P_PID, beat.pid, os.WSTOPPED)
    beats.start()
    beats.wait_published(3)
    for beat in paused:
        beat.send_signal(signal.SIGCONT)
    beats.wait_for_candidates(4)
    beats.wait_published(2)
    beats.assert_complete()


@pytest.mark.more
def test_standby_takes_over_at_once_from_a_beat_that_is_shut_down(make_beats):
    """The takeover comes long before the session expires."""
    beats = make_beats(ttl="3600")
    beats.start(), beats.start()
    beats.wait_for_candidates(2)
    beats.wait_published(2)
    leader = next(process for process in beats.processes if process.pid == beats.leader())
    leader.terminate()
    assert leader.wait(60) == 0
    until(beats.leader, "the standby leads")
    beats.wait_published(2)
    beats.assert_complete()


@pytest.mark.slow
def test_paused_leader_stands_by_when_it_wakes_up(make_beats):
    """It publishes nothing that the new leader has published."""
    beats = make_beats(ttl="1")
    paused = beats.start()
    beats.wait_published(1)
    other = beats.start()
    beats.wait_for_candidates(2)
    paused.send_signal(signal.SIGSTOP)
    until(lambda: beats.leader() == other.pid, "the other one leads")
    beats.wait_published(1)
    paused.send_signal(signal.SIGCONT)
    beats.wait_for_candidates(2)
    other.kill()
    until(lambda: beats.leader() == paused.pid, "it leads again")
    beats.wait_published(2)
    beats.assert_complete()


@pytest.mark.more
def test_beat_inside_a_worker_resigns_when_the_worker_is_shut_down(make_beats):
    beats = make_beats()
    worker = beats.start("worker", "--beat", "--queues", "nobody", "--concurrency", "1", "--without-mingle", "--without-gossip")
    beats.wait_published(1)
    worker.terminate()
    assert worker.wait(60) == 0
    assert beats.leader() is None
    assert "Assertion" not in (beats.shop.directory / "beat0.log").read_text()


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_fifty_leaders_die_one_after_the_other_and_no_due_time_is_missed(make_beats):
    """Leaders die at each of the `INSTANTS`, after catching up with different numbers of due times."""
    beats = make_beats(ttl="1", every=2)
    for number in range(50):
        until(lambda: sum(process.poll() is None for process in beats.processes) < 3, "one of three has died", timeout_s=120)
        beats.start(dies=f"{INSTANTS[number % 3]} {(1, 3, 8, 12)[number % 4]}")
    # A victim that stood behind the survivor would never lead, and never die.
    until(lambda: {each.pid for each in beats.processes if each.poll() is None} <= {beats.leader()}, "one is left", timeout_s=120)
    survivor = beats.start()
    for victim in beats.processes[:-1]:
        assert victim.wait(120) == -signal.SIGKILL
    until(lambda: beats.leader() == survivor.pid, "the survivor leads")
    beats.wait_published(3)
    beats.assert_complete()
