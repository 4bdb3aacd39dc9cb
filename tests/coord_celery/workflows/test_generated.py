"""Random canvases, whose messages are handled in a random order.  To replay one: `pytest <this file> -k '<seed>-'`.

Promises: no steps of two calls overlap; the lock is free after the last step; no call is lost; each step runs once,
however often the broker delivers its message.
"""

import collections
import itertools
import random

import pytest
from celery import chain, chord, group
from coord_celery import singleton_workflow
from coord_celery.messages.headers import turn_queues

from tests.coord_celery.queued import lock_of, parked
from tests.support.waiting import until

CALLS = 3


class Canvases:
    """Generates canvases, and records the names of their tasks."""

    def __init__(self, bench, rng, *, has_faults):
        self.bench, self.rng, self.has_faults, self.names = bench, rng, has_faults, []

    def task(self, call, depth, *, is_sure=True):
        rng, name = self.rng, f"{call}-{len(self.names)}-{self.rng.getrandbits(32)}"
        how = {"retries": rng.choice([0, 0, 0, 1]), "fails": self.has_faults and rng.random() < 0.15}
        self.names += [name] * is_sure * (1 + how["retries"])
        if depth and rng.random() < 0.2:
            how["replacement"] = self.canvas(call, depth - 1)
        found = self.bench.step(name, rng.choice(["plain", "plain", "single", "limited"]), **how).set(immutable=True)
        if how["fails"] and rng.random() < 0.5:
            found.link_error(self.task(call, 0, is_sure=False))
        return found

    def canvas(self, call, depth):
        kind = self.rng.choice(["task", "chain", "group", "chord"]) if depth else "task"
        if kind == "task":
            return self.task(call, depth)
        if kind == "chain":
            return chain(self.task(call, 0), self.canvas(call, depth - 1), self.task(call, depth - 1))
        members = [self.task(call, depth - 1), chain(self.task(call, 0), self.canvas(call, depth - 1), self.task(call, 0))]
        return group(members) if kind == "group" else chord(members, self.task(call, depth - 1))


def cases():
    for seed in range(60):
        chords = "polled" if seed % 3 == 2 else "counted"
        # Celery polls for ever if a member of a chord is revoked before its last task.
        has_faults = chords == "counted" and seed % 2 == 1
        # After a fault, a background thread may release the lock, so the seed does not repeat the order of the messages.
        yield pytest.param(seed, chords, has_faults, id=f"{seed}-{chords}", marks=[pytest.mark.search] * has_faults)


@pytest.mark.quick(1, more=4)
@pytest.mark.parametrize(("seed", "chords", "has_faults"), list(cases()))
def test_generated_workflows_violate_no_guarantee(request, seed, chords, has_faults):
    if chords == "polled":
        request.getfixturevalue("polling")
    bench, rng = request.getfixturevalue("bench"), random.Random(seed)
    canvases, in_the_way = Canvases(bench, rng, has_faults=has_faults), lock_of(bench.tasks["single"])
    results = [singleton_workflow(canvases.canvas(call, 2), "nightly").delay() for call in range(CALLS)]
    started, delivered = set(), []

    def deliver_copy():
        """Of a step that has ended, waits, or is running at this moment."""
        if delivered and rng.random() < 0.3:
            bench.deliver(rng.choice([delivered[-1], rng.choice(delivered)]), redelivered=True)

    bench.during_step = deliver_copy

    def proceed():
        if in_the_way.grant is not None and (not bench.fetch() or rng.random() < 0.3):
            in_the_way.release()
        elif in_the_way.grant is None and bench.fetch() and rng.random() < 0.05:
            in_the_way.try_acquire()
        bench.dispatch()
        deliver_copy()
        if messages := bench.fetch():
            index = rng.randrange(len(messages))
            is_starter = messages[index].headers["task"] == "coord.workflow"
            holder = bench.lock.holder()
            is_sent_back = turn_queues(messages[index].headers)  # it may be a copy
            assert is_starter or is_sent_back or holder is not None, "a step is queued, and the lock is free"
            is_revoked = has_faults and not (is_starter or is_sent_back) and rng.random() < 0.05
            delivered.extend([messages[index]] * (not is_revoked))
            bench.handle(index, revoked=is_revoked)
        started.update([holder.owner.label] if (holder := bench.lock.holder()) else [])
        return not (bench.fetch() or bench.lock.locked() or parked(bench.app))

    until(proceed, "all calls have ended, and the lock is free", poll_s=0)
    assert all(each.token == each.held is not None for each in bench.ran), bench.ran
    runs = [key for key, _ in itertools.groupby((each.name[0], each.token) for each in bench.ran)]
    assert len({call for call, _ in runs}) == len({token for _, token in runs}) == len(runs), "two calls overlap"
    assert started == {result.id for result in results}
    until(lambda: all(result.ready() for result in results), "all calls have a result")
    if not has_faults:
        assert collections.Counter(bench.names()) == collections.Counter(canvases.names)
        assert [result.state for result in results] == ["SUCCESS"] * CALLS
