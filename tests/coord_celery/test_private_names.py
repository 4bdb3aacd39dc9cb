"""All private names of Celery and kombu that the plugin uses.  A new release can change them without notice.

If a test fails here, find out how the release has changed the name, correct the code that uses it, and then this list.
"""

import ast
import inspect
import re
from pathlib import Path

import celery
import pytest
from celery import Celery
from celery.app import base

PLUGIN = Path(__file__).parents[2] / "integrations/celery/coord_celery"

#: Name -> parameters of the function, or "attribute"; and the module that uses it.  If another class than its owner sets an
#: attribute, the entry names that class.
NAMES = {
    "celery._state:get_current_worker_task": ("()", "running/runner.py"),
    "celery.app.utils:HIDDEN_SETTINGS": ("attribute", "settings.py"),
    "celery.app.base:Task._decorated": ("attribute set by Celery", "tasks/task.py"),
    "celery.app.base:Celery._preconf": ("attribute", "settings.py"),
    "celery.app.base:Celery._preconf_set_by_auto": ("attribute", "settings.py"),
    "celery.app.base:Celery._tasks": ("attribute", "workflows/starter.py"),
    "celery.app.base:Celery._pool": ("attribute", "testing.py"),
    "celery.app.base:Celery._backend_cache": ("attribute", "testing.py"),
    "celery.app.base:Celery._local": ("attribute", "testing.py"),
    "celery.app.amqp:AMQP._producer_pool": ("attribute", "testing.py"),
    "celery.schedules:crontab._orig_minute": ("attribute", "beat/rules.py"),
    "celery.schedules:crontab._orig_hour": ("attribute", "beat/rules.py"),
    "celery.schedules:crontab._orig_day_of_week": ("attribute", "beat/rules.py"),
    "celery.schedules:crontab._orig_day_of_month": ("attribute", "beat/rules.py"),
    "celery.schedules:crontab._orig_month_of_year": ("attribute", "beat/rules.py"),
    "celery.worker.request:Request._already_cancelled": ("attribute", "pool/deferred_acks.py"),
    "celery.worker.request:Request._eventer": ("attribute", "pool/deferred_acks.py"),
    "celery.worker.request:Request._on_ack": ("attribute", "pool/deferred_acks.py"),
    "kombu.transport.redis:Channel._put": ("(self, queue, message, **kwargs)", "beat/published_once.py"),
    "kombu.transport.redis:Channel._put_fanout": ("(self, exchange, message, routing_key, **kwargs)", "beat/published_once.py"),
    "kombu.transport.redis:Channel.conn_or_acquire": ("(self, client=None)", "beat/published_once.py"),
    "kombu.transport.redis:QoS._remove_from_indices": ("(self, delivery_tag, pipe=None)", "copies.py"),
}
#: Like `NAMES`, for private names that Celery and kombu have only from 5.7 on.  The plugin can do without them.
NAMES_OF_5_7 = {
    "celery.app.base:Task._dump_pydantic_arguments": ("attribute set by Celery", "tasks/task.py"),
    "kombu.transport.redis:Channel._brpop_read": ("(self, **options)", "safe_redis.py"),
    "kombu.transport.redis:Channel._brpop_sent_at": ("attribute", "safe_redis.py"),
    "kombu.transport.redis:Channel._brpop_start": ("(self, timeout=None)", "safe_redis.py"),
    "kombu.transport.redis:Channel._flush_brpop_reauth": ("(self)", "safe_redis.py"),
    "kombu.transport.redis:Channel._in_poll": ("attribute", "safe_redis.py"),
    "kombu.transport.redis:Channel._q_for_pri": ("(self, queue, pri)", "safe_redis.py"),
    "kombu.transport.redis:Channel._queue_cycle": ("attribute", "safe_redis.py"),
    "kombu.transport.redis:MultiChannelPoller._restore_messages_tref": ("attribute set by Transport", "safe_redis.py"),
    "kombu.transport.redis:MultiChannelPoller.maybe_restore_messages": ("(self)", "safe_redis.py"),
    "kombu.transport.redis:Transport._deliver": ("(self, message, queue)", "safe_redis.py"),
}
ALL = NAMES | NAMES_OF_5_7


@pytest.mark.parametrize("name", NAMES if celery.VERSION < (5, 7) else ALL)
def test_celery_and_kombu_still_have_each_private_name_that_the_plugin_uses(name):
    module, _, path = name.partition(":")
    *owners, last = path.split(".")
    shape, _ = ALL[name]
    _, _, setter = shape.partition(" set by ")
    owner = __import__(module, fromlist=["*"])
    for each in [setter] if setter else owners:
        owner = getattr(owner, each)
    if setter:  # by an assignment, or in the namespace of a new class
        assert re.search(rf"\.{last} = |['\"]{last}['\"]: ", inspect.getsource(owner))
    elif shape == "attribute":  # some attributes exist only on instances
        assert hasattr(owner, last) or re.search(rf"^ +self\.{last}(: .+)? = ", inspect.getsource(owner.__init__), re.MULTILINE)
    else:
        assert str(inspect.signature(getattr(owner, last))) == shape


@pytest.mark.parametrize("name", ALL)
def test_plugin_still_uses_each_listed_private_name(name):
    last = re.split(r"[.:]", name)[-1]
    text = "_orig_" if last.startswith("_orig_") else last  # a crontab's original fields are searched by their common prefix
    assert text in (PLUGIN / ALL[name][1]).read_text()


def test_celerys_pydantic_wrapper_keeps_the_body_in_the_closure_variable_task_fun():
    """`definition/models.py` makes a copy of the wrapper that calls another function."""
    pytest.importorskip("pydantic")
    wrapper = base.pydantic_wrapper(Celery(set_as_current=False), lambda: None, "task")
    assert "task_fun" in wrapper.__code__.co_freevars
    assert wrapper.__globals__ is vars(base)


def test_every_private_name_of_a_library_that_the_plugin_uses_is_listed():
    """It has each name with an underscore that the plugin uses, and that is not its own."""
    trees = {path: ast.parse(path.read_text()) for path in PLUGIN.rglob("*.py")}
    own = {name for tree in trees.values() for name in defined_in(tree)}
    known = {re.split(r"[.:]", name)[-1] for name in ALL} | {"_state", "_orig_"}
    used = {(name, path.name) for path, tree in trees.items() for name in private_names(tree) if name not in own | known}
    of_python = {
        ("_replace", "details.py"),
        ("_exit", "watchdog.py"),
        ("_get_running_loop", "calling.py"),
        ("_set_running_loop", "calling.py"),
    }
    assert used == of_python | {("_self_wrapper", "wrappers.py")}  # `test_every_call_served.py` tests this name of wrapt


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
