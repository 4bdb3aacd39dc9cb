"""A key that would be a guess about a decorator is refused.  One behind a decorator that provably moves nothing is not."""

import asyncio
import contextlib
import contextvars
import functools
import inspect
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pydantic
import pytest
import tenacity
import wrapt
from asgiref.sync import async_to_sync
from celery import Celery, Task, chain, group
from celery.beat import ScheduleEntry, Scheduler, SchedulingError
from coord_celery import KeyArgumentError, Limit, limited_task, singleton_task
from django.db import transaction
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.coord_celery.queued import run_next

pytestmark = pytest.mark.filterwarnings("error::UserWarning")


def call_with(function, *args, **kwargs):
    return function(*args, **kwargs)


def hidden_session(function):
    return functools.wraps(function)(lambda *args, **kwargs: call_with(function, "session", *args, **kwargs))


def hidden_session_after_self(function):
    return functools.wraps(function)(lambda self, *args, **kwargs: call_with(function, self, "session", *args, **kwargs))


def hidden_unchanged(function):
    return functools.wraps(function)(lambda *args, **kwargs: call_with(function, *args, **kwargs))


def hidden_tenant(function):
    return functools.wraps(function)(lambda tenant, *args: call_with(function, *args))


def visible_session(function):
    return functools.wraps(function)(lambda *args, **kwargs: function("session", *args, **kwargs))


def visible_unchanged(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


class HiddenSession:
    def __init__(self, function):
        functools.update_wrapper(self, function)

    def __call__(self, *args, **kwargs):
        return call_with(self.__wrapped__, "session", *args, **kwargs)


class SessionTask(Task):
    def __call__(self, *args, **kwargs):
        return call_with(self.run, "session", *args, **kwargs)


def rebuild(session, account, full=False): ...


def declare(app, body, decorator=singleton_task, **options):
    body.__name__ = "body"  # Celery accepts no lambda
    return decorator(app, name="rebuild", shared=False, typing=False, **options)(body)


@pytest.mark.parametrize(
    "options",
    [
        {"unique_on": "account"},
        {"unique_on": "account", "scope": "running"},
        {"unique_on": "account", "debounce": 60},
        {"unique_on": "account", "autoretry_for": (OSError,)},
        {"key": "a-{account}"},
        {"key": lambda account: str(account)},
        {"key": lambda session, account, full=False: str(account)},
        {"limits": [Limit("accounts", limit=1, key="{account}")]},
        {"decorator": limited_task, "limit": 2, "key": "{account}"},
        {"decorator": limited_task, "limits": [Limit("accounts", limit=1, key=lambda account: str(account))]},
    ],
)
def test_each_kind_of_key_is_refused(app, options):
    task = declare(app, hidden_session(rebuild), **options)
    assert task.delay(account=6, full=True).id
    with pytest.raises(KeyArgumentError, match=r"argument account, .*hidden_session.* by name, as in delay\(account="):
        task.delay(7, True)


@pytest.mark.parametrize(
    "publish",
    [
        lambda task: task.apply_async([7, True], countdown=60),
        lambda task: task.s(True).delay(7),
        lambda task: group(task.s(7, True), task.s(8, True)).delay(),
        lambda task: chain(task.s(7, True), task.s(True)).delay(),
        lambda task: task.delay_many([(7, True), (8, True)]),
        lambda task: Scheduler(task.app, lazy=True).apply_async(ScheduleEntry("n", task.name, args=(7, True), app=task.app)),
    ],
)
def test_each_way_to_publish_is_refused(app, publish):
    with pytest.raises((KeyArgumentError, SchedulingError), match="by name"):
        publish(declare(app, hidden_session(rebuild), unique_on="account"))


@pytest.mark.parametrize("options", [{"unique_on": "account"}, {"limits": [Limit("accounts", limit=1, key="{account}")]}])
@pytest.mark.parametrize("is_step", [False, True], ids=["send_task", "step of a chain"])
def test_call_that_was_not_checked_fails_in_the_worker(app, options, is_step):
    ran = []
    task = declare(app, hidden_session(lambda session, account, full=False: ran.append(account)), **options)
    result = task.apply_async((7, True), parent_id="first") if is_step else app.send_task(task.name, (7, True), task_type=object())
    run_next(task)
    assert (result.state, ran) == ("FAILURE", [])
    assert "by name" in str(result.result)


@pytest.mark.parametrize(
    ("body", "options", "args"),
    [
        (hidden_session_after_self(lambda self, session, account, full=False: None), {"bind": True}, (7, True)),
        (visible_unchanged(HiddenSession(rebuild)), {}, (7, True)),
        (visible_unchanged(rebuild), {"base": SessionTask}, (7, True)),
        (hidden_session(lambda session, account, *more: None), {}, (7, 1, 2)),
        (hidden_session(lambda session, *account: None), {}, (7,)),
        (hidden_session(lambda session, account=None: None), {}, (7,)),
    ],
)
def test_argument_behind_a_wrapper_that_adds_one_is_refused(app, body, options, args):
    with pytest.raises(KeyArgumentError):
        declare(app, body, unique_on="account", **options).delay(*args)


@pytest.mark.parametrize(
    ("body", "options"),
    [
        (visible_session(rebuild), {"unique_on": "account"}),
        (hidden_unchanged(visible_session(rebuild)), {"unique_on": "account"}),
        (hidden_unchanged(lambda account, full=False, *, fast=False: None), {"unique_on": "account"}),
        (hidden_unchanged(lambda self, account, full=False: None), {"unique_on": "account", "bind": True}),
        (hidden_unchanged(lambda *accounts: None), {"unique_on": "accounts"}),
        (hidden_tenant(lambda account, full=False, fast=False: None), {"unique_on": "tenant"}),
        (hidden_session(rebuild), {}),
        (hidden_session(rebuild), {"unique_on": ()}),
        (hidden_session(rebuild), {"key": "all"}),
        (hidden_session(rebuild), {"key": lambda account, full=False: account}),
        (hidden_session(rebuild), {"key": lambda *args: args[0]}),
    ],
)
def test_key_that_is_not_guessed_is_accepted(app, body, options):
    assert declare(app, body, **options).delay(7, True).id


def wrapper_of(call):
    """Return a decorator with this wrapper.  Its variable `function` is the decorated one."""
    return lambda function: functools.wraps(function)(call(function))


def pops(function):
    def call(*args):
        arguments = list(args)
        arguments.pop(0)
        return function(*arguments)

    return call


def reverses_rest(function):
    def call(*args):
        (*rest,) = args
        rest.reverse()
        return function(*rest)

    return call


def swaps_in_list(function):
    def call(*args):
        args = list(args)
        args[0], args[1] = args[1], args[0]
        return function(*args)

    return call


def swaps_variables(function):
    def call(*args):
        first, second = args
        return function(second, first)

    return call


def shifts_in_inner_function(function):
    def call(*args):
        def attempt(*args):
            return function(*args)

        return attempt(*args[1:])

    return call


def without_first(function, _, *args):
    return function(*args)


def without_source(text):
    return eval(f"lambda function: lambda *args, **kwargs: {text}")


MOVING = [
    pops,
    reverses_rest,
    swaps_in_list,
    swaps_variables,
    shifts_in_inner_function,
    lambda function: lambda *args: function(args[1], args[0]),
    lambda function: lambda *args: function(args[1]),
    lambda function: lambda *args: function(*reversed(args)),
    lambda function: lambda *args: function(*args[::-1]),
    lambda function: lambda *args: function(*[each for each in args if each != 1]),
    lambda function: lambda *args: function(*args[1:]) if len(args) > 1 else function(*args),
    lambda function: lambda shop, number: function(shop * 0 + number),
    lambda function: lambda *args: without_first(function, *args),
    lambda function: lambda *args: functools.partial(without_first, function, *args)(),
    without_source("function(*args[1:], **kwargs)"),
]


@pytest.mark.parametrize("call", MOVING)
@pytest.mark.parametrize("options", [{"unique_on": "user"}, {"key": "{user}"}, {"key": lambda user, full=False: user}])
def test_key_behind_a_wrapper_that_removes_or_reorders_is_right_or_refused(app, call, options):
    body = wrapper_of(call)(lambda user, full=False: user)
    assert body(1, 7) == 7
    try:
        key = declare(app, body, **options).coord_key((1, 7), {})
    except KeyArgumentError:
        key = "7"
    assert key in ("user=7", "7")


@pytest.mark.parametrize("options", [{}, {"unique_on": ("user", "full")}, {"key": lambda *args, **kwargs: args[1]}])
def test_key_that_tells_calls_apart_in_any_order_is_accepted(app, options):
    task = declare(app, wrapper_of(pops)(lambda user, full=False: user), **options)
    assert len({task.delay("north", user).id for user in (0, 1, 2, 2)}) == 3


def in_a_pool(function):
    def call(*args, **kwargs):
        with ThreadPoolExecutor() as pool:
            return pool.submit(function, *args, **kwargs).result()

    return call


def checks_arguments(function):
    def call(*args, **kwargs):
        bound = inspect.signature(function).bind(*args, **kwargs)
        return function(*bound.args, **bound.kwargs)

    return call


def converts_first(function):
    def call(*args):
        args = list(args)
        args[0] = int(args[0])
        return function(*args)

    return call


def converts_if_needed(function):
    def call(number, flag):
        if isinstance(number, str):
            user = int(number)
        else:
            user = number
        return function(user, flag)

    return call


def with_sibling(function):
    def attempt(args, kwargs):
        return function(*args, **kwargs)

    return lambda *args, **kwargs: attempt(args, kwargs)


class Breaker:
    def call(self, function, /, *args, **kwargs):
        return call_with(function, *args, **kwargs)


BREAKER = Breaker()

PASSING = [
    in_a_pool,
    checks_arguments,
    converts_first,
    converts_if_needed,
    with_sibling,
    lambda function: lambda *args, **kwargs: BREAKER.call(function, *args, **kwargs),
    lambda function: lambda *args, **kwargs: contextvars.copy_context().run(function, *args, **kwargs),
    lambda function: lambda *args, **kwargs: asyncio.run(asyncio.to_thread(function, *args, **kwargs)),
    lambda function: lambda *args, **kwargs: async_to_sync(function)(*args, **kwargs),
    lambda function: lambda *args, **kwargs: tenacity.retry(reraise=True)(function)(*args, **kwargs),
    lambda function: lambda *args, **kwargs: tenacity.Retrying()(function, *args, **kwargs),
    lambda function: lambda *args, **kwargs: threading.Thread(target=function, args=args, kwargs=kwargs).start(),
    lambda function: lambda *args: function(*[int(each) for each in args]),
    lambda function: lambda *args: function(int(args[0]), *args[1:]),
    without_source("function(*args, **kwargs)"),
]

LIBRARIES = [
    transaction.atomic,
    tenacity.retry(reraise=True),
    contextlib.contextmanager(lambda: (yield))(),
    functools.lru_cache,
    pydantic.validate_call,
    wrapt.decorator(lambda wrapped, instance, args, kwargs: call_with(wrapped, *args, **kwargs)),
]


@pytest.mark.parametrize("decorator", [*map(wrapper_of, PASSING), *LIBRARIES])
def test_wrapper_that_moves_nothing_is_followed(app, decorator):
    def body(user, full=False): ...

    decorated = visible_unchanged(decorator(body))
    assert declare(app, decorated, unique_on="user").coord_key((7, True), {}) == "user=7"
    assert declare(Celery(set_as_current=False), decorated).coord_key((7, True), {}) == "user=7,full=true"


def test_default_is_left_out_behind_a_library(app):
    task = declare(app, tenacity.retry(reraise=True)(lambda user, full=False: None))
    assert task.coord_key((7, False), {}) == "user=7"


class TimedTask(Task):
    def __call__(self, *args, **kwargs):
        return self.timed(*args, **kwargs)

    def timed(self, *args, **kwargs):
        return contextvars.copy_context().run(self.run, *args, **kwargs)


class ContextTask(Task):
    def __call__(self, *args, **kwargs):
        call = super().__call__
        return call_with(call, *args, **kwargs)


@pytest.mark.parametrize("base", [TimedTask, ContextTask])
def test_task_class_that_moves_nothing_is_followed(app, base):
    assert declare(app, lambda user, full=False: None, base=base, unique_on="user").coord_key((7, True), {}) == "user=7"


def test_task_with_a_mocked_body_can_be_published(app):
    task = declare(app, visible_session(rebuild), limited_task, limit=2, key="{account}")
    with mock.patch.object(task, "run"):
        assert task.delay(7, True).id


ADDING = [hidden_session, HiddenSession, visible_session]


@pytest.mark.more
@settings(max_examples=300, deadline=None)
@given(st.lists(st.sampled_from([*ADDING, hidden_unchanged, visible_unchanged]), max_size=3), st.data())
def test_key_is_right_or_refused(stack, data):
    names = ["a", "b", "c"][: data.draw(st.integers(1, 3))]
    wanted = data.draw(st.sampled_from(names))
    required = data.draw(st.integers(0, len(names)))
    parameters = [f"session{index}" for index, decorator in enumerate(stack) if decorator in ADDING]
    parameters += [*names[:required], *(f"{name}=0" for name in names[required:])]
    parameters += data.draw(st.sampled_from([[], ["*rest"], ["**rest"]]))
    body = eval(f"lambda {', '.join(parameters)}: {wanted}")
    for decorator in [*stack, visible_unchanged]:
        body = decorator(body)

    args = (1, 2, 3)[: data.draw(st.integers(0, len(names)))]
    kwargs = {name: ord(name) for name in names[len(args) :] if name in names[:required] or data.draw(st.booleans())}
    key = data.draw(st.sampled_from([f"{{{wanted}}}", inspect.unwrap(body)]))
    app = Celery("keys", set_as_current=False)
    task = declare(app, body, key=key)

    try:
        calculated = task.coord_key(args, kwargs)
    except KeyArgumentError:
        assert args
        assert not set(stack) <= {visible_session, visible_unchanged, hidden_unchanged}
    else:
        assert calculated == str(body(*args, **kwargs))
