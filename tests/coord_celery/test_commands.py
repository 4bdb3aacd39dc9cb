"""`celery coord`, as Celery runs it."""

import json
from functools import partial
from importlib.metadata import entry_points

import pytest
from celery import Celery
from coord_celery.beat.entries import BeatEntries
from coord_celery.beat.scheduler import Scheduler
from coord_celery.commands.main import coord

from tests.coord_celery.command_line import invoke


@pytest.fixture
def run(shop):
    """Run a command with the shop's app."""
    shop.app.conf.beat_schedule = {"nightly": {"task": "shop.nightly", "schedule": 3600}}
    return partial(invoke, shop.app)


def test_celery_finds_the_command_and_the_scheduler():
    assert entry_points(group="celery.commands")["coord"].load() is coord
    assert entry_points(group="celery.beat_schedulers")["coord"].load() is Scheduler


@pytest.mark.more
def test_beat_entries_are_added_listed_and_removed(run):
    adding = ("beat", "add", "report", "shop.report", "--crontab", "0 4 * * mon-fri", "--args", "[7]")
    assert run(*adding) == (0, "done\n")
    assert run(*adding) == (0, "nothing to do: the entry is the same already\n")
    assert run("beat", "disable", "nightly") == (0, "done\n")
    nightly, report = (json.loads(line) for line in run("beat", "ls", "--json")[1].splitlines())
    assert (nightly["name"], nightly["enabled"], nightly["added"]) == ("nightly", False, False)
    assert (report["name"], report["schedule"], report["added"]) == ("report", "crontab 0 4 * * mon-fri", True)
    heading, *rows = run("beat", "ls")[1].splitlines()
    assert heading.split() == ["NAME", "TASK", "SCHEDULE", "ENABLED", "RUNS", "LAST", "DUE", "NEXT", "DUE"]
    assert [row.split()[0] for row in rows] == ["nightly", "report"]
    assert run("beat", "remove", "report") == (0, "done\n")
    assert run("beat", "remove", "report") == (0, "nothing to do: there is no entry with this name\n")


def test_beat_entries_with_a_time_zone_or_a_single_time_are_added(run):
    bounds = ("--timezone", "Asia/Tokyo", "--start", "2100-01-01", "--end", "2101-01-01T08:00Z", "--one-off")
    assert run("beat", "add", "open", "shop.open", "--crontab", "0 9 * * *", *bounds) == (0, "done\n")
    assert run("beat", "add", "party", "shop.party", "--at", "2100-01-01T00:00") == (0, "done\n")
    assert run("beat", "add", "party", "shop.party", "--at", "soon")[1].endswith("'soon' is not a time such as 2027-01-31T08:00\n")
    schedules = {entry["name"]: entry["schedule"] for entry in map(json.loads, run("beat", "ls", "--json")[1].splitlines())}
    assert schedules["open"] == "crontab 0 9 * * * from 2099-12-31T15:00:00+00:00 until 2101-01-01T08:00:00+00:00 once"
    assert schedules["party"] == "at 2100-01-01T00:00:00+00:00"
    assert run("beat", "remove", "open") == run("beat", "remove", "party") == (0, "done\n")


def test_names_of_beat_entries_are_escaped_in_text_and_unchanged_in_json(run):
    name = "é\x1b[2J\nfake"
    assert run("beat", "add", name, "shop.report", "--every", "30") == (0, "done\n")
    assert name in [json.loads(line)["name"] for line in run("beat", "ls", "--json")[1].splitlines()]
    assert [line.split()[0] for line in run("beat", "ls")[1].splitlines()] == ["NAME", "nightly", r"é\x1b[2J\nfake"]
    assert run("beat", "remove", name) == (0, "done\n")


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (("remove", "nightly"), 1, "Error: 'nightly' is an entry of beat_schedule: disable it, or remove it in the app's settings"),
        (("enable", "unknown"), 1, "Error: there is no entry named 'unknown'"),
        (("add", "new", "shop.new", "--crontab", "0 25 * * *"), 1, "Error: crontab '0 25 * * *':"),
        (("add", "new", "shop.new", "--solar", "sunset here"), 1, "Error: solar 'sunset here':"),
        (("add", "new", "shop.new"), 2, "Error: give exactly one of --every, --crontab, --solar and --at"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else None,
)
def test_invalid_beat_command_ends_with_a_one_line_error(run, arguments, code, message):
    exit_code, output = run("beat", *arguments)
    assert exit_code == code
    assert output.splitlines()[-1].startswith(message)


def test_commands_of_coord_use_the_apps_namespace(run, shop):
    """They keep their exit codes: 5 means that there is no such object."""
    with shop.lock("guarded", 'name="k"'):
        code, listed = run("locks", "ls", "-o", "json")
    assert code == 0
    assert [lock["name"] for lock in json.loads(listed)["locks"]] == [
        '/celery/singleton/tests.coord_celery.shop.guarded/name="k"/lock'
    ]
    assert run("locks", "show", "/nobody")[0] == 5
    assert [run(noun, "ls")[0] for noun in ("elections", "parking", "sessions", "topic")] == [0] * 4


def test_arguments_after_a_double_dash_are_passed_on_to_the_coord_command(run):
    """The arguments after `--` belong to the command that `coord topic subscribe` runs."""
    code, output = run("topic", "subscribe", "/orders", "--limit", "0", "--", "grep", "-i", "invoice")
    assert (code, "--limit" in output, "-i" in output) == (2, True, False)


def test_app_without_singleton_tasks_needs_nothing_but_the_url(shop):
    """An app that only has a beat has not called `init_app`."""
    app = Celery("only-a-beat", set_as_current=False)
    code, output = invoke(app, "locks", "ls")
    assert (code, output.startswith("Error: coord: coord_url is not set")) == (1, True)
    app = Celery("only-a-beat", set_as_current=False)
    app.conf.coord_url = shop.app.conf.coord_url
    assert invoke(app, "locks", "ls", "-o", "json")[0] == 0


def test_events_command_fails_for_a_group_without_handlers(run):
    code, output = run("events", "nobody")
    assert code == 2
    assert "event handlers" in output


def test_beat_entries_are_signed_by_name(run, shop):
    for name in ("first", "second", "other"):
        run("beat", "add", name, "shop.report", "--crontab", "0 4 * * *")
    shop.app.conf.coord_signing_key = "k" * 32
    assert run("beat", "sign", "first") == (0, "done\n")
    assert run("beat", "sign", "first", "second") == (0, "nothing to do: it is signed already\ndone\n")
    assert [entry.name for entry in BeatEntries(shop.app).list() if entry.fault] == ["other"]


def test_beat_entry_is_signed_by_the_name_that_the_list_shows(run, shop):
    run("beat", "add", "mail(anna)", "shop.report", "--crontab", "0 4 * * *")
    shop.app.conf.coord_signing_key = "k" * 32
    (shown,) = {word for word in run("beat", "ls")[1].split() if word.startswith("mail(#")}
    assert run("beat", "sign", shown) == (0, "done\n")
