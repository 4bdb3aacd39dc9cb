"""The recipe "Clear a cache in all workers" of docs/recipes.md, under gunicorn."""

import contextlib
import http.client
import os
import re
import signal
import socket
from pathlib import Path

import pytest

from tests.docs.pages import blocks_of
from tests.support.dev_cluster import closed_address
from tests.support.waiting import TIMEOUT_S, until

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[2] / "docs/recipes.md").read_text()
COMMAND = re.search(r"`(gunicorn --preload .*?)`", PAGE)[1] + " --bind unix:http"
WORKERS = 4

SHOP = """
import os
import prices

def app(environ, start_response):
    if environ["QUERY_STRING"]:
        assert not prices.set_price("tea", environ["QUERY_STRING"])
    start_response("200 OK", [])
    return [f"{os.getpid()} {prices.cache is not None} {prices.price('tea')}".encode()]
"""


@pytest.fixture(autouse=True)
def files(machine):
    for block in blocks_of(PAGE):
        if block.title in ("prices.py", "gunicorn.conf.py"):
            (machine.directory / block.title).write_text(block.text)
    (machine.directory / "shop.py").write_text(SHOP)
    (machine.directory / "tea").write_text("1")


def ask(machine, new_price=""):
    """Return a worker's process id, whether it caches, and its price."""
    with contextlib.closing(http.client.HTTPConnection("shop")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        until(lambda: connection.sock.connect_ex(str(machine.directory / "http")) == 0, "gunicorn listens")
        connection.sock.settimeout(TIMEOUT_S)
        connection.request("GET", f"/?{new_price}")
        pid, caches, price = connection.getresponse().read().decode().split()
        return int(pid), caches == "True", price


def expect_from_all_workers(machine, expected):
    workers = set()

    def have_all_answered():
        pid, caches, price = ask(machine)
        assert price == expected
        if caches:
            workers.add(pid)
        return len(workers) == WORKERS

    until(have_all_answered, "each worker answers from its cache")
    return workers


@pytest.mark.parametrize("kind", ["sync", "gthread", "gevent"])
def test_change_clears_the_caches_of_all_workers(machine, kind):
    machine.start(f"{COMMAND} -k {kind}")
    os.kill(expect_from_all_workers(machine, "1").pop(), signal.SIGTERM)
    until(lambda: machine.output().count("Booting worker") > WORKERS, "a new worker")
    expect_from_all_workers(machine, "1")
    (machine.directory / "tea").write_text("not announced")
    expect_from_all_workers(machine, "1")
    for price in "23":
        ask(machine, price)
        expect_from_all_workers(machine, price)


def test_workers_that_start_in_an_outage_answer_without_a_cache(machine):
    machine.environment["COORD_URL"] = f"coord://{closed_address()}?timeout=1s"
    machine.start(COMMAND)
    until(lambda: "not cached yet" in machine.output(), "the warning")
    assert ask(machine)[1:] == (False, "1")
