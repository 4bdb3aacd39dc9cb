"""Each command that takes a key also takes the task and the call's arguments."""

import json

import pytest
from coord_celery import Limit, limited_task, singleton_task
from coord_celery.waiting.parking import parking_path

from tests.coord_celery.command_line import invoke
from tests.coord_celery.queued import parked, pending_of, run_next
from tests.coord_celery.watching.monitoring.stage import Stage, delivery

ANNA = ("--args", '["anna"]', "--kwargs", """{"password": "it's/100%"}""")


def login(user, password, full=False): ...


@pytest.fixture(params=[False, True], ids=["plain", "hashed"])
def declare(request, app):
    app.conf.coord_hash_keys = request.param
    return lambda decorator=singleton_task, **options: decorator(app, name="login", shared=False, **options)(login)


def rows_of(app, *words):
    code, output = invoke(app, *words, "--json")
    assert code == 0, output
    return [json.loads(line) for line in output.splitlines()]


def ids_of(app, *words):
    return [row["id"] for row in rows_of(app, *words)]


@pytest.mark.parametrize("options", [{}, {"debounce": 3600}, {"unique_on": ("user", "password")}], ids=str)
def test_queued_call_is_listed_and_cleared(app, declare, options):
    task = declare(**options)
    anna, ben = task.delay("anna", "it's/100%"), task.delay("ben", "it's/100%")
    assert ids_of(app, "queue", "ls", "login", *ANNA) == ids_of(app, "tasks", "login", *ANNA) == [anna.id]
    assert invoke(app, "queue", "clear", "login", *ANNA)[1].endswith("freed 1 key\n")
    assert ids_of(app, "queue", "ls") == [ben.id]


def test_tenant_is_given_or_else_that_of_this_process(app, declare):
    app.conf.coord_key_prefix = lambda headers: headers.get("tenant", "public")
    task = declare()
    ids = {tenant: task.apply_async(("anna", "it's/100%"), headers={"tenant": tenant}).id for tenant in ("public", "north", "")}
    assert ids_of(app, "queue", "ls", "login", *ANNA) == [ids["public"]]
    for tenant, task_id in ids.items():
        assert ids_of(app, "queue", "ls", "login", *ANNA, "--tenant", tenant) == [task_id]


def test_tenant_that_needs_a_request_must_be_given(app):
    app.conf.coord_key_prefix = lambda headers: headers["tenant"]
    singleton_task(app, name="login", shared=False)(login)
    code, output = invoke(app, "queue", "ls", "login", *ANNA)
    assert (code, output.endswith("give --tenant\n")) == (2, True)


@pytest.mark.parametrize("length", [1, 200, 400])
def test_ended_call_is_found_by_its_arguments_however_long_its_key_is(app, length):
    app.conf.coord_events_topic = "/celery/events"
    singleton_task(app, name="login", shared=False, key="{user}")(login)
    stage = Stage(app.coord_link.client())
    for user in "ab":
        stage.publish(delivery(user, "started", "succeeded", name="login", coord={"key": user * length}))
    assert ids_of(app, "tasks", "login", "--args", json.dumps(["a" * length])) == ["a"]


def test_cooldown_is_ended_early(app, declare):
    task = declare(cooldown=3600)
    task.delay("anna", "it's/100%")
    run_next(task)
    task.delay("anna", "it's/100%")
    run_next(task)
    assert invoke(app, "locks", "why", "login", *ANNA)[1].startswith("/celery/singleton/login/")
    code, output = invoke(app, "parking", "show", parking_path(app), "login", *ANNA, "-o", "json")
    assert (code, len(json.loads(output)["pieces"])) == (0, 1)

    shown = json.loads(invoke(app, "locks", "show", *ANNA, "-ojson", "--", "login")[1])
    token = shown["closed"]["token"]
    assert invoke(app, "locks", "break", "login", *ANNA, f"--token={token}", "--reason", "now")[0] == 0
    assert app.coord_link.client().lock(shown["name"]).acquire(timeout=60)


def test_purge_deletes_only_the_waiting_calls_of_the_key(app, declare):
    """All these calls wait in one queue, that of the limit."""
    task = declare(limited_task, key="{user}", limit=2, limits=[Limit("crm", limit=1)])
    crm = app.coord_link.client().lock("/crm")
    crm.acquire()
    results = [task.delay(user, "x") for user in ("anna", "ben", "anna")]
    for _ in results:
        run_next(task)
    assert invoke(app, "purge", "-f", "login", *ANNA) == (0, "purged 2 waiting calls\n")
    assert ([result.state for result in results], parked(app)) == (["REVOKED", "WAITING", "REVOKED"], 1)


def test_purge_deletes_only_the_pending_calls_of_the_key(app, declare):
    task = declare(debounce=3600)
    anna, ben = task.delay("anna", "it's/100%"), task.delay("ben", "it's/100%")
    assert invoke(app, "purge", "-f", "login", *ANNA) == (0, "purged 1 waiting call\n")
    assert (anna.state, ben.state, len(pending_of(app))) == ("REVOKED", "PENDING", 1)


def test_key_of_a_limit_is_paused_and_resumed(app, declare):
    task = declare(limited_task, limits=[Limit("account", limit=1, key="{user}")])
    assert invoke(app, "pause", "account", "1h", "login", *ANNA)[1].startswith("account (anna) is paused for")
    assert "nothing was changed" in invoke(app, "pause", "account", "1m", "login", *ANNA)[1]
    results = [task.delay(user, "x") for user in ("anna", "ben")]
    for _ in results:
        run_next(task)
    assert [result.state for result in results] == ["WAITING", "SUCCESS"]
    assert invoke(app, "resume", "account", "login", *ANNA) == (0, "the pause of account (anna) is over\n")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (("queue", "clear", "login", "--args", "[anna]"), "Invalid value for '--args'"),
        (("locks", "show", "login", "--kwargs", "[]"), "Invalid value for '--kwargs'"),
        (("queue", "clear", "login", "--args", '["anna"]'), "missing 1 required positional argument: 'password'"),
        (("queue", "clear", "login", "--kwargs", '{"usr": 1}'), "unexpected keyword argument 'usr'"),
        (("queue", "clear", "--all", *ANNA), "also give the name of its task"),
        (("purge", "-f", *ANNA), "also give the name of its task"),
        (("tasks", *ANNA), "also give the name of its task"),
        (("queue", "ls", "login", "key", *ANNA), "give either a key or the call's arguments"),
        (("queue", "ls", "logn", *ANNA), "the app has no task 'logn'"),
        (("queue", "ls", "plain", *ANNA), "its calls have no key"),
        (("locks", "why", "/some/lock", *ANNA), "give the full name of one task"),
        (("tasks", "export", *ANNA, "--tenant", "north"), "leave out --tenant"),
        (("tasks", "export", "--args", '[1, ""]'), "no key for this call of export (AttributeError"),
        (("pause", "account", "1h", "export"), "also give the call's --args"),
        (("pause", "account", "1h", "login", *ANNA), "does not have the limit 'account'"),
        (("pause", "account", "1h", "export", *ANNA, "--key", "anna"), "give either --key or"),
        (("pause", "crm", "1h", "export", *ANNA), "the limit 'crm' has no key"),
    ],
    ids=lambda value: " ".join(value[:3]) if isinstance(value, tuple) else "",
)
def test_invalid_call_is_refused(app, words, message):
    limits = [Limit("account", limit=1, key="{user}"), Limit("crm", limit=2)]
    singleton_task(app, name="login", shared=False)(login)
    limited_task(app, name="export", shared=False, limit=2, key=lambda user, password: user.lower(), limits=limits)(login)
    app.task(name="plain", shared=False)(login)
    code, output = invoke(app, *words)
    assert (code, message in output.splitlines()[-1]) == (2, True), output
