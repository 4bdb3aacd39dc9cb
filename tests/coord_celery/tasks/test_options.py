"""The options that `@singleton_task` accepts, and its errors for the others."""

import re
import warnings
from datetime import timedelta
from decimal import Decimal

import pytest
from celery import Celery, Task
from coord_celery import Limit, LimitedOptions, LimitedTask, SingletonOptions, SingletonTask, limited_task, singleton_task


@pytest.fixture
def app():
    return Celery("test", broker="memory://", set_as_current=False)


def declare(app, **options):
    @singleton_task(app, shared=False, **options)
    def work(user_id, full=False):
        return user_id

    return work


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({"acks_late": True}, "set its acks_late=False"),
        ({"autoretry_for": (OSError,)}, "remove its autoretry_for"),
        ({"acks_late": True, "autoretry_for": [OSError]}, "set its acks_late=False and remove its autoretry_for"),
    ],
    ids=["acks_late", "autoretry_for", "both"],
)
def test_cooldown_causes_a_warning_if_celery_may_run_the_task_again(app, options, remedy):
    """The second run waits for the whole cooldown, perhaps until the next day."""
    with pytest.warns(UserWarning, match=f"{remedy}$") as warned:
        declare(app, cooldown=60, until="start", **options).name  # noqa: B018 - Celery makes the task when it is used first
    assert [warning.filename for warning in warned] == [__file__]


def idle(): ...


def test_celerys_per_worker_rate_limit_causes_a_warning(app):
    """It has the name of the option of `@limited_task`."""
    app.conf.task_annotations = {"annotated": {"rate_limit": "5/m"}}

    class Slow(SingletonTask):
        rate_limit = "5/m"

    for options in ({"rate_limit": "5/m", "name": "option"}, {"name": "annotated"}, {"base": Slow, "name": "attribute"}):
        with pytest.warns(UserWarning, match="rate_limit='5/m', which counts for each worker.*@limited_task") as warned:
            declare(app, **options).name  # noqa: B018
        assert [warning.filename for warning in warned] == [__file__]
    with pytest.warns(UserWarning, match=r"counts for each worker.*LimitedOptions"):
        app.task(base=LimitedTask, limit=3, rate_limit="5/m", shared=False, lazy=False)(idle)


@pytest.mark.filterwarnings("error")
def test_default_rate_limit_of_the_app_causes_no_warning(app):
    app.conf.task_default_rate_limit = "5/m"
    assert declare(app).rate_limit == "5/m"
    assert limited_task(app, shared=False, rate_limit="1/s")(idle).limited.rate_limit == "1/s"


def test_cooldown_warns_if_acks_late_is_set_for_the_whole_app(app):
    app.conf.task_acks_late = True
    with pytest.warns(UserWarning, match="has a cooldown and acks_late"):
        declare(app, cooldown=60, until="start").name  # noqa: B018
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        declare(app, acks_late=False, cooldown=60, until="start", name="once").name  # noqa: B018
        declare(app, cooldown=60, name="until its end").name  # noqa: B018
        declare(app, name="without").name  # noqa: B018


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"scope": "all"}, "scope must be one of queued, running, both, not 'all'"),
        ({"on_duplicate": "drop"}, "on_duplicate must be one of"),
        ({"on_conflict": "queue"}, "on_conflict must be one of wait, join, skip, fail, not 'queue'"),
        ({"max_waiting": 0}, "max_waiting must be a number from 1 to 10000, or None, not 0"),
        ({"until": "end"}, "until must be one of finish, start"),
        ({"cooldown": 90_000}, "cooldown must be a number of seconds above 0 and at most 86400, not 90000"),
        ({"rerun_if_dirty": True, "on_conflict": "skip"}, "rerun_if_dirty needs"),
        ({"wait_timeout": 0}, "wait_timeout must be a number of seconds above 0, not 0"),
        ({"on_lost": "die"}, "on_lost must be one of"),
        ({"queued_ttl": 0}, "queued_ttl must be a number of seconds above 0"),
        ({"wait_timeout": True}, "wait_timeout must be a number of seconds above 0, not True"),
        ({"queued_ttl": "1h"}, "queued_ttl must be a number of seconds above 0"),
        ({"on_unavailable": ("raise",)}, "must be a pair"),
        ({"on_unavailable": ("retry", "retry")}, "on_unavailable at publish must be one of raise, send"),
        ({"on_unavailable": ("raise", "raise")}, "on_unavailable at run must be one of retry, fail"),
        ({"key": "x", "unique_on": ("user_id",)}, "give key or unique_on, not both"),
        ({"unique_on": {"user_id"}}, "unique_on must be a tuple of names"),
        ({"key": "user-{}"}, "name the arguments"),
        ({"key": "user-{user_id"}, "is not a format string"),
        ({"key": 7}, "key must be a format string or a callable"),
        ({"key": "user-{uid}"}, r"no argument named uid; its arguments are \(user_id, full\)"),
        ({"unique_on": ("uid",)}, "no argument named uid"),
    ],
    ids=str,
)
def test_invalid_value_fails_at_declaration(app, options, message):
    with pytest.raises(ValueError, match=message):
        declare(app, **options)


def test_durations_and_numbers_of_other_types_are_accepted():
    """The client accepts the same types."""
    options = SingletonOptions(wait_timeout=timedelta(minutes=5), cooldown=Decimal("0.5"), max_waiting=10.0)
    assert (options.wait_timeout, options.cooldown, options.rules.waiting_max) == (300, 0.5, 10)
    assert LimitedOptions(limit=3.0).limit == 3


def test_all_invalid_options_are_reported_at_once():
    with pytest.raises(ValueError, match=r"scope.*; on_lost"):
        SingletonOptions(scope="x", on_lost="y")


@pytest.mark.parametrize(
    ("option", "near"), [("on_conflit", "on_conflict"), ("uniqe_on", "unique_on"), ("auto_retry_for", "autoretry_for")]
)
def test_misspelt_option_fails_at_declaration_and_names_the_right_one(app, option, near):
    """Celery itself would set it as an attribute that nothing reads."""
    with pytest.raises(TypeError, match=f"unknown option '{option}'; did you mean '{near}'"):
        declare(app, **{option: "skip"})


@pytest.mark.parametrize(
    ("decorator", "options", "kind", "advice"),
    [
        (singleton_task, {"limit": 3}, TypeError, "use @limited_task(app, limit=3)"),
        (singleton_task, {"limit": lambda: 3}, TypeError, "use @limited_task(app, limit=...)"),
        (singleton_task, {"limit": Limit("crm", limit=3)}, TypeError, "did you mean 'limits'?"),
        (singleton_task, {"limits": 3}, ValueError, "use @limited_task(app, limit=3)"),
        (singleton_task, {"burst": 5}, TypeError, "an option of @limited_task"),
        (singleton_task, {"on_full": "skip"}, TypeError, "did you mean 'on_conflict'?"),
        (limited_task, {"limits": 3}, ValueError, "use @limited_task(app, limit=3)"),
        (limited_task, {"limit": 3, "cooldown": 5}, TypeError, "@singleton_task(app, cooldown=5)"),
    ],
)
def test_option_of_the_other_decorator_gets_advice(app, decorator, options, kind, advice):
    with pytest.raises(kind, match=re.escape(advice)):
        decorator(app, **options)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "give a limit, a rate_limit, or both"),
        ({"limit": 0}, "limit must be a number from 1 to 10000 or a callable, not 0"),
        ({"rate_limit": "often"}, "rate_limit must be a number of starts a second"),
        ({"rate_limit": 5, "burst": 0}, "burst must be a number from 1 to 100000000, not 0"),
        ({"limit": 5, "burst": 2}, "burst needs a rate_limit"),
        ({"limit": 1, "on_full": "join"}, "on_full must be one of wait, skip, fail, not 'join'"),
        ({"limit": 1, "key": "{uid}"}, r"no argument named uid; its arguments are \(user_id\)"),
    ],
    ids=str,
)
def test_invalid_limit_fails_at_declaration(app, options, message):
    with pytest.raises(ValueError, match=message):
        limited_task(app, **options)(lambda user_id: user_id)


def test_limited_task_has_one_key_by_default(app):
    def work(user_id):
        return user_id

    assert limited_task(app, shared=False, limit=3)(work).coord_key((1,), {}) == "*"
    assert limited_task(app, shared=False, limit=3, name="other", key="user-{user_id}")(work).coord_key((1,), {}) == "user-1"


def test_decorator_passes_celerys_own_options_on_to_the_task(app):
    task = declare(app, acks_late=True, name="named", max_retries=7, autoretry_for=(KeyError,), retry_backoff=True)
    assert (task.name, task.acks_late, task.max_retries) == ("named", True, 7)
    assert isinstance(task, SingletonTask)


def test_decorator_keeps_a_custom_base_class(app):
    class Mine(Task):  # type: ignore[misc]
        colour = "red"

        def describe(self):
            return f"{self.colour} {self.name}"

    task = declare(app, base=Mine, colour="blue", name="named")
    assert task.describe() == "blue named"
    assert isinstance(task, SingletonTask)


def test_base_class_works_without_the_decorator(app):
    @app.task(shared=False, base=SingletonTask, singleton=SingletonOptions(unique_on="user_id"))
    def work(user_id, full=False):
        return user_id

    assert work.coord_key((1,), {"full": True}) == work.coord_key((1,), {})


def test_self_of_a_bound_task_is_no_argument_for_the_key(app):
    @singleton_task(app, shared=False, bind=True, key="user-{user_id}")
    def work(self, user_id):
        return user_id

    assert work.coord_key((7,), {}) == "user-7"
    with pytest.raises(ValueError, match="no argument named self"):
        singleton_task(app, bind=True, unique_on=("self",))(lambda self, user_id: user_id)


def test_autoretry_and_typing_see_the_arguments_of_the_function(app):
    """`autoretry_for` wraps `run`; the key must use the signature of the wrapped function."""
    task = declare(app, autoretry_for=(KeyError,))
    assert task.coord_key((1,), {}) == task.coord_key((), {"user_id": 1, "full": False})


def test_decorator_rejects_a_function_in_place_of_the_app(app):
    with pytest.raises(TypeError, match="write @singleton_task"):
        singleton_task(lambda: None)
