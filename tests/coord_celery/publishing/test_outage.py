"""Only the first call of an outage waits, and the process notices by itself when the outage is over."""

import logging
import os
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from coord_celery import CoordUnavailable, singleton_workflow
from coord_celery.messages.headers import CALL_TIME_HEADER
from coord_celery.publishing import outage

from coord_core import DistributedValue, connect, errors
from coord_core.client.for_plugins import WaitLimit
from coord_core.client.url import parse_url
from tests.coord_celery.processes import with_our_path
from tests.coord_celery.queued import run_next, take
from tests.support.waiting import until

HOUR = 3600


@pytest.fixture(params=["refuses", "hangs"])
def dead_url(request):
    """The URL of a node that refuses connections, or accepts them and does not answer."""
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        if request.param == "hangs":
            port.listen()
        yield f"coord://127.0.0.1:{port.getsockname()[1]}"


@pytest.fixture
def down(app, dead_url, monkeypatch):
    """Take the app's cluster away.  Return a function after which a call that waits for it would wait for an hour."""
    app.conf.coord_url = dead_url
    monkeypatch.setattr("coord_celery.config.settings.WAIT_S", 0.02)
    yield lambda: monkeypatch.setattr("coord_celery.config.settings.WAIT_S", HOUR)
    app.coord_link.client().close(0)


CALLS = {
    "delay": lambda task, account: task.delay(account),
    "delay_many": lambda task, account: task.delay_many([(account,)])[0],
    "retry": lambda task, account: task.apply_async((account,), retries=1),
    "workflow": lambda task, account: singleton_workflow(task.s(account), "nightly").delay(),
}


@pytest.mark.parametrize("how", CALLS)
def test_calls_are_sent_and_only_the_first_one_waits(declare, down, how):
    sync = declare()
    results = [CALLS[how](sync, 1)]
    down()
    results.append(CALLS[how](sync, 2))
    assert [take(sync).headers["id"] for _ in results] == [result.id for result in results]


@pytest.mark.parametrize(
    "options",
    [{"on_duplicate": "raise"}, {"on_duplicate": "replace"}, {"debounce": 30}, {"on_unavailable": ("raise", "retry")}],
    ids=str,
)
def test_calls_that_need_the_cluster_raise_and_only_the_first_one_waits(declare, down, options):
    sync = declare(**options)
    for how in ("delay", "delay", "delay_many"):
        with pytest.raises(CoordUnavailable, match="sync was not sent: no leader was reached"):
            CALLS[how](sync, 7)
        down()


@pytest.mark.parametrize("options", [{"on_duplicate": "raise"}, {"on_duplicate": "replace"}, {"debounce": 30}], ids=str)
def test_explicit_option_wins(declare, down, options):
    sync = declare(on_unavailable=("send", "retry"), **options)
    assert sync.delay(7).id == take(sync).headers["id"]


def test_outage_is_logged_once_with_its_reason(declare, down, caplog):
    sync = declare()
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(sync.delay, range(8)))
    (record,) = [each for each in caplog.records if each.name == "coord.celery" and each.levelno >= logging.WARNING]
    assert "coord does not answer" in record.message
    assert "no leader was reached" in record.message


@pytest.mark.parametrize(("query", "expected"), [("", 3), ("?ttl=20s", 3), ("?ttl=20s&timeout=10s", 10)])
def test_timeout_of_the_url_replaces_the_default(app, monkeypatch, query, expected):
    monkeypatch.setattr("coord_celery.config.settings.WAIT_S", 3)
    app.conf.coord_url = f"coord://127.0.0.1:1/shop{query}"
    assert app.coord_link.settings.wait_s == expected


def start_outage(link):
    with outage.limited_wait(link):
        WaitLimit.current(link.settings.cluster).failure = errors.Unavailable("down")


def test_process_notices_the_end_of_an_outage_without_a_call(app, declare, monkeypatch):
    is_back = threading.Event()
    monkeypatch.setattr(outage, "_probe", lambda connection, probe=outage._probe: is_back.wait() and probe(connection))
    sync = declare()
    start_outage(app.coord_link)
    sync.delay(7)
    assert CALL_TIME_HEADER in take(sync).headers
    is_back.set()
    until(lambda: app.coord_link.connection() not in outage._outages, "the outage is over")
    assert sync.delay(8).id == sync.delay(8).id


@pytest.mark.parametrize(
    ("error", "is_over"), [(errors.SessionExpired, False), (errors.DiskFull, False), (errors.AuthenticationFailed, True)]
)
def test_outage_outlasts_the_session_but_does_not_hide_a_refusal(app, monkeypatch, error, is_over):
    monkeypatch.setattr(DistributedValue, "compare_and_set", Mock(side_effect=error("no")))
    assert (outage._probe(app.coord_link.connection()) is None) == is_over


def test_process_that_was_suspended_forgets_the_outage(app, declare, monkeypatch):
    is_back = threading.Event()
    monkeypatch.setattr(outage, "_probe", lambda _: is_back.wait() and None)
    sync = declare()
    start_outage(app.coord_link)
    outage._outages[app.coord_link.connection()].failed_s -= HOUR
    assert sync.delay(8).id == sync.delay(8).id
    is_back.set()


def test_limit_spares_other_clients_and_other_threads(cluster, background):
    with connect(cluster.url) as client, connect(f"{cluster.url}/other") as other:
        with WaitLimit(parse_url(cluster.url), HOUR, errors.Unavailable("down")):
            with pytest.raises(errors.Unavailable, match="down"):
                client.value("/v").get()
            assert other.value("/v").get() is None
            assert background(client.value("/v").get).result(60) is None
        assert client.value("/v").get() is None


@pytest.mark.more
def test_frozen_cluster_loses_no_call_and_blocks_no_key(app, declare, ran, start_dev, monkeypatch):
    dev = start_dev("--nodes", "1")
    app.conf.coord_url = f"{dev.url}?ttl={HOUR}s"
    sync = declare()
    monkeypatch.setattr("coord_celery.config.settings.WAIT_S", 60)
    app.coord_link.client().wait_connected(60)
    monkeypatch.setattr("coord_celery.config.settings.WAIT_S", 0.5)
    dev.signal_nodes(signal.SIGSTOP)
    try:
        results = [sync.delay(7, str(number)) for number in range(20)]
    finally:
        dev.signal_nodes(signal.SIGCONT)
    monkeypatch.setattr("coord_celery.config.settings.WAIT_S", 60)
    until(lambda: app.coord_link.connection() not in outage._outages, "the outage is over")
    for _ in results:
        run_next(sync)
    assert ran == ["0"]
    assert [result.get(timeout=60) for result in results] == ["0"] * 20
    assert sync.coord_status(7) is None


PROGRAM = """
import os, sys
if sys.argv[2] == "gevent":
    from gevent import monkey
    monkey.patch_all()
from celery import Celery
from coord_celery.config import settings
from coord_celery import init_app, singleton_task

app = init_app(Celery("app", broker="memory://"))
app.conf.coord_url = sys.argv[1]

@singleton_task(app, name="sync")
def sync(account): ...

def call_twice():
    for settings.WAIT_S in (0.1, 3600):
        sync.delay(7)
    print("sent", flush=True)

call_twice()
if os.fork() == 0:
    call_twice()
else:
    os.wait()
"""


@pytest.mark.more
@pytest.mark.parametrize("library", ["threads", "gevent"])
def test_new_and_forked_processes_send_their_calls_and_exit(dead_url, library):
    environment = {**os.environ, **with_our_path()}
    command = [sys.executable, "-W", "ignore", "-c", PROGRAM, dead_url, library]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout) == (0, "sent\nsent\n")
    assert "Traceback" not in done.stderr
