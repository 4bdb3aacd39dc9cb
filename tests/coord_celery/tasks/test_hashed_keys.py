"""With `coord_hash_keys`, nothing that the plugin stores, logs or raises has the text of an argument."""

import logging

import pytest
from celery import states
from coord_celery import DuplicateTask, Limit, SingletonTask, limited_task, singleton_task
from coord_celery.commands.queue import keys_of
from coord_celery.definition.hashed_keys import hashed
from coord_celery.pending.stored import pending_calls
from coord_celery.waiting.parking import parking_path

from tests.coord_celery.queued import dispatch, lock_of, parked, run, run_all, run_next, take_due

SECRET = "sk_live_4711"
HMAC_KEY = "k" * 32


class OwnKey(SingletonTask):
    abstract = True

    def coord_key(self, args, kwargs):
        return str(args[1])


def connect(user, api_key): ...


ACCOUNT = Limit("account", limit=1, rate_limit="1000/s", burst=10, key="{api_key}")

KINDS = {
    "all arguments": (singleton_task, {"on_duplicate": "raise"}),
    "unique_on": (singleton_task, {"unique_on": ("api_key",), "on_conflict": "fail"}),
    "format": (singleton_task, {"key": "key-{api_key}", "on_conflict": "skip"}),
    "function": (singleton_task, {"key": lambda user, api_key: api_key, "on_conflict": "join"}),
    "class": (singleton_task, {"base": OwnKey}),
    "debounce": (singleton_task, {"debounce": 0.001}),
    "replace": (singleton_task, {"on_duplicate": "replace", "cooldown": 3600}),
    "limited": (limited_task, {"limit": 1, "rate_limit": "1/d", "key": "{api_key}"}),
    "limits": (limited_task, {"limits": [ACCOUNT]}),
    "singleton with limits": (singleton_task, {"limits": [ACCOUNT, Limit("all", limit=2)]}),
}


@pytest.mark.parametrize("setting", [False, True, HMAC_KEY])
@pytest.mark.parametrize("kind", KINDS)
def test_argument_is_shown_only_in_keys_that_coord_does_not_make(app, caplog, kind, setting):
    decorator, options = KINDS[kind]
    app.conf.coord_hash_keys = setting
    caplog.set_level(logging.DEBUG, "coord")
    client, shown = app.coord_link.client(), []

    def look():
        lot = client.parking(parking_path(app)).info()
        shown.extend([client.list_locks("/").rows, lot and lot.keys, keys_of(app)])
        shown.extend(key.path for key in pending_calls(client).keys("/celery"))

    @decorator(app, shared=False, bind=True, **options)
    def task(self, user, api_key):
        shown.append(self.coord.key)
        if self.request.id == first.id:
            second = app.send_task(self.name, (user, api_key), task_type=object())
            run_next(self)
            shown.append(second.info)
            look()

    first = task.delay("anna", SECRET)
    look()
    message = take_due(task)
    shown.append({name: value for name, value in message.headers.items() if name.startswith("coord_")})
    if options.get("on_duplicate") == "raise":
        with pytest.raises(DuplicateTask) as raised:
            task.delay("anna", SECRET)
        shown.append(raised.value)
    run(task, message)
    assert first.state == states.SUCCESS
    logged = [record.getMessage() for record in caplog.records if record.name.startswith("coord")]
    is_readable = kind in ("function", "class", "limits", "singleton with limits")
    assert (SECRET in repr([shown, logged])) == (is_readable and not setting)


@pytest.mark.parametrize(
    ("setting", "digest"),
    [(True, "ba7816bf8f01cfea414140de5dae2223"), (HMAC_KEY, "af61b693912efc56e2e46f949719ea10")],
    ids=["SHA-256", "HMAC"],
)
def test_digests_never_change(app, setting, digest):
    app.conf.coord_hash_keys = setting
    assert ACCOUNT.path("abc", app) == f"/account/{digest}"
    assert hashed(app, "\ud800") != hashed(app, "\\ud800")


def test_hashed_keys_find_duplicates_and_the_status(app, declare):
    app.conf.coord_hash_keys = True
    sync = declare()
    first = sync.delay(7)
    assert sync.delay(account=7).id == sync.coord_status(7).task_id == first.id != sync.delay(8).id
    assert [each.queued.task_id for each in keys_of(app, "sync", hashed(app, "account=7"))] == [first.id]


def test_other_program_excludes_a_task_by_the_path_of_its_limit(app):
    app.conf.coord_hash_keys = True
    task = limited_task(app, shared=False, limits=[ACCOUNT])(connect)
    with app.coord_link.client().lock(ACCOUNT.path(SECRET, app)):
        result = task.delay("anna", SECRET)
        run_next(task)
    assert result.state == "WAITING"


@pytest.mark.parametrize("options", [{}, {"on_duplicate": "replace"}, {"debounce": 0.001}], ids=str)
@pytest.mark.parametrize("before", [False, True])
def test_task_runs_and_frees_its_key_if_its_publisher_has_another_setting(app, declare, ran, options, before):
    sync = declare(**options)
    for text in ("first", "second"):
        app.conf.coord_hash_keys = before
        sync.delay(7, text)
        app.conf.coord_hash_keys = not before
        run_all(sync)
    assert (ran, keys_of(app)) == (["first", "second"], [])


def test_tasks_that_wait_go_on_after_the_setting_has_changed(app, declare, ran):
    sync = declare(scope="running")
    with lock_of(sync, 7):
        for text in "abc":
            sync.delay(7, text)
            run_next(sync)
    app.conf.coord_hash_keys = True
    for _ in range(3):
        dispatch(app)
        run_next(sync)
    assert (ran, parked(app)) == (list("abc"), 0)
