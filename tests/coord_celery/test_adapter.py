"""The border of the packages named `adapter`, and what they need of Celery and kombu.  A new release can change that.

If a test fails here after an upgrade, find out what the release has changed, correct the adapter, and then `adapter/releases.py`.
"""

import ast
import inspect
import re
from pathlib import Path
from types import SimpleNamespace

import celery
import kombu
import pytest
from celery import Celery, signals
from celery.app import base
from celery.concurrency import solo
from celery.concurrency.base import BasePool
from celery.exceptions import ImproperlyConfigured
from celery.schedules import crontab
from celery.utils.imports import symbol_by_name
from celery.worker.request import Request
from coord_celery import callbacks, init_app, singleton_task
from coord_celery.adapter import releases
from coord_celery.adapter.app import fields_as_given
from coord_celery.adapter.pools import Pool, pool_of
from coord_celery.adapter.request import CoordRequest
from coord_celery.adapter.task import is_decorated
from coord_celery.bootsteps import CoordStep
from coord_celery.brokers.redis.adapter import fetching as redis_fetching

PLUGIN = Path(__file__).parents[2] / "integrations/celery/coord_celery"
TREES = {str(path.relative_to(PLUGIN)): ast.parse(path.read_text()) for path in PLUGIN.rglob("*.py")}
ADAPTER = {name: tree for name, tree in TREES.items() if "adapter" in Path(name).parts}
OTHERS = {name: tree for name, tree in TREES.items() if name not in ADAPTER}

LISTED = (*releases.OF_WORKERS, *releases.OF_WORKERS_WITH_REDIS, *releases.OF_BEATS_WITH_REDIS, *releases.OF_TESTS)
LISTED += (*releases.OF_REDELIVERY, *releases.OF_RABBITMQ)

#: The private methods that the adapter calls or overrides, and their parameters.
METHODS = {
    "Channel._get_message_priority": "(self, message, reverse=False)",
    "Channel._get_pool": "(self, asynchronous=False)",
    "Channel.typeof": "(self, exchange, default='direct')",
    "QoS.reject": "(self, delivery_tag, requeue=False)",
    "QoS.ack": "(self, delivery_tag)",
    "Channel._q_for_pri": "(self, queue, pri)",
    "Channel._put": "(self, queue, message, **kwargs)",
    "Channel._put_fanout": "(self, exchange, message, routing_key, **kwargs)",
    "Channel.conn_or_acquire": "(self, client=None)",
    "QoS._remove_from_indices": "(self, delivery_tag, pipe=None)",
    "Channel._brpop_read": "(self, **options)",
    "Channel._brpop_start": "(self, timeout=None)",
    "Channel._flush_brpop_reauth": "(self)",
    "Channel._lookup": "(self, exchange, routing_key, default=None)",
    "Channel._on_connection_disconnect": "(self, connection)",
    "QoS.append": "(self, message, delivery_tag)",
    "QoS.restore_by_tag": "(self, tag, client=None, leftmost=False)",
    "MultiChannelPoller._register": "(self, channel, client, type)",
    "MultiChannelPoller.maybe_restore_messages": "(self)",
    "Transport._deliver": "(self, message, queue)",
}


@pytest.fixture
def app():
    return init_app(Celery("adapted", broker="redis://127.0.0.1:1", set_as_current=False))


def body():
    pass


def make_worker(app, pool=solo.TaskPool):
    """Create the plugin's bootstep, as a worker does before it starts."""
    return CoordStep(SimpleNamespace(app=app, pool_cls=pool))


# --- What Celery and kombu must have ----------------------------------------------------------------------------------------------


def test_installed_releases_have_all_that_is_listed(app):
    assert releases.missing(app, LISTED) == []


@pytest.mark.parametrize("name", METHODS)
def test_private_method_has_the_same_parameters(name):
    owner, method = name.split(".")
    found = getattr(symbol_by_name(f"kombu.transport.redis:{owner}"), method)
    assert str(inspect.signature(found)) == METHODS[name]


def test_kombu_keeps_the_timer_that_restores_messages_in_the_poller():
    assert "._restore_messages_tref = " in inspect.getsource(symbol_by_name("kombu.transport.redis:Transport"))


@pytest.mark.parametrize(("owner", "name"), [("kombu:Consumer", "_active_tags"), ("amqp:Channel", "_confirm_selected")])
def test_constructor_sets_the_private_attribute(owner, name):
    assert f"self.{name} = " in inspect.getsource(symbol_by_name(owner).__init__)


def test_crontab_keeps_its_fields_as_they_were_given():
    assert fields_as_given(crontab("*/5", 3, "mon", "1-7", "*")) == ["*/5", 3, "1-7", "*", "mon"]


def test_decorated_task_differs_from_a_class(app):
    assert is_decorated(type(app.task(body, shared=False, lazy=False)))
    assert not is_decorated(type("Own", (app.Task,), {}))


def test_celerys_pydantic_wrapper_keeps_the_body_in_the_closure_variable_task_fun():
    pytest.importorskip("pydantic")
    wrapper = base.pydantic_wrapper(Celery(set_as_current=False), lambda: None, "task")
    assert "task_fun" in wrapper.__code__.co_freevars
    assert wrapper.__globals__ is vars(base)


# --- The check at a worker's start ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "name",
    [
        "celery.worker.request:Request._already_cancelled",
        "celery.worker.state:task_ready",
        "kombu.transport.redis:QoS._remove_from_indices",
    ],
)
def test_worker_does_not_start_without_an_internal_that_it_needs(app, monkeypatch, name):
    monkeypatch.delattr(name.replace(":", "."))
    with pytest.raises(ImproperlyConfigured, match=rf"without {name}: this is Celery {celery.__version__} .* kombu 5\.7$"):
        make_worker(app)


@pytest.mark.parametrize("library", [celery, kombu])
@pytest.mark.parametrize(("version", "is_tested"), [("5.7.0", True), ("5.7.12", True), ("5.8.0rc1", False), ("6.0.0", False)])
def test_worker_names_a_release_that_was_not_tested(app, monkeypatch, caplog, library, version, is_tested):
    monkeypatch.setattr(library, "__version__", version)
    make_worker(app)
    assert ("was not tested" in caplog.text, version in caplog.text) == (not is_tested, not is_tested)


def test_tested_release_is_the_one_that_the_tests_install():
    pins = (PLUGIN.parents[2] / "constraints/dev.txt").read_text()
    assert set(re.findall(r"^(?:celery|kombu)==(\d+\.\d+)", pins, re.MULTILINE)) == {releases.TESTED}


def test_worker_does_not_start_with_a_pool_that_the_plugin_does_not_know(app):
    with pytest.raises(ImproperlyConfigured, match=r"does not know the pool .*:Elsewhere.* use --pool prefork"):
        make_worker(app, pool=type("Elsewhere", (BasePool,), {"__module__": __name__}))


def test_subclass_of_a_known_pool_is_known():
    assert pool_of(SimpleNamespace(pool_cls=type("Own", (solo.TaskPool,), {}))) is Pool.THREADS


# --- One of each ------------------------------------------------------------------------------------------------------------------


def test_task_has_one_request_class_of_the_plugin_however_many_workers_start(app):
    own = type("Own", (Request,), {})
    task = singleton_task(app, shared=False, lazy=False, Request=own)(body)
    for records in (True, False, True):
        callbacks.prepare(task, defers_ack=True, records=records)
        assert task.Request.__mro__[1:] == (CoordRequest, own, Request, object)


def test_plain_task_keeps_its_request_class_unless_events_are_recorded(app):
    task = app.task(body, shared=False, lazy=False)
    callbacks.prepare(task, defers_ack=True, records=True)
    callbacks.prepare(task, defers_ack=True)
    assert symbol_by_name(task.Request) is Request


def test_each_signal_has_at_most_one_handler_of_the_plugin(app):
    init_app(Celery("second", set_as_current=False))
    for name in signals.__all__:
        ids = [str(id) for (id, _), _ in getattr(signals, name).receivers]
        assert [id for id in ids if id.startswith("coord_celery")] in ([], [f"coord_celery.{name}"])


# --- The border.  An import contract in pyproject.toml checks the modules ---------------------------------------------------------


def test_only_the_adapter_uses_private_names_of_celery():
    """These few are Python's, and one of wrapt, which `test_every_call_served.py` tests."""
    of_python = {"_exit", "_getframe", "_enter_task", "_leave_task", "_get_running_loop", "_set_running_loop"}
    assert foreign_private_names(OTHERS) == of_python | {"_self_wrapper"}


def test_each_private_name_that_the_adapter_uses_is_checked():
    listed = {part for name in (*LISTED, *METHODS) for part in re.split(r"[.:]", name)}
    # Other tests of this file check the first five kinds, and the last is Python's.
    others = r"_orig_.*|_decorated|_restore_messages_tref|_active_tags|_confirm_selected|_replace"
    unlisted = foreign_private_names(ADAPTER) - listed - {*redis_fetching.REQUIRED_ATTRIBUTES, *redis_fetching.REQUIRED_OF_POLLER}
    assert [name for name in unlisted if not re.fullmatch(others, name)] == []


def test_only_the_adapter_replaces_what_is_celerys():
    replaced = {"Request", "__bases__", "__trace__", "control_cls", "get_transport_cls", "on_replace", "revoke", "send_task"}
    for name, tree in OTHERS.items():
        nodes = list(ast.walk(tree))
        assigned = {node.attr for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)}
        assert not assigned & replaced, name
        assert "__trace__" not in {node.value for node in nodes if isinstance(node, ast.Constant)}, name


def foreign_private_names(trees):
    """Return the names with an underscore that these modules use, and do not define."""
    own = {name for tree in trees.values() for name in defined_in(tree)}
    return {name for tree in trees.values() for name in private_names(tree)} - own


def defined_in(tree):
    """Yield the functions, classes, variables and attributes that a module defines, and the slots of its classes."""
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                yield name
            case ast.Name(id=name, ctx=ast.Store()):
                yield name
            case ast.Attribute(attr=name, ctx=ast.Store(), value=ast.Name(id="self" | "cls" | "task")):
                yield name


def private_names(tree):
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(attr=name) | ast.alias(name=name):
                names = [name]
            case ast.Call(func=ast.Name(id="getattr" | "hasattr" | "setattr"), args=[_, ast.Constant(value=str(name)), *_]):
                names = [name]
            case ast.Call(func=ast.Name(id="getattr"), args=[_, ast.JoinedStr(values=[ast.Constant(value=name), *_]), *_]):
                names = [name]
            case _:
                names = []
        yield from (name for name in names if re.match("_[^_]", name))
