"""Makes the steps of `pipeline.py`, and reads their log."""

import itertools
from pathlib import Path

from tests.support.dev_cluster import read_json_lines
from tests.support.waiting import until

STEPS = ("-I", "tests.coord_celery.workflows.pipeline")


def step(shop, call, name="step", **how):
    return shop.app.signature(name, (call,), how, immutable=True)


def log_of(shop, **wanted):
    return [line for line in read_json_lines(Path(shop.environment["SHOP_LOG"])) if wanted.items() <= line.items()]


def started(shop, call, number=1):
    return until(lambda: len(found := log_of(shop, event="start", call=call)) >= number and found, f"{number} of {call} start")


def assert_calls_do_not_overlap(shop):
    tokens = [token for token, _ in itertools.groupby(line["token"] for line in sorted(log_of(shop), key=lambda line: line["at"]))]
    assert None not in tokens
    assert tokens == sorted(set(tokens))


def wait_free(shop):
    until(lambda: not shop.client.lock("/nightly").locked(), "the lock is free")
