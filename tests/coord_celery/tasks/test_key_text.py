"""What a key shows of its arguments, and which changes of a task leave its keys as they are."""

import collections
import dataclasses
import functools
import re

import pytest
from celery import Celery
from coord_celery import KeyArgumentError, Limit, singleton_task

ANNA = "#d8cb1da7dc1991d2caf5"
SECRET = "hunter2"


def declare(body, **options):
    body.__name__ = "body"  # Celery accepts no lambda
    return singleton_task(Celery("keys", set_as_current=False), shared=False, **options)(body)


def key(task, *args, **kwargs):
    return task.coord_key(args, kwargs)


def shape(text):
    return re.sub(r"#[0-9a-f]{20}", "#", text)


@pytest.mark.parametrize(("value", "text"), [(7, "7"), (-1.5, "-1.5"), (True, "true"), (None, "null"), ("anna", ANNA)])
def test_texts_in_a_default_key_never_change(value, text):
    assert key(declare(lambda user: None), value) == f"user={text}"


@pytest.mark.parametrize("value", ["7", "", [1], {"a": 1}, b"x", range(3), "\ud800"], ids=ascii)
def test_any_other_value_is_a_digest(value):
    assert shape(key(declare(lambda user: None), value)) == "user=#"


def test_members_of_args_and_kwargs_are_arguments():
    task = declare(lambda *ids, **others: None)
    assert key(task, 1, "anna", b=2, a="anna") == f"ids=[1,{ANNA}],a={ANNA},b=2"
    assert key(task) == "*"


def test_keyword_that_is_no_identifier_is_a_digest():
    task = declare(lambda **others: None)
    assert shape(key(task, **{"anna@example.org": 1})) == "#=1"
    assert key(task, **{"a=1,b": 2}) != key(task, a=1, b=2)


@pytest.mark.parametrize(
    "body", [lambda user, full=False: None, lambda user, *, since=(): None, lambda user, *more, **others: None]
)
def test_new_parameter_changes_no_key(body):
    assert key(declare(body), 7) == "user=7"


def test_argument_is_left_out_only_if_it_is_the_same_as_its_default():
    task = declare(lambda user, page=1, tags=("a",): None)
    assert key(task, 7, 1) == key(task, 7, page=1, tags=["a"]) == "user=7"
    assert [key(task, 7, page) for page in (1.0, True)] == ["user=7,page=1.0", "user=7,page=true"]


def test_run_that_changes_a_default_changes_no_key():
    seen = []
    task = declare(lambda user, seen=seen: None)
    before = key(task, 7), key(task, 7, []), key(task, 7, [1])
    seen.append(1)
    assert (key(task, 7), key(task, 7, []), key(task, 7, [1])) == before


def with_session(function):
    return functools.wraps(function)(lambda *args, **kwargs: function("session", *args, **kwargs))


def full_by_keyword(function):
    @functools.wraps(function)
    def call(*args, **kwargs):
        kwargs.setdefault("full", True)
        return function(*args, **kwargs)

    return call


def full_by_reading(function):
    return functools.wraps(function)(lambda user, **kwargs: function(user, kwargs.get("full", True)))


def full_by_parameter(function):
    return functools.wraps(function)(lambda user, full=True: function(user, full))


def test_default_is_that_of_the_parameter_which_gets_the_argument():
    task = declare(with_session(lambda session, user=1, page=2: None))
    assert key(task, 5) == key(task, 5, 2) == key(task, user=5) == "user=5"
    assert key(task, 5, 1) == "user=5,page=1"


@pytest.mark.parametrize("decorator", [full_by_keyword, full_by_parameter, full_by_reading])
def test_default_of_the_body_does_not_count_if_a_wrapper_has_another(decorator):
    task = declare(decorator(lambda user, full=False: None))
    assert key(task, 7) != key(task, 7, full=False)


@pytest.mark.parametrize("name", ["password", "IMAP_Password", "client_secret", "tokens", "api_key", "apiKey"])
@pytest.mark.parametrize("value", [SECRET, 4711])
def test_argument_with_the_name_of_a_secret_is_a_digest(name, value):
    for options, expected in [
        ({}, f"user=7,{name}=#"),
        ({"unique_on": ("user", name)}, f"user=7,{name}=#"),
        ({"key": f"{{user:02}}/{{{name}!r:>9}}"}, "07/#"),
    ]:
        task = declare(lambda user, **others: None, **options)
        assert shape(key(task, 7, **{name: value})) == expected
        assert key(task, 7, **{name: value}) != key(task, 7, **{name: value * 2})


@pytest.mark.parametrize(
    "decorator",
    [
        lambda function: lambda *args: function("session", *args),
        with_session,
        lambda function: functools.wraps(function)(lambda *args: function(*["session", *args][:])),
    ],
    ids=["without wraps", "followed", "not followed"],
)
def test_number_is_a_secret_also_behind_a_wrapper(decorator):
    assert "4711" not in key(declare(decorator(lambda session, user, token=None: None)), 7, 4711)


@dataclasses.dataclass
class Account:
    user: str
    api_key: str


Pair = collections.namedtuple("Pair", "user password")


@pytest.mark.parametrize(
    ("options", "make", "expected"),
    [
        ({"unique_on": "login"}, lambda text: {"user": "bo", "password": text}, 'login={"password":"#","user":"bo"}'),
        ({"unique_on": "login"}, lambda text: [{"headers": {"X-Api-Key": [text]}}], 'login=[{"headers":{"X-Api-Key":"#"}}]'),
        ({"key": "{login}"}, lambda text: {"user": "bo", "password": text}, '{"password":"#","user":"bo"}'),
        ({"key": "{login[user]} {login[password]}"}, lambda text: {"user": "bo", "password": text}, "bo #"),
        ({"key": "{login.user} {login.api_key}"}, lambda text: Account("bo", text), "bo #"),
        ({"key": "{login}"}, lambda text: Account("bo", text), "#"),
        ({"key": "{login}"}, lambda text: Pair("bo", text), "#"),
    ],
)
def test_member_with_the_name_of_a_secret_is_a_digest(options, make, expected):
    task = declare(lambda login: None, **options)
    assert shape(key(task, make(SECRET))) == expected
    assert key(task, make(SECRET)) != key(task, make("other"))


def test_other_arguments_stay_readable_with_their_defaults():
    def body(user, mode="secret", tags=("token",)): ...

    assert key(declare(body, unique_on=("user", "mode", "tags")), "bo") == 'user="bo",mode="secret",tags=["token"]'
    assert key(declare(body, key="{user} {mode} {tags}"), "bo") == "bo secret ('token',)"


def test_key_of_a_function_and_of_a_limit_stay_as_they_are():
    limit = Limit("accounts", limit=1, key="{token}")
    task = declare(lambda token: None, key=lambda token: token, limits=[limit])
    assert key(task, SECRET) == task.coord_internals.limit_key(limit, [SECRET], {}) == SECRET


@pytest.mark.parametrize("template", ["{login:d}", "{login.name}", "{login[name]}", "{user:{login}}"])
def test_error_of_a_format_string_quotes_no_value(template):
    with pytest.raises(KeyArgumentError, match="login is of type str") as raised:
        key(declare(lambda user, login: None, key=template), 7, SECRET)
    assert SECRET not in str(raised.value)
    assert raised.value.__suppress_context__
