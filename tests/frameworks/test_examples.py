"""The examples of docs/guide/frameworks.md do what the page says, under the commands that it names."""

import contextlib
import http.client
import itertools
import re
import socket
from pathlib import Path

import pytest

import coord_core
from tests.docs.pages import blocks_of
from tests.support.dev_cluster import closed_address
from tests.support.waiting import TIMEOUT_S, until

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[2] / "docs/guide/frameworks.md").read_text()
RECIPES = (Path(__file__).parents[2] / "docs/recipes.md").read_text()

DJANGO_PROJECT = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.urls import path

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "ATOMIC_REQUESTS": True}
settings.configure(ROOT_URLCONF="shop", ALLOWED_HOSTS=["*"], SECRET_KEY="x", DATABASES={"default": database})
application = get_wsgi_application()

from views import pay

urlpatterns = [path("orders/<int:order>/pay", pay)]
"""


def shown(start: str) -> str:
    """Return the command of the page that starts with these words."""
    return re.search(rf"(?:^|`)({start}(?:\\\n|[^`\n])*)", PAGE, re.MULTILINE)[1]


SERVERS = {
    "django": "gunicorn --preload --workers 2 --bind unix:http shop",
    "flask": f"{shown('gunicorn --preload')} --bind unix:http",
    "uwsgi": shown("uwsgi --").replace("127.0.0.1:8000", "./http"),
    "fastapi": f"{shown('uvicorn')} --uds http",
}


@pytest.fixture(autouse=True)
def files(machine):
    for block in blocks_of(PAGE):
        (machine.directory / block.title).write_text(block.text)
    (machine.directory / "shop.py").write_text(DJANGO_PROJECT)


@pytest.fixture
def client(machine):
    with coord_core.connect(machine.environment["COORD_URL"]) as client:
        yield client


def pay(machine, order: int) -> int | None:
    """Return the status of the response; None if the server does not listen yet."""
    with contextlib.closing(http.client.HTTPConnection("shop")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        if connection.sock.connect_ex(str(machine.directory / "http")):
            return None
        connection.sock.settimeout(TIMEOUT_S)
        connection.request("POST", f"/orders/{order}/pay")
        return connection.getresponse().status


@pytest.mark.parametrize("server", SERVERS)
def test_view_answers_409_while_its_lock_is_held(machine, client, server):
    machine.start(SERVERS[server])
    with client.lock("/orders/1"):
        until(lambda: pay(machine, 2) == 200, "another order is paid")
        assert pay(machine, 1) == 409
    assert pay(machine, 1) == 200


@pytest.mark.parametrize("server", SERVERS)
def test_view_answers_503_without_a_cluster(machine, server):
    machine.environment["COORD_URL"] = f"coord://{closed_address()}"
    machine.start(SERVERS[server])
    assert until(lambda: pay(machine, 1), "a response") == 503


#: For each framework: the imports, and the body of a test as its users write it.
USERS_TESTS = {
    "django": ("import shop; from django.test import Client", "assert Client().post('/orders/1/pay').status_code == 200"),
    "flask": ("from flask_app import app", "assert app.test_client().post('/orders/1/pay').status_code == 200"),
    "fastapi": (
        "from fastapi_app import app; from fastapi.testclient import TestClient",
        "with TestClient(app) as browser: assert browser.post('/orders/1/pay').status_code == 200",
    ),
    "fastapi-without-lifespan": (
        "from fastapi_app import app; from fastapi.testclient import TestClient",
        "assert TestClient(app).post('/orders/1/pay').status_code == 200",
    ),
    "fastapi-leader": (
        "import queue, web; from fastapi.testclient import TestClient",
        "lines = queue.Queue(); web.print = lambda line, flush: lines.put(line)\n    with TestClient(web.app): lines.get()",
    ),
    "rq": ("from rq_jobs import sync", "sync(1)"),
    "dramatiq": ("from dramatiq_jobs import sync", "sync(1)"),
    "huey": ("from huey_jobs import huey, sync; huey.immediate = True", "sync(1).get()"),
    "apscheduler": ("exec(open('scheduler.py').read().replace('scheduler.start()', ''))", "report()"),
    "multiprocessing": ("from pool import Pool, sync", "with Pool(2) as pool: assert pool.map(sync, [1]) == ['synced 1']"),
}


@pytest.mark.parametrize("framework", USERS_TESTS)
def test_example_works_in_two_tests_of_one_process(machine, framework):
    imports, body = USERS_TESTS[framework]
    (leader,) = (block for block in blocks_of(RECIPES) if block.title == "web.py")
    (machine.directory / "web.py").write_text(leader.text)
    # From Python 3.14 on, the processes of a pool import the main module.
    (machine.directory / "twice.py").write_text(f"{imports}\nfor _ in range(2 if __name__ == '__main__' else 0):\n    {body}\n")
    assert machine.start("python twice.py").wait(TIMEOUT_S) == 0
    assert "Traceback" not in machine.output()


@pytest.mark.parametrize(
    "command",
    [
        f"{SERVERS['flask']} --config hooks.py",
        f"{SERVERS['flask']} --config hooks.py -k gevent",
        f"{SERVERS['uwsgi'].replace('flask_app', 'listening')} --lazy-apps",
    ],
    ids=["gunicorn", "gevent", "uwsgi"],
)
def test_listener_runs_in_each_worker(machine, client, command):
    (machine.directory / "listening.py").write_text("from flask_app import app; import hooks; hooks.post_worker_init(None)")
    machine.start(command)
    topic, numbers = client.topic("/news").with_consistency(coord_core.Consistency.ATOMIC), itertools.count()

    def listeners() -> int:
        payload = b"%d" % next(numbers)
        topic.publish(payload)
        return machine.output().count(repr(payload))

    until(lambda: listeners() == 4, "all workers get a message")


@pytest.mark.parametrize(
    ("worker", "call"),
    [
        (
            "rq worker",
            "import os, redis, rq, rq_jobs; rq.Queue(connection=redis.from_url(os.environ['REDIS_URL'])).enqueue(rq_jobs.sync, {})",
        ),
        ("dramatiq dramatiq_jobs", "from dramatiq_jobs import sync; sync.send({})"),
        ("huey_consumer", "from huey_jobs import sync; sync({})"),
    ],
    ids=["rq", "dramatiq", "huey"],
)
def test_job_waits_for_the_lock_of_its_account(machine, client, worker, call):
    machine.start(shown(worker))
    with client.lock("/accounts/42"):
        machine.start(f'python -c "{call.format(7)}; {call.format(42)}"')
        until(lambda: "syncing 7" in machine.output(), "the job of another account")
        until(client.lock("/accounts/42").waiters, "the job waits")
        assert "syncing 42" not in machine.output()
    until(lambda: "syncing 42" in machine.output(), "the job runs")


@pytest.mark.parametrize(
    ("file", "nightly", "often", "command"),
    [
        ("scheduler.py", "hour=3", 'second="*"', "python scheduler.py"),
        ("huey_jobs.py", "hour=3, minute=0", "", "huey_consumer huey_jobs.huey"),
    ],
    ids=["apscheduler", "huey"],
)
def test_two_schedulers_write_one_report(machine, client, file, nightly, often, command):
    program = machine.directory / file
    program.write_text(program.read_text().replace(nightly, often))
    for _ in range(2):
        machine.start(command)
    until(client.value("/jobs/report/.skip").get, "a call is skipped")
    assert machine.output().count("writing the report") == 1


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_pool_works_with_each_start_method(machine, method):
    program = machine.directory / "pool.py"
    program.write_text(
        "import multiprocessing\n" + program.read_text().replace("Pool(4)", f"multiprocessing.get_context({method!r}).Pool(4)")
    )
    assert machine.start("python pool.py").wait(TIMEOUT_S) == 0
    assert machine.output() == "['synced 1', 'synced 2', 'synced 1', 'synced 2']\n"
