"""An option that has no effect is refused, however the task is declared."""

import re

import pytest
from celery import Celery, Task
from coord_celery import Limit, LimitedOptions, LimitedTask, SingletonOptions, SingletonTask, init_app, limited_task, singleton_task
from coord_celery.definition.declaration import check_plain

PERMITS, RATE = [Limit("crm", limit=5)], [Limit("mail", rate_limit="5/s")]

KINDS = {
    "singleton": (singleton_task, SingletonTask, SingletonOptions),
    "limited": (limited_task, LimitedTask, LimitedOptions),
}


@pytest.fixture
def app():
    return Celery("test", broker="memory://", set_as_current=False)


def work(user_id, full=False): ...


def make(app, base, **options):
    return app.task(name="work", shared=False, lazy=False, base=base, **options)(work)


def with_decorator(app, kind, options):
    return KINDS[kind][0](app, name="work", shared=False, lazy=False, **options)(work)


def with_options_object(app, kind, options):
    _, base, options_class = KINDS[kind]
    return make(app, base, **{kind: options_class(**options)})


def split(kind, options):
    """As an attribute, `rate_limit` is Celery's option."""
    rest = dict(options)
    if rate_limit := rest.pop("rate_limit", None):
        rest[kind] = LimitedOptions(rate_limit=rate_limit)
    return rest


def with_base(app, kind, options):
    return make(app, KINDS[kind][1], **split(kind, options))


def with_subclass(app, kind, options):
    return make(app, type("Base", (KINDS[kind][1],), split(kind, options)))


def with_annotations(app, kind, options):
    app.conf.task_annotations = {"work": split(kind, options)}
    return make(app, KINDS[kind][1])


in_each_way = pytest.mark.parametrize("declare", [with_decorator, with_options_object, with_base, with_subclass, with_annotations])

#: The kind of task, its other options, and the option that has no effect with these.
WITHOUT_EFFECT = [
    ("singleton", {"scope": "queued", "limits": PERMITS}, {"cooldown": 60}),
    ("singleton", {"scope": "queued", "limits": PERMITS}, {"until": "start"}),
    ("singleton", {"scope": "queued", "limits": PERMITS}, {"on_conflict": "skip"}),
    ("singleton", {"scope": "queued", "limits": PERMITS}, {"max_waiting": 3}),
    ("singleton", {"scope": "queued"}, {"wait_timeout": 5}),
    ("singleton", {"scope": "queued", "limits": RATE}, {"on_lost": "raise"}),
    ("singleton", {"scope": "running"}, {"on_duplicate": "raise"}),
    ("singleton", {"scope": "running"}, {"on_duplicate": "ignore"}),
    ("singleton", {"scope": "running"}, {"queued_ttl": 60}),
    ("singleton", {"scope": "running"}, {"on_unavailable": ("raise", "retry")}),
    ("singleton", {"on_conflict": "skip", "limits": PERMITS}, {"max_waiting": 3}),
    ("singleton", {"on_conflict": "join"}, {"max_waiting": 3}),
    ("singleton", {"on_conflict": "fail"}, {"wait_timeout": 5}),
    ("singleton", {"until": "start", "cooldown": 5}, {"on_lost": "abort"}),
    ("singleton", {"until": "start"}, {"rerun_if_dirty": True}),
    ("singleton", {"on_duplicate": "replace"}, {"rerun_if_dirty": True}),
    ("limited", {"rate_limit": 5}, {"on_full": "skip"}),
    ("limited", {"rate_limit": 5}, {"max_waiting": 3}),
    ("limited", {"rate_limit": 5}, {"on_lost": "abort"}),
    ("limited", {"limits": RATE}, {"on_full": "fail"}),
    ("limited", {"limit": 2, "on_full": "skip", "limits": PERMITS}, {"max_waiting": 3}),
    ("limited", {"limit": 2, "on_full": "fail"}, {"wait_timeout": 5}),
]


@in_each_way
@pytest.mark.parametrize(
    ("kind", "others", "option"), WITHOUT_EFFECT, ids=lambda each: each if isinstance(each, str) else "+".join(each)
)
def test_option_without_effect_is_refused(app, declare, kind, others, option):
    [name] = option
    with pytest.raises(ValueError, match=rf"^{name}\S* .*has no effect .*: remove it, or "):
        declare(app, kind, others | option)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        *[(kind, others) for kind, others, _ in WITHOUT_EFFECT],
        ("singleton", {"scope": "queued", "on_conflict": "wait", "until": "finish", "cooldown": 0}),
        ("singleton", {"scope": "queued", "wait_timeout": 5, "limits": RATE}),
        ("singleton", {"scope": "queued", "on_lost": "raise", "limits": PERMITS}),
        ("singleton", {"scope": "queued", "on_unavailable": ("raise", "fail")}),
        ("singleton", {"scope": "running", "on_unavailable": ("raise", "fail")}),
        ("singleton", {"scope": "running", "on_unavailable": ("send", "retry"), "queued_ttl": 86400}),
        ("singleton", {"on_conflict": "skip", "wait_timeout": 5, "limits": RATE}),
        ("singleton", {"on_conflict": "join", "wait_timeout": 5}),
        ("singleton", {"until": "start", "on_lost": "abort", "limits": PERMITS}),
        ("limited", {"rate_limit": 5, "wait_timeout": 5}),
        ("limited", {"rate_limit": 5, "limits": PERMITS, "max_waiting": 3, "on_lost": "abort"}),
        ("limited", {"limit": 2, "rate_limit": 5, "on_full": "skip", "wait_timeout": 5}),
        ("limited", {"limits": PERMITS, "on_full": "skip", "wait_timeout": 5}),  # the limit can be paused
    ],
)
def test_options_that_all_have_an_effect_are_accepted(app, kind, options):
    assert with_decorator(app, kind, options).name == "work"


@in_each_way
@pytest.mark.parametrize(
    ("kind", "options", "message"),
    [
        ("singleton", {"key": "{user_id}", "unique_on": ()}, "give key or unique_on, not both"),
        ("limited", {"limit": 2, "key": "{user_id}", "unique_on": None}, "give key or unique_on, not both"),
        ("limited", {"limits": PERMITS, "unique_on": None}, "give the key to its Limit"),
        ("singleton", {"key": "user_id"}, 'write key="{user_id}"'),
        ("singleton", {"key": "user_id.hex"}, 'write key="{user_id.hex}"'),
        ("singleton", {"key": "user_id, full"}, 'write key="{user_id},{full}"'),
        ("limited", {"limit": 2, "key": "user_id"}, 'write key="{user_id}"'),
    ],
)
def test_key_option_without_effect_is_refused(app, declare, kind, options, message):
    with pytest.raises(ValueError, match=re.escape(message)):
        declare(app, kind, options)


def test_name_of_a_parameter_as_key_is_refused_before_celery_makes_the_task():
    with pytest.raises(ValueError, match=re.escape('write key="{user_id}"')):
        singleton_task(key="user_id")(work)


@pytest.mark.parametrize("key", ["all", "sync-user_id", "user_id,all", ""])
def test_other_constant_key_is_accepted(app, key):
    assert with_decorator(app, "singleton", {"key": key}).singleton.key == key


@pytest.mark.parametrize(
    ("declare", "kind", "options", "advice"),
    [
        (with_base, "singleton", {"limit": 3}, "use @limited_task(app, limit=3)"),
        (with_base, "limited", {"cooldown": 5}, "@singleton_task(app, cooldown=5)"),
        (with_annotations, "singleton", {"burst": 5}, "an option of @limited_task"),
        (with_subclass, "singleton", {"on_full": "skip"}, "did you mean 'on_conflict'?"),
        (with_subclass, "limited", {"on_duplicate": "raise"}, "an option of @singleton_task"),
    ],
)
def test_option_of_the_other_kind_of_task_is_refused(app, declare, kind, options, advice):
    with pytest.raises(TypeError, match=re.escape(advice)):
        declare(app, kind, options)


def test_task_class_can_use_a_common_name_for_something_else(app):
    class Paged(SingletonTask):
        limit = 100

        def on_full(self): ...

    assert make(app, Paged, limit=50).limit == 50


@pytest.mark.parametrize("attributes", [{"cooldown": 60}, {"singleton": SingletonOptions(cooldown=60)}])
def test_decorator_refuses_a_base_whose_options_it_would_drop(app, attributes):
    base = type("Cooled", (SingletonTask,), attributes)
    with pytest.raises(ValueError, match=r"the option cooldown of Cooled has no effect.*app\.task\(base=Cooled"):
        with_decorator(app, "singleton", {"base": base})
    assert with_decorator(app, "singleton", {"base": base, "cooldown": 5}).singleton.cooldown == 5


def test_annotations_for_all_tasks_leave_the_options_of_the_plugins_tasks_alone(app):
    app.conf.task_annotations = {"*": {"on_duplicate": "raise", "cooldown": 60, "time_limit": 30}}
    starter = init_app(app).tasks["coord.workflow"]
    assert (starter.singleton.on_duplicate, starter.singleton.cooldown, starter.time_limit) == ("return", 0, 30)


def test_plain_task_with_the_options_of_a_guarded_one_is_refused(app):
    with pytest.raises(TypeError, match="add base=SingletonTask"):
        check_plain(make(app, Task, singleton=SingletonOptions()))
