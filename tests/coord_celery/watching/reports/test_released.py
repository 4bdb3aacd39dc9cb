"""What workers of release 0.5.0 have stored stays readable.  Its classes have written the file beside this one."""

import json
from pathlib import Path

import msgspec
import pytest
from coord_celery.watching.reports.outcomes import Batch, Run, Runs, Shard, kind_key, shard_path
from coord_celery.watching.reports.queues import AppReport
from coord_celery.worker.membership import WorkerInfo

STORED = json.loads(Path(__file__).with_name("reports_of_0_5.json").read_text())
#: Fields that only the guesses of that release have read.
UNUSED = {"lately", "usual", "slots", "slots_since", "usual_slots", "server.delay", "slow_at", "delayed", "is_overloaded"}


def without_unused(value, parent=""):
    if isinstance(value, list):
        return [without_unused(each) for each in value]
    if isinstance(value, dict):
        return {key: without_unused(each, key) for key, each in value.items() if UNUSED.isdisjoint((key, f"{parent}.{key}"))}
    return value


@pytest.mark.parametrize(("name", "record"), [("shard", Shard), ("app", AppReport), ("worker", WorkerInfo)])
def test_each_field_is_read(name, record):
    found = record.decode(json.dumps(STORED[name]).encode())
    assert json.loads(msgspec.json.encode(found)) == without_unused(STORED[name])


def test_new_outcomes_are_added_to_the_stored_ones(app):
    client, batch, key = app.coord_link.client(), Batch(), kind_key("sync")
    value = client.value(shard_path(key))
    value.set(json.dumps(STORED["shard"]).encode())
    batch.add(key, Runs.of_kind(Run("failed", 130)))
    batch.store(client)
    rows = Shard.decode(value.get().value).rows
    assert rows.keys() == STORED["shard"]["rows"].keys()
    assert (rows[key].recent, rows[key].counts) == ("sff", {"succeeded": 1, "retried": 1, "failed": 2})
