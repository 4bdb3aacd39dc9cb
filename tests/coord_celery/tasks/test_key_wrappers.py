"""The key of a task whose decorators or whose class add, remove or rename arguments."""

import functools
import inspect
import threading

import pytest
from celery import Celery, Task
from coord_celery import KeyArgumentError, LimitedTask, SingletonTask, limited_task, singleton_task
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.coord_celery.queued import run_next


def declare(function, decorator=singleton_task, name="task", **options):
    function.__name__ = "body"  # Celery accepts no lambda
    return decorator(Celery("keys", set_as_current=False), name=name, shared=False, **options)(function)


def key(task, *args, **kwargs):
    return task.coord_key(args, kwargs)


# Each decorator below passes `session` to a body with the parameters (session, account, full=False), and consumes the caller's
# argument `tenant`.


def by_position(function):
    def call(*args, tenant=None, **kwargs):
        return function("session", *args, **kwargs)

    return call


def by_new_tuple(function):
    def call(*args, **kwargs):
        kwargs.pop("tenant", None)
        args = ("session",) + args  # noqa: RUF005 - as people write it
        return function(*args, **kwargs)

    return call


def in_a_block(function, name="tenant"):
    def call(*args, **kwargs):
        with threading.Lock() as session:
            if name in kwargs:
                kwargs.pop(name)
            return function(session, *args, **kwargs)

    return call


def with_own_names(function):
    def call(account, full=False, *, tenant=None, **others):
        return function(full=full, account=int(account), session="session", **others)

    return call


def passing_on(function):
    def call(*args, **kwargs):
        return function(*args, **kwargs)

    return call


def through_a_library(function):
    def call(*args, **kwargs):
        return functools.partial(function, *args, **kwargs)()

    return call


def wrapping(decorator):
    return lambda function: functools.wraps(function)(decorator(function))


def sync(session, account, full=False):
    return account


ADDING = [by_position, by_new_tuple, in_a_block, with_own_names]
STACKS = st.tuples(
    st.lists(st.sampled_from([passing_on, wrapping(passing_on), wrapping(through_a_library)]), max_size=1),
    st.sampled_from([*ADDING, *map(wrapping, ADDING)]),
    st.lists(st.sampled_from([passing_on, wrapping(passing_on), wrapping(through_a_library)]), max_size=1),
)


def ways_to_call(account, full, **tenant):
    ways = [((account, full), {}), ((account,), {"full": full}), ((), {"full": full, "account": account})]
    return [(args, kwargs | tenant) for args, kwargs in ways + [((account,), {})] * (not full)]


@pytest.mark.more
@settings(max_examples=60, deadline=None)
@given(STACKS, st.sampled_from([{}, {"autoretry_for": (OSError,)}, {"typing": False}]))
def test_key_has_the_arguments_that_the_body_gets(stack, options):
    inner, adding, outer = stack
    body = functools.reduce(lambda function, decorator: decorator(function), [*inner, adding, *outer], sync)
    named, text = declare(body, unique_on="account", **options), declare(body, key="{account} {full}", **options)
    function = declare(body, key=lambda session, account, *, full=False: f"{account}", **options)
    whole, owners = declare(body, **options), {}
    for call in [(account, full, tenant) for account in (7, 8) for full in (False, True) for tenant in ("north", "south")]:
        account, full, tenant = call
        for args, kwargs in ways_to_call(account, full, tenant=tenant):
            assert body(*args, **kwargs) == account
            assert named.coord_key(args, kwargs) == f"account={account}"
            assert text.coord_key(args, kwargs) == f"{account} {full}"
            assert function.coord_key(args, kwargs) == str(account)
            assert owners.setdefault(whole.coord_key(args, kwargs), call) == call, "different calls have different keys"


@pytest.mark.parametrize("decorator", [*ADDING, *map(wrapping, ADDING)])
def test_key_can_name_an_argument_that_only_the_wrapper_has(decorator):
    task = declare(decorator(sync), unique_on=("tenant", "account"))
    assert key(task, 7, True, tenant="north") == 'tenant="north",account=7'
    assert key(task, 7) == "tenant=null,account=7"


def test_key_function_can_have_the_parameters_of_the_body_or_of_the_call():
    """Both accept the call as it is."""
    for function in (lambda session, account, full=False: account, lambda account, full=False: account):
        assert key(declare(wrapping(by_position)(sync), key=function), 7, True) == "7"


def test_misspelt_name_fails_at_declaration_also_behind_a_wrapper():
    with pytest.raises(ValueError, match="no argument named acount"):
        declare(wrapping(by_new_tuple)(sync), unique_on="acount")


def takes_first(function):
    return functools.wraps(function)(lambda tenant, *args, **kwargs: function(*args, **kwargs))


def slices(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args[1:], **kwargs))


def unpacks(function):
    @functools.wraps(function)
    def call(*args, **kwargs):
        _, *rest = args
        return function(*rest, **kwargs)

    return call


@pytest.mark.parametrize("decorator", [takes_first, slices, unpacks])
def test_wrapper_can_remove_a_positional_argument(decorator):
    """The call fits the signature of the body, with the tenant as the account."""
    task = declare(decorator(lambda account, full=False: None), unique_on=("account", "full"))
    assert key(task, "north", 7) == key(task, "north", account=7) == "account=7,full=false"


def test_wrapper_can_rename_an_argument():
    def renamed(function, old="user", new="account"):
        @functools.wraps(function)
        def call(*args, **kwargs):
            if old in kwargs:
                kwargs[new] = kwargs.pop(old)
            return function(*args, **kwargs)

        return call

    for options in ({}, {"unique_on": "account"}):
        task = declare(renamed(lambda account=None: None), **options)
        assert key(task, 7) == key(task, user=7) == key(task, account=7) == "account=7"


def test_wrapper_of_a_bound_task_passes_self_on():
    def with_session(function):
        @functools.wraps(function)
        def call(self, *args, **kwargs):
            return function(self, self.session, *args, **kwargs)

        return call

    body = wrapping(passing_on)(with_session(lambda self, session, account, full=False: None))
    assert key(declare(body, bind=True, unique_on="account"), 7, True) == "account=7"


class WithSession:
    def __init__(self, function):
        self.function, self.__name__ = function, function.__name__

    def __call__(self, *args, **kwargs):
        return self.function("session", *args, **kwargs)


@pytest.mark.parametrize("decorator", [WithSession, wrapping(WithSession), wrapping(lambda f: functools.partial(f, "session"))])
def test_wrapper_can_be_an_object(decorator):
    assert key(declare(wrapping(passing_on)(decorator(sync)), unique_on="account"), 7, True) == "account=7"


def test_wrapper_can_declare_its_signature():
    body = wrapping(through_a_library)(sync)
    body.__signature__ = inspect.signature(lambda account, full=False: None)
    assert key(declare(body, unique_on="account"), 7, True) == "account=7"


class InTenant(Task):
    def __call__(self, *args, **kwargs):
        kwargs.pop("tenant")
        return super().__call__("session", *args, **kwargs)


def test_task_class_can_change_the_arguments():
    of_the_app = Celery("keys", task_cls=InTenant, set_as_current=False)
    options = {"unique_on": ("tenant", "account"), "typing": False}
    for task in (
        declare(sync, base=InTenant, **options),
        declare(sync, base=type("Own", (InTenant, SingletonTask), {}), **options),
        singleton_task(of_the_app, shared=False, **options)(sync),
    ):
        assert key(task, 7, True, tenant="north") == 'tenant="north",account=7'


def without_source(text):
    scope = {"functools": functools}
    exec(text, scope)
    return scope["decorate"]


UNREADABLE = [
    through_a_library(lambda account: None),
    without_source("decorate = lambda f: functools.wraps(f)(lambda *a, **k: f('session', *a, **k))")(sync),
    without_source("decorate = lambda f: lambda *a, **k: f('session', *a, **k)")(sync),
    lambda *args, **kwargs: None,
]


@pytest.mark.parametrize("body", UNREADABLE)
@pytest.mark.parametrize("options", [{"unique_on": "account"}, {"key": "{account}"}, {"key": lambda _, account: f"{account}"}])
def test_key_argument_that_cannot_be_found_is_refused(body, options):
    task = declare(body, **options)
    with pytest.raises(KeyArgumentError, match=r"needs the argument account, .* delay\(account=\.\.\.\)"):
        key(task, 7)
    assert key(task, account=7) in ("account=7", "7")


@pytest.mark.parametrize(
    ("names", "kwargs"),
    [("acount", {}), ("acount", {"account": 7}), (("shop", "acount"), {"account": 7})],
    ids=["no keyword", "one name", "one of two names"],
)
def test_unique_on_name_that_the_call_does_not_have_is_refused(names, kwargs):
    with pytest.raises(KeyArgumentError, match=r"unique_on names the argument acount, .* parameter acount=None"):
        key(declare(lambda shop, **_: None, unique_on=names), 1, **kwargs)


def test_optional_keyword_counts_as_none():
    unread = declare(lambda shop, **_: None, unique_on=("shop", "region"))
    read = declare(lambda shop, **others: others.get("region"), unique_on=("shop", "region"))
    assert key(unread, 1) == key(read, 1, verbose=True) == "shop=1,region=null"


def test_key_distinguishes_a_positional_only_argument_from_a_same_named_keyword():
    whole = declare(lambda account, /, *args, **kwargs: None)
    assert len({key(whole, 7, account=1), key(whole, 8, account=1), key(whole, 7, 1, args=1), key(whole, 7, 2, args=1)}) == 4
    assert key(declare(lambda **kwargs: None, unique_on="kwargs"), a=1) == 'kwargs={"a":1}'


MISSING, CONNECTION = object(), threading.Lock()


def test_default_value_that_is_not_json_serializable_is_left_out_of_the_key():
    def body(account, since=MISSING, connection=CONNECTION): ...

    assert key(declare(body), 7) == "account=7"
    assert key(declare(body), 7, None) == "account=7,since=null"
    assert " at 0x" not in key(declare(body, key="{account} {since}"), 7)


def test_limited_task_without_a_key_accepts_every_call():
    assert key(declare(sync, limited_task, limit=1), 1, 2, 3, 4, other=5) == "*"


def test_decorated_task_is_sent_and_runs(app):
    task = singleton_task(app, shared=False, unique_on="account")(wrapping(by_position)(sync))
    first = task.delay(7, True, tenant="north")
    assert task.delay(7).id == first.id != task.delay(8, True).id
    run_next(task)
    assert first.result == 7


@pytest.mark.parametrize("scope", ["both", "running"])
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"key": "{tenant} {account}"}, "north 7"),
        ({"unique_on": "account"}, "account=7"),
        ({"key": lambda account, full, tenant: f"{tenant} {account}"}, "north 7"),
        ({"key": lambda session, account, full, /: str(account)}, "7"),
    ],
)
def test_worker_finds_the_arguments_after_a_subclass_has_changed_them(app, scope, options, expected):
    keys = []

    @app.task(base=type("Own", (InTenant, SingletonTask), {}), shared=False, bind=True, typing=False, scope=scope, **options)
    def work(self, session, account, full=False):
        keys.append(self.coord.key)

    work.delay(7, True, tenant="north")
    run_next(work)
    assert keys == [expected] == [key(work, 7, True, tenant="north")]


def test_key_of_a_limited_task_can_use_an_argument_that_its_class_has_converted(app):
    keys = []

    class OfAccount(LimitedTask):
        def __call__(self, number):
            return super().__call__({"host": f"h{number}"})

    @app.task(base=OfAccount, shared=False, bind=True, limit=1, key="{account[host]}")
    def work(self, account):
        keys.append(self.coord.key)

    work.delay(7)
    run_next(work)
    assert keys == ["h7"]


def call_in_shop(function, shop, *args, **kwargs):
    return function(*args, **kwargs)


def call_again(function, *args, **kwargs):
    return function(*args, **kwargs)


@pytest.mark.parametrize(("helper", "is_refused"), [(call_in_shop, True), (call_again, False)])
def test_key_is_refused_if_one_branch_of_a_decorator_moves_the_arguments(helper, is_refused):
    def body(account, full=False): ...

    @functools.wraps(body)
    def wrapper(*args, **kwargs):
        if kwargs.get("full"):
            return body(*args, **kwargs)
        return helper(body, *args, **kwargs)

    task = declare(wrapper, unique_on="account")
    if is_refused:
        with pytest.raises(KeyArgumentError):
            key(task, "north", 7)
    else:
        assert key(task, 7) == "account=7"
