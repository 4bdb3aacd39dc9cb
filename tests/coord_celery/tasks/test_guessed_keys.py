"""The publisher warns if a key depends on a guess about a decorator that coord cannot follow."""

import functools
import inspect
from unittest import mock

import pytest
from celery import Celery, Task, chain, group
from celery.beat import ScheduleEntry, Scheduler
from coord_celery import Limit, limited_task, singleton_task
from coord_celery.definition import call_key
from hypothesis import given, settings
from hypothesis import strategies as st

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

WARNING = "cannot follow"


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
def test_each_kind_of_key_warns_once(app, caplog, options):
    task = declare(app, hidden_session(rebuild), **options)
    task.delay(account=6, full=True)
    assert WARNING not in caplog.text
    task.delay(7, True)
    task.delay(8, True)
    [warning] = [message for message in caplog.messages if WARNING in message]
    assert all(words in warning for words in ("Task rebuild", "account", "by name"))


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
def test_each_way_to_publish_warns(app, caplog, publish):
    publish(declare(app, hidden_session(rebuild), unique_on="account"))
    assert caplog.text.count(WARNING) == 1


@pytest.mark.parametrize(
    ("body", "options", "args"),
    [
        (hidden_session_after_self(lambda self, session, account, full=False: None), {"bind": True}, (7, True)),
        (visible_unchanged(HiddenSession(rebuild)), {}, (7, True)),
        (visible_unchanged(rebuild), {"base": SessionTask}, (7, True)),
        (hidden_session(lambda session, account, *more: None), {}, (7, 1, 2)),
        (hidden_session(lambda session, *account: None), {}, (7,)),
        (hidden_session(lambda session, account=None: None), {}, (7,)),
        (hidden_unchanged(lambda account, full=False: None), {}, (7,)),
    ],
)
def test_body_with_room_for_another_argument_warns(app, caplog, body, options, args):
    declare(app, body, unique_on="account", **options).delay(*args)
    assert WARNING in caplog.text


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
def test_key_that_is_not_guessed_is_silent(app, caplog, body, options):
    declare(app, body, **options).delay(7, True)
    assert WARNING not in caplog.text


def test_task_with_a_mocked_body_can_be_published(app):
    task = declare(app, hidden_session(rebuild), limited_task, limit=2, key="{account}")
    with mock.patch.object(task, "run"):
        assert task.delay(7, True).id


ADDING = [hidden_session, HiddenSession, visible_session]


@pytest.mark.more
@settings(max_examples=300, deadline=None)
@given(st.lists(st.sampled_from([*ADDING, hidden_unchanged, visible_unchanged]), max_size=3), st.data())
def test_key_is_right_or_the_publisher_warns(stack, data):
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

    call_key._warn_once.cache_clear()
    with mock.patch.object(call_key.logger, "warning") as warning:
        call_key.warn_of_guessed_key(task, args, kwargs)
        is_announced = warning.called
        assert task.coord_key(args, kwargs) == str(body(*args, **kwargs)) or warning.called
    if not args or set(stack) <= {visible_session, visible_unchanged}:
        assert not is_announced
