"""`Limit.pause`, `Limit.resume` and their commands: which path they pause, and in which app."""

import contextlib
import math
import os
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta, timezone
from unittest import mock

import pytest
from celery import Celery
from celery.exceptions import ImproperlyConfigured
from coord_celery import CoordUnavailable, Limit, limited_task
from coord_celery.definition.limit import pause_paths, root_of
from coord_celery.testing import without_servers
from hypothesis import example, given
from hypothesis import strategies as st

from coord_core import errors
from coord_core.client.jobs import Jobs
from tests.coord_celery.command_line import invoke


def query(team): ...


@pytest.fixture
def team(app):
    limit = Limit(f"team-{uuid.uuid4().hex}", rate_limit="1/s", burst=5, key="{team}")
    limited_task(app, name="query", shared=False, limits=[limit])(query)
    return limit


def paused_hours(app, path):
    return round(Jobs(app.coord_link.client()).paused_s(path) / 3600)


@pytest.mark.parametrize("duration", [7200, 7200.0, timedelta(hours=2), "7200", " 7200 ", b"7200", "2h"])
def test_pause_takes_each_form_of_a_duration(app, team, duration):
    assert team.pause(duration) == 7200
    assert paused_hours(app, root_of(team)) == 2


def requested_seconds(duration):
    with mock.patch.object(Limit, "_set_pause", lambda self, seconds, key, app: seconds):
        return Limit("crm", limit=1).pause(duration)


@contextlib.contextmanager
def time_zone(name):
    try:
        with mock.patch.dict(os.environ, TZ=name):
            time.tzset()
            yield
    finally:
        time.tzset()


DATE_FORMS = [
    "{:%a, %d %b %Y %H:%M:%S} GMT".format,
    "{:%A, %d-%b-%y %H:%M:%S} GMT".format,
    datetime.ctime,
    lambda date: f" {date:%a, %d %b %Y %H:%M:%S} GMT\r\n".encode(),
    lambda date: date.astimezone(timezone(timedelta(hours=-7))),
]


@given(st.integers(-(10**8), 364 * 86400), st.sampled_from(DATE_FORMS), st.sampled_from(["UTC0", "JST-9", "EST5EDT"]))
def test_date_pauses_until_then_in_any_time_zone(ahead_s, form, zone):
    before = time.time()
    end = int(before) + ahead_s
    with time_zone(zone):
        seconds = requested_seconds(form(datetime.fromtimestamp(end, UTC)))
    assert max(0, end - time.time()) <= seconds <= max(0, end - before)


DATE_PARTS = st.sampled_from(["Wed,", "21", "Oct", "2015", "07:28:00", "1.2.3.4", "GMT", "+9999", "-", ",", "21-Oct-", "9" * 30])


@given(st.text() | st.binary() | st.floats() | st.integers() | st.timedeltas() | st.lists(DATE_PARTS, min_size=4).map(" ".join))
@example(f"21 Oct {'9' * 30} 07:28:00 GMT")
def test_any_value_is_a_valid_pause_or_raises_value_error(duration):
    with contextlib.suppress(ValueError):
        assert 0 <= requested_seconds(duration) <= 365 * 86400


@pytest.mark.parametrize("key", [None, "acme"])
def test_time_that_is_over_pauses_nothing_and_ends_no_pause(team, key):
    over = [0, "0", -1, "-1", " -0.5 ", -0.001, 1e-9, timedelta(seconds=-3), "Wed, 21 Oct 2015 07:28:00 GMT", datetime.now(UTC)]
    assert {team.pause(duration, key) for duration in over} == {0}
    team.pause("1h", key)
    assert {round(team.pause(duration, key) / 3600) for duration in over} == {1}


INVALID_DATES = ["Wed, 32 Oct 2015 07:28:00 GMT", "Fri, 31 Dec 9999 23:59:59 GMT", datetime.fromisoformat("2015-10-21")]


@pytest.mark.parametrize("duration", [None, math.nan, math.inf, -math.inf, True, "", "soon", "--1", b"\xff", *INVALID_DATES])
def test_invalid_duration_is_refused_and_ends_no_pause(app, team, duration):
    team.pause("1h")
    with pytest.raises(ValueError, match=r"duration|a pause must be"):
        team.pause(duration)
    assert paused_hours(app, root_of(team)) == 1


@pytest.mark.parametrize("hashes", [False, True])
def test_pause_of_a_key_has_the_path_that_its_tasks_name(app, team, hashes):
    app.conf.coord_hash_keys = hashes
    paths = pause_paths(team, app.tasks["query"].coord_internals.limit_key(team, (7,), {}))
    team.pause("2h", key=7)
    team.pause("1h", key=7)
    assert [paused_hours(app, path) for path in paths] == [0, 2]
    assert [team.resume(), team.resume(key=7), team.resume(key=7)] == [False, True, False]
    assert [paused_hours(app, path) for path in paths] == [0, 0]


def test_pause_finds_its_app_in_any_thread(app, team):
    with ThreadPoolExecutor(1) as thread:
        thread.submit(team.pause, "1h").result()
    assert paused_hours(app, root_of(team)) == 1


def test_pause_raises_if_the_cluster_does_not_answer(team, monkeypatch):
    def fail(*_, **__):
        raise errors.Unavailable("no leader")

    monkeypatch.setattr(Jobs, "pause", fail)
    with pytest.raises(CoordUnavailable):
        team.pause(30)


def test_pause_needs_no_cluster_in_a_test_of_a_task(monkeypatch):
    monkeypatch.delenv("COORD_URL", raising=False)
    app, crm = Celery("alone", set_as_current=False), Limit(f"crm-{uuid.uuid4().hex}", limit=5)

    @limited_task(app, name="export", shared=False, limits=[crm])
    def export():
        return crm.pause(30)

    with pytest.raises(ImproperlyConfigured, match="coord_url"):
        crm.pause(30)
    assert (export(), export.apply().get()) == (0, 0)
    app.conf.task_always_eager = True
    assert (export.delay().get(), crm.pause(30)) == (0, 0)
    with without_servers(app):
        assert export() == 30


def test_commands_pause_and_resume_a_limit_of_the_app(app, team):
    assert invoke(app, "pause", team.name, "2h", "--key", "acme") == (0, f"{team.name} (acme) is paused for 2 hours\n")
    assert invoke(app, "pause", root_of(team), "1h")[0] == 0
    assert invoke(app, "resume", team.name) == (0, f"the pause of {team.name} is over\n")
    assert "was not paused; a pause of one key" in invoke(app, "resume", team.name)[1]
    assert [paused_hours(app, path) for path in pause_paths(team, "acme")] == [0, 2]


def test_commands_refuse_an_unknown_name_and_a_key_of_a_limit_without_keys(app):
    limited_task(app, name="export", shared=False, limits=[Limit("crm", limit=5)])(query)
    for words, message in (("pause cmr 1m", "its limits are crm"), ("resume cmr", "no task"), ("pause crm 1m --key a", "no key")):
        code, output = invoke(app, *words.split())
        assert (code, message in output) == (1, True), output
