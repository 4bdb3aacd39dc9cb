"""`init_app`, the settings, and how each kind of process connects to the cluster."""

import itertools
import json
import os
import re
import signal
import subprocess
import sys
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace

import coord_celery
import pytest
from celery import Celery, Task, _state, signals
from celery.exceptions import ImproperlyConfigured
from celery.utils.imports import symbol_by_name
from celery.worker import WorkController
from celery.worker.control import conf
from coord_celery import SingletonTask, init_app, limited_task, singleton_task
from coord_celery.cluster.link import PoolChildConnection, ProducerConnection
from coord_celery.config.settings import SETTINGS, Settings
from coord_celery.events.settings import EventsSettings
from coord_celery.messages.signing import Keyring
from coord_celery.pool.shared_state import STATE_VARIABLE, SharedState
from coord_celery.running.results import result_of
from coord_celery.running.run_state import Run
from coord_celery.tasks.task import GuardedTask

from tests.coord_celery.processes import with_our_path
from tests.coord_celery.shop import make_app
from tests.support.waiting import until

URL = "coord://h1:7400,h2:7400/shop"


@pytest.fixture
def app():
    return Celery("test", broker="memory://", set_as_current=False)


def settings(app, **values):
    app.conf.update(values)
    return Settings.read(app)


def test_init_app_is_idempotent(app):
    """One link, one set of bootsteps: a second session in a worker would stop the first one's tasks."""
    link = init_app(app).coord_link
    steps = set(app.steps["worker"])
    assert init_app(app).coord_link is link
    assert app.steps["worker"] == steps
    assert len(steps) == 4


def test_threads_start_after_the_worker_has_forked_its_pool_and_its_beat(app):
    """Celery sorts its steps anew in each process, by what they require.  Here they come in a hundred different orders."""
    random = Random(1)
    init_app(app)
    for _ in range(100):
        blueprint = WorkController.Blueprint(steps=app.steps["worker"])
        types = sorted(blueprint.types, key=str)
        blueprint.types = random.sample(types, len(types))
        blueprint.steps = blueprint.claim_steps()
        order = [step.__name__ for step in blueprint._finalize_steps(blueprint.steps)]
        assert {"Pool", "Beat"}.isdisjoint(order[min(order.index("CoordThreadsStep"), order.index("HandlersStep")) :])


@pytest.mark.parametrize(
    "text",
    [
        "coord_celery:SingletonTask",
        "coord_celery.beat.scheduler:Scheduler",
        "coord_celery.bootsteps:CoordStep",
        "coord_celery.bootsteps:CoordThreadsStep",
        "coord_celery.commands.main:coord",
        "coord_celery.errors:DuplicateTask",
        "coord_celery.events.bootsteps:DispatcherStep",
        "coord_celery.events.bootsteps:EventsStep",
        "coord_celery.events.bootsteps:HandlersStep",
        "coord_celery.events.dispatcher:Dispatcher",
        "coord_celery.events.receiver:TopicReceiver",
        "coord_celery.brokers.redis.safe_fetching:SafeRedisStep",
    ],
)
def test_classes_that_are_referenced_by_name_stay_in_their_modules(text):
    """Users' own bootsteps require ours by name, and result backends store the module of an exception."""
    found = symbol_by_name(text)
    assert text.startswith("coord_celery:") or not isinstance(found, type) or f"{found.__module__}:{found.__name__}" == text


def test_declaring_a_singleton_task_initializes_the_app(app):
    @singleton_task(app, shared=False)
    def work():
        pass

    assert isinstance(work, SingletonTask)
    assert app.coord_link is not None


@pytest.mark.parametrize("declare", [singleton_task, partial(limited_task, limit=1)])
@pytest.mark.parametrize("shared", [True, False])
def test_guarded_tasks_inherit_from_the_apps_own_task_class(declare, shared, monkeypatch, request):
    """Flask apps enter their context there, and Django's `delay_on_commit` is defined there."""
    # Without this copy, every later app of this process would get the shared task.
    monkeypatch.setattr(_state, "_on_app_finalizers", _state._on_app_finalizers.copy())

    class InContext(Task):  # type: ignore[misc]
        acks_late = True

        def __call__(self, *args, **kwargs):
            return "in context", self.run(*args, **kwargs)

    app = Celery("test", broker="memory://", set_as_current=False, task_cls=InContext)

    @declare(None if shared else app, shared=False, name=request.node.name)
    def work():
        return "worked"

    task = app.tasks[request.node.name]
    assert isinstance(task, GuardedTask)
    assert task.acks_late
    assert task.apply().get() == ("in context", "worked")


def test_task_with_an_explicit_base_does_not_inherit_from_the_apps_task_class():
    """Celery's own tasks behave the same way."""

    class Mine(Task):  # type: ignore[misc]
        pass

    app = Celery("test", broker="memory://", set_as_current=False, task_cls=type("Other", (Task,), {}))

    @singleton_task(app, shared=False, base=Mine)
    def work():
        pass

    assert "Other" not in {kind.__name__ for kind in type(work).__mro__}


NOTHING_OPENED = """
import json, os, threading
from celery import Celery
from coord_celery import init_app, singleton_task

app = init_app(Celery("x", broker="memory://"))
app.conf.coord_url = "coord://127.0.0.1:1/"

@singleton_task(app)
def work(a):
    return a

app.finalize()
assert work(3) == work.apply((3,)).get() == 3
sockets = [fd for fd in range(3, 100) if os.path.exists(f"/proc/self/fd/{fd}") and "socket" in os.readlink(f"/proc/self/fd/{fd}")]
print(json.dumps({"threads": threading.active_count(), "sockets": len(sockets)}))
"""


@pytest.mark.more
def test_import_init_and_eager_calls_open_nothing():
    """Celery apps are imported by web servers, schedulers, shells and before forks."""
    process = subprocess.run(
        [sys.executable, "-c", NOTHING_OPENED], env=with_our_path(), capture_output=True, text=True, check=True
    )
    assert json.loads(process.stdout) == {"threads": 1, "sockets": 0}


def test_forked_child_drops_its_parents_connection_and_opens_its_own(app):
    """Only the link references the connection, so the child drops it."""
    app.conf.coord_url = "coord://127.0.0.1:1/"
    link = init_app(app).coord_link
    link.client()  # connects in the background
    parents = weakref.ref(link.connection())
    child = os.fork()
    if child == 0:
        try:
            os._exit(link.connection() is parents())
        finally:  # after any exception, the child must not continue with the tests
            os._exit(2)
    assert exit_code(child) == 0


def test_changed_url_opens_a_new_connection(app):
    """Tests give their app the URL of a new node."""
    app.conf.coord_url = "coord://127.0.0.1:1/"
    link = init_app(app).coord_link
    first = link.connection()
    assert link.connection() is first
    app.conf.coord_url = "coord://127.0.0.1:1/other"
    assert link.connection() is not first
    assert link.settings.namespace == "/other"


def test_threads_that_need_a_connection_at_the_same_time_share_it(app, monkeypatch):
    """As with the first two tasks of a threads pool.  Otherwise, one of them would close the connection of the other one."""
    app.conf.coord_url = "coord://127.0.0.1:1/"
    link, read = init_app(app).coord_link, Settings.read
    reads, others, has_to_wait = itertools.count(), [], threading.Event()

    class ObservedLock:
        """A replacement for the link's lock, which signals when a thread has to wait for it."""

        def __init__(self):
            self._lock = threading.RLock()

        def __enter__(self):
            if not self._lock.acquire(blocking=False):
                has_to_wait.set()
                self._lock.acquire()

        def __exit__(self, *exception):
            self._lock.release()

    def read_beside_another_thread(app):
        if next(reads) == 0:
            others.append(threads.submit(link.connection))
            until(lambda: others[0].done() or has_to_wait.is_set(), "the other thread has a connection or waits")
        return read(app)

    monkeypatch.setattr(link, "_choosing", ObservedLock())
    monkeypatch.setattr(Settings, "read", read_beside_another_thread)
    with ThreadPoolExecutor(1) as threads:
        assert link.settings
        assert link.connection() is others[0].result()


FORKED_WITHOUT_HOOKS = """
import ctypes, os
from celery import Celery
from coord_celery import init_app

app = Celery("test", broker="memory://")
app.conf.coord_url = "coord://127.0.0.1:1/"
link = init_app(app).coord_link
connection = link.connection()
child = ctypes.PyDLL(None).fork()
if child == 0:
    os._exit(link.connection() is connection)
os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@pytest.mark.more
def test_a_child_connects_by_itself_also_if_its_fork_called_no_hooks():
    """As in uWSGI, whose workers publish tasks.  Python survives such a fork only in a process without other busy threads."""
    assert (
        subprocess.run([sys.executable, "-c", FORKED_WITHOUT_HOOKS], env=with_our_path(), timeout=60, check=False).returncode == 0
    )


def exit_code(child):
    """Return how a child process ended; one that hangs is killed."""
    end = time.monotonic() + 60
    while time.monotonic() < end:
        ended, status = os.waitpid(child, os.WNOHANG)
        if ended:
            return os.waitstatus_to_exitcode(status)
        time.sleep(0.01)
    os.kill(child, signal.SIGKILL)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def test_settings_have_defaults(app):
    assert settings(app, coord_url=URL) == Settings(URL, 2)


def test_default_margin_fits_a_short_ttl(app):
    """The URL of coord's pytest fixtures has one."""
    assert settings(app, coord_url=f"{URL}?ttl=3s").lease_margin_s == 1


def test_namespace_and_ttl_settings_are_merged_into_the_url(app):
    values = {
        "coord_url": f"{URL}?ttl=9s&timeout=3s",
        "coord_namespace": "other/",
        "coord_session_ttl": 7.5,
        "coord_lease_margin": 1,
    }
    assert settings(app, **values) == Settings("coord://h1:7400,h2:7400/other?timeout=3s&ttl=7500ms", 1)


def test_namespace_goes_into_the_options_of_an_embedded_nodes_url(app):
    """The path of such a URL is a directory."""
    found = settings(app, coord_url="coord+embedded:///var/coord?namespace=old", coord_namespace="shop")
    assert found.url == "coord+embedded:///var/coord?namespace=shop"


def test_settings_are_read_with_a_django_namespace(app):
    """As `app.config_from_object("django.conf:settings", namespace="CELERY")` does."""

    class Config:
        CELERY_COORD_URL = URL
        CELERY_COORD_SESSION_TTL = 30

    app.config_from_object(Config, namespace="CELERY")
    assert settings(app) == Settings(f"{URL}?ttl=30000ms", 2)


@pytest.mark.parametrize("name", ["coord_url", "CELERY_COORD_URL"])
def test_reports_of_celery_do_not_show_the_access_token(app, name):
    """People paste `celery report` into bug reports, and monitors such as Flower show `celery inspect conf`."""
    app.config_from_object({name: "coord://s3cret@h1/shop"}, namespace="CELERY" if name.isupper() else None)
    shown = [app.bugreport(), app.conf.humanize(), str(conf(SimpleNamespace(app=app))), repr(Settings.read(app))]
    assert "coord_url" in shown[1].lower()
    assert "s3cret" not in str(shown)
    assert Settings.read(app).url == "coord://s3cret@h1/shop"


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({}, "coord_url is not set; set it to"),
        ({"coord_url": "redis://h"}, "coord_url.*scheme 'redis'"),
        ({"coord_url": URL, "coord_session_ttl": 0.1}, "ttl"),
        ({"coord_url": URL, "coord_session_ttl": "soon"}, "coord_session_ttl must be a number of seconds"),
        (
            {"coord_url": URL, "coord_session_ttl": 3, "coord_lease_margin": 2},
            r"coord_lease_margin \(2 s\) must be .* at most a third",
        ),
        ({"coord_url": URL, "coord_lease_margin": 0}, "must be above 0"),
        ({"coord_url": f"{URL}?ttl=3s", "coord_lease_margin": 2}, "at most a third"),
    ],
    ids=str,
)
def test_invalid_setting_is_reported(app, values, message):
    with pytest.raises(ImproperlyConfigured, match=message):
        settings(app, **values)


@pytest.mark.parametrize("django", [False, True])
def test_misspelt_setting_is_refused(app, django):
    given = {"coord_url": URL, "coord_save_redis": True, "broker_url": "memory://"}
    if django:
        given = {f"CELERY_{name.upper()}": value for name, value in given.items()}
    app.config_from_object(given, namespace="CELERY" if django else None)
    name = "CELERY_COORD_SAVE_REDIS" if django else "coord_save_redis"
    right = "CELERY_COORD_SAFE_REDIS" if django else "coord_safe_redis"
    with pytest.raises(ImproperlyConfigured, match=f"the setting {name} has no effect; did you mean {right}"):
        Settings.read(app)


def test_programs_own_settings_are_not_taken_for_misspelt_ones(app):
    own = {"CELERY_COORD_REGION": "north", "MAP_COORD_KEYS": "xy", "CELERY_COORD_URL_2": URL, "COORD_EVENT_TOPIC": "/orders"}
    own |= {f"CELERY_COORD_{name}": "x" for name in ("NAME", "PREFIX", "LOCK_PREFIX", "EVENTS", "EVENTS_GROUP", "LEASE", "MANAGER")}
    app.config_from_object({"CELERY_COORD_URL": URL, "CELERY_BROKER_URL": "memory://", **own}, namespace="CELERY")
    assert Settings.read(app).url == URL


@pytest.mark.parametrize("name", ["coord_accept_unsigned", "coord_eager", "coord_events_in_worker"])
def test_text_is_refused_as_the_value_of_a_switch(app, name):
    """The text "False" from an environment variable would turn it on."""
    init_app(app).conf.update({"coord_events_topic": "/events", name: "False"})
    with pytest.raises(ImproperlyConfigured, match=f"{name} must be True or False"):
        Keyring.read(app), EventsSettings.read(app), app.coord_link.eager


def test_settings_list_matches_the_settings_that_the_plugin_reads():
    """Otherwise a correct name could be reported as misspelt."""
    source = "".join(path.read_text() for path in Path(coord_celery.__file__).parent.rglob("*.py"))
    assert set(re.findall(r'conf(?:\.get\(|, )"(coord_\w+)"', source)) == set(SETTINGS)


def test_publish_without_url_names_the_missing_setting(app):
    @singleton_task(app, shared=False)
    def work():
        pass

    with pytest.raises(ImproperlyConfigured, match="coord_url is not set"):
        work.delay()


@pytest.fixture
def worker_app(app, tmp_path, monkeypatch):
    """Return the app as a new interpreter has it that a prefork worker has started."""
    monkeypatch.setenv(STATE_VARIABLE, str(SharedState.create(tmp_path, margin_ns=1).path))
    monkeypatch.setattr("celery._state.default_app", app)
    init_app(app).conf.coord_url = URL
    return app


def test_child_of_a_worker_is_a_producer_until_celery_starts_it_as_a_pool_process(worker_app):
    """The beat of `worker --beat` is such a child, too."""
    assert isinstance(worker_app.coord_link.connection(), ProducerConnection)
    signals.worker_process_init.send(sender=None)
    assert isinstance(worker_app.coord_link.connection(), PoolChildConnection)


def test_process_that_a_task_forks_is_a_producer(worker_app):
    signals.worker_process_init.send(sender=None)
    worker_app.coord_link.connection()
    worker_app.coord_link._reset()  # as after a fork
    assert isinstance(worker_app.coord_link.connection(), ProducerConnection)


def test_pool_process_has_a_session_of_its_own_for_another_app(worker_app):
    """Its worker's session belongs to the worker's cluster."""
    other = init_app(Celery("other", set_as_current=False))
    other.conf.coord_url = URL
    signals.worker_process_init.send(sender=None)
    assert isinstance(other.coord_link.connection(), ProducerConnection)


def test_solo_pool_makes_no_pool_process(worker_app, monkeypatch):
    """It sends the same signal."""
    monkeypatch.delenv(STATE_VARIABLE)
    signals.worker_process_init.send(sender=None)
    assert isinstance(worker_app.coord_link.connection(), ProducerConnection)


def test_only_the_thread_that_runs_a_prefork_worker_must_not_block(app):
    """A program can run its worker in one thread, and publish in its main thread."""
    link = init_app(app).coord_link
    with ThreadPoolExecutor(1) as worker:
        worker.submit(link.enter_event_loop).result()
        assert (worker.submit(lambda: link.must_not_block).result(), link.must_not_block) == (True, False)


def test_event_loop_of_a_worker_publishes_without_contacting_the_cluster():
    """Otherwise all tasks of the worker would wait for the cluster, which never answers in this test."""
    app = make_app({})
    app.coord_link.enter_event_loop()
    assert app.tasks["tests.coord_celery.shop.guarded"].delay("k").id


def test_on_conflict_join_finds_no_result_without_a_result_backend():
    app = make_app({"SHOP_RESULTS": "disabled://"})
    assert result_of(Run(app.tasks["tests.coord_celery.shop.joined"], "second", (("k",), {})), "first") is None
