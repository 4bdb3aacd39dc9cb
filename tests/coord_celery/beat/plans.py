"""Builds the plan of a leading beat, and publishes what is due."""

from datetime import UTC, datetime

from coord_celery.beat.due_times import milliseconds
from coord_celery.beat.entries import entries_of, entry_map
from coord_celery.beat.plan import Plan
from coord_celery.beat.settings import BeatSettings
from coord_celery.beat.stored_progress import StoredProgress
from coord_celery.messages.signing import Keyring

from tests.coord_celery.shop import make_app

FOLLOW = "tests.coord_celery.shop.follow"
MORNING = milliseconds(datetime(2027, 3, 10, 7, tzinfo=UTC))
HOUR = 3_600_000


def plan_of(shop, schedule, now_ms, *, was_set_back=False, **settings):
    """Return the plan of a beat that starts to lead with this schedule."""
    app = make_app(shop.environment)
    app.conf.update(beat_schedule=schedule, **settings)
    settings = BeatSettings.read(app)
    entries = entries_of(app, entry_map(shop.client, settings).rows(), Keyring())
    return Plan(StoredProgress(shop.client, settings), entries, settings, now_ms, was_set_back=was_set_back)


def publish(plan, now_ms):
    """Publish the entries that are due, and return their names."""
    names = []
    while (shard_plan := plan.next()).next_ms <= now_ms:
        for entry, due_ms in shard_plan.open(now_ms):
            shard_plan.published(entry, due_ms)
            names.append(entry.celery.name)
        shard_plan.close(now_ms)
    return names
