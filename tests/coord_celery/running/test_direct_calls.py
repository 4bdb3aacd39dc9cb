"""How long direct and eager calls wait."""

from types import SimpleNamespace

import pytest
from coord_celery import Limit, SingletonConflict, limited_task
from coord_celery.running import direct_calls

from coord_core import DistributedLock, RateLimiter

LOCK = Limit("account", limit=1)


def geocode(address):
    return address


def declare(app, **options):
    app.conf.coord_eager = True
    return limited_task(app, name="geocode", shared=False, **options)(geocode)


@pytest.fixture
def timeouts(monkeypatch):
    """The timeout of each wait for a lock or a rate.  Each wait seems to take four seconds."""
    found = []
    acquire_lock = DistributedLock.acquire

    def wait_for_lock(lock, timeout, **options):
        found.append(timeout)
        return acquire_lock(lock, timeout, **options)

    def wait_for_rate(limiter, permits, timeout=None):
        found.append(timeout)
        return True

    monkeypatch.setattr(DistributedLock, "acquire", wait_for_lock)
    monkeypatch.setattr(RateLimiter, "acquire", wait_for_rate)
    monkeypatch.setattr(direct_calls, "time", SimpleNamespace(monotonic=lambda: 4 * len(found)))
    return found


@pytest.mark.parametrize("options", [{"rate_limit": "1/d", "limits": [LOCK]}, {"limits": [LOCK, Limit("api", rate_limit="1/d")]}])
def test_call_times_out_at_a_rate_and_releases_its_locks(app, options):
    task = declare(app, wait_timeout=0.01, **options)
    assert task("a") == "a"
    for call in (lambda: task("b"), lambda: task.apply(("b",)).get(), lambda: task.apply(("b",), throw=True)):
        with pytest.raises(SingletonConflict, match="its turn did not come"):
            call()
        assert not app.coord_link.client().lock(LOCK.path()).locked()


def test_all_waits_share_one_timeout(app, timeouts):
    declare(app, wait_timeout=10, rate_limit="1/d", limits=[LOCK, Limit("api", limit=1, rate_limit="1/d")])("a")
    assert timeouts == [10, 6, 2, 0]


def test_items_of_map_starmap_and_chunks_keep_waiting_at_a_rate(app, timeouts):
    task = declare(app, wait_timeout=10, rate_limit="1/d")
    assert task.map(["a"]).apply().get() == ["a"]
    assert task.starmap([("b",)]).apply().get() == ["b"]
    assert task.chunks([("c",)], 1).group().apply().get() == [["c"]]
    assert timeouts == [None, None, None]
