"""Headlines and lists show no arguments of a call, whatever their names.  The page of the call shows them on request."""

import re
from html import unescape
from urllib.parse import urlencode

import pytest
from coord_celery.cluster.paths import lock_path, waiting_queue_of
from coord_celery.errors import SingletonConflict
from coord_celery.watching.monitoring.arguments import shown_detail, shown_entry, shown_error, shown_key, without_keys
from coord_celery.watching.reports.queues import LimitReport

import coord_core
from coord_core.client.jobs import Jobs
from tests.console.crawling import PageParser
from tests.coord_celery.command_line import invoke
from tests.coord_celery.watching.monitoring.stage import LOT, Stage, delivery

WORD = "mallard"
MAIL = f"it's {WORD}/x@example.org"
KEY = f'to="{MAIL}"'
LOCK = lock_path("shop.sync", KEY)
ERROR = f"KeyError({MAIL!r})"
ENTRY = f"shop.sync({MAIL!r})"


def report_limits(stage, *names):
    stage.report(limits=tuple(LimitReport(name, f"/{name}", is_shared=True, has_keys=True, limit=1) for name in names))


@pytest.fixture
def stage(app):
    """The argument is in keys, in the key of a limit, in an exception and in the name of an entry."""
    stage = Stage(app.coord_link.client())
    stage.worker()
    report_limits(stage, "crm")
    stage.hold("runs", LOCK)
    stage.park("waits", path=LOCK)
    stage.hold("calls-crm", f"/crm/{MAIL}")
    stage.park("waits-for-crm", path=f"/crm/{MAIL}")
    stage.reserve("queued", key=f"{KEY},page=2", ago=60)
    stage.outcomes("failed", detail=ERROR)
    stage.was_due(600, name=ENTRY)
    stage.outcomes("failed", entry=ENTRY, detail=ERROR, task_id="periodic")
    return stage


@pytest.fixture
def console(app, consoles):
    return consoles(app.conf.coord_url)


def add_events(app, stage):
    app.conf.coord_events_topic = "/celery/events"
    received, *others = delivery("t0", "started", "failed", exception=ERROR, traceback=f"Traceback\nKeyError: {MAIL}")
    received |= {"args": repr((MAIL, "by-position")), "kwargs": "{'pin': 'by-name'}", "coord": {"key": KEY, "entry": ENTRY}}
    skip = {"not_run": True, "waits_for": f"/crm/{MAIL}", "reason": f"the limit /crm/{MAIL} is reached"}
    requeue = {"not_run": True, "comes_again": True, "reason": str(SingletonConflict(KEY, "runs"))}
    stage.publish([received, *others], delivery("skips", "succeeded", coord=skip), delivery("returns", "retried", coord=requeue))


def unrequested_pages(console):
    pages, waiting = {}, ["/", "/metrics", "/locks", "/topics"]
    while waiting:
        link = waiting.pop()
        is_left_out = "show=arguments" in link or "sort=" in link or "whole=" in link
        if link not in pages and not is_left_out:
            answer = console.get(link)
            assert answer.status in (200, 404), link
            pages[link] = answer.html.replace("<wbr>", "")
            waiting += PageParser(link, answer.html).links
    return pages


@pytest.mark.parametrize("has_events", [False, True])
def test_no_page_link_metric_or_command_has_an_argument(app, stage, console, has_events):
    if has_events:
        add_events(app, stage)
    texts = unrequested_pages(console)
    assert {"/work/task", "/work/free", "/locks/show", "/work/parked", "/work/drop"} <= {link.partition("?")[0] for link in texts}
    texts |= {words: invoke(app, *words.split())[1] for words in ("why", "why --json", "tasks", "tasks --json")}
    assert {name: found[0] for name, text in texts.items() if (found := re.search(rf".{{0,100}}{WORD}", text))} == {}


def test_page_of_a_call_shows_its_arguments_on_request(app, stage, console):
    add_events(app, stage)
    page = console.get("/work/task?id=t0")
    assert "KeyError" in page.text
    assert "by-position" not in page.html

    text = console.get(unescape(re.search(r'href="([^"]+)"[^>]*>Show the arguments', page.html)[1])).text
    assert [part for part in ("by-position", "by-name", KEY, ERROR, "Traceback") if part not in text] == []
    assert KEY in console.get("/work/task?id=runs&show=arguments").text
    assert KEY in invoke(app, "tasks", "--show-keys")[1]


def test_call_is_found_by_its_argument_and_by_the_alias_of_its_key(app, stage, console):
    alias = shown_key(KEY)
    assert alias in console.get("/work/tasks").text
    assert set(console.states(f"find={WORD}")) == {"runs", "waits", "queued"}
    for field in ("find", "key"):
        assert set(console.states(urlencode({field: alias}))) == {"runs", "waits"}
    assert "runs" in invoke(app, "tasks", alias)[1]


@pytest.mark.parametrize("path", [LOCK, f"/crm/{MAIL}"])
def test_another_console_follows_a_link_with_an_alias(app, stage, console, consoles, path):
    link = "/locks/show?" + urlencode({"name": without_keys(path, ["/crm"])})
    assert link in PageParser("/locks", console.get("/locks").html).links

    page = consoles(app.conf.coord_url).get(link)
    assert "has had it for" in page.text
    assert WORD not in page.html
    assert WORD in console.get(f"{link}&show=arguments").text
    assert console.get(link.replace("%23", "%23000000000000")).status == 404


def test_each_link_and_form_with_an_alias_works_at_a_new_console(app, stage, console, consoles):
    Jobs(stage.client).pause(f"/crm/{MAIL}-paused", 600)
    stage.client.semaphore(f"/crm/{MAIL}-paused", 2).set_limit(0)
    links = [link for link in unrequested_pages(console) if "%23" in link]
    assert {"/work/free", "/work/resume", "/work/drop", "/locks/break"} <= {link.partition("?")[0] for link in links}
    for link in links:
        page = consoles(app.conf.coord_url).get(link)
        assert page.status == console.get(link).status, link
        assert WORD not in page.html, link

    (resume,) = [link for link in links if link.startswith("/work/resume")]
    assert consoles(app.conf.coord_url).post(resume, reason="a test").status == 303
    assert Jobs(stage.client).paused_s(f"/crm/{MAIL}-paused") == 0


def test_first_page_of_a_new_console_hides_the_key_of_a_limit(app, stage, consoles):
    html = consoles(app.conf.coord_url).get(f"/work/parked?name={LOT}").html
    assert shown_key(MAIL) in html
    assert WORD not in html


@pytest.mark.parametrize("has_namespace", [False, True])
def test_another_console_opens_the_queue_of_a_limits_key(app, cluster, stage, consoles, has_namespace, monkeypatch):
    for bound in ("NAMESPACES_MAX", "_PAGES_MAX"):  # each earlier test has left a namespace in this cluster
        monkeypatch.setattr(f"coord_celery.watching.monitoring.projects.{bound}", 10_000)
    url, lot = (app.conf.coord_url, LOT) if has_namespace else (cluster.url, stage.client.namespace + LOT)
    stage.client.parking(LOT).park(waiting_queue_of(f"/crm/{MAIL}"), "in-the-queue", b"", lock=f"/crm/{MAIL}")
    link = "/work/parked?" + urlencode({"name": lot, "key": waiting_queue_of(f"/crm/{shown_key(MAIL)}")})
    assert link in PageParser("", consoles(url).get(f"/work/parked?name={lot}").html).links

    html = consoles(url).get(link).html
    assert "in-the-queue" in html
    assert WORD not in html


def test_limit_with_the_name_of_a_page_changes_no_link(stage, console):
    report_limits(stage, "crm", "work", "locks", "static")
    pages = unrequested_pages(console)
    assert {"/work/task", "/work/free", "/locks/show"} <= {link.partition("?")[0] for link in pages}
    assert [link for link, html in pages.items() if re.search('(?:href|src|action)="/[a-z]+/#', html)] == []


def test_names_of_other_programs_get_no_alias(app, cluster, stage, console, consoles):
    stage.client.topic("/crm/updates").publish(b"")
    console.get("/")
    for address in ("/topics", "/locks?q=updates"):
        page = console.get(address)
        assert "/topics/show?name=%2Fcrm%2Fupdates" in page.html
        assert ">/crm/updates<" in page.html.replace("<wbr>", "")

    with coord_core.connect(cluster.url) as client, client.lock("/crm/of-another-namespace"):
        console = consoles(cluster.url)
        console.get("/")
        assert "of-another-namespace" in console.get("/locks?q=/crm/").text


def test_key_that_starts_like_the_one_in_the_address_has_its_own_alias(stage, console):
    stage.hold("short", "/crm/1")
    stage.hold("long", "/crm/12")
    address = "/locks?" + urlencode({"after": f"/crm/{shown_key('1')}"})
    assert "/locks/show?" + urlencode({"name": f"/crm/{shown_key('12')}"}) in PageParser("", console.get(address).html).links


@pytest.mark.parametrize("path", [LOCK, f"/crm/{MAIL}"])
def test_search_finds_a_lock_by_the_name_that_pages_show(stage, console, path):
    shown = without_keys(path, ["/crm"])
    page = console.get("/locks?" + urlencode({"q": shown}))
    assert "Nothing found" not in page.text
    assert "/locks/show?" + urlencode({"name": shown}) in PageParser("", page.html).links
    assert WORD not in page.html


@pytest.mark.parametrize("text", ["shop.sync", "crm", "waits", "KeyError"])
def test_results_of_a_search_show_no_arguments(app, stage, console, text):
    add_events(app, stage)
    page = console.get(f"/locks?q={text}")
    assert "Nothing found" not in page.text
    assert WORD not in page.html


def test_form_gives_back_what_the_visitor_has_typed(stage, console):
    reason = f"{LOCK} hangs " + "very " * 100
    page = console.post("/work/free?" + urlencode({"name": without_keys(LOCK), "task": "runs"}), reason=reason)
    assert PageParser("", page.html).forms[1].fields["reason"] == reason
    assert PageParser("", console.get("/work/tasks?find=/crm/anna").html).forms[1].fields["find"] == "/crm/anna"


def test_key_in_a_sentence_has_the_same_alias_as_in_a_name():
    assert without_keys("Pause /crm/anna, resumed", ["/crm"]) == f"Pause /crm/{shown_key('anna')}, resumed"


@pytest.mark.parametrize(
    ("detail", "shown"),
    [
        ("ValueError('anna')", "ValueError"),
        ("Refused: anna", "Refused"),
        ("error: no user anna", "error"),
        ("shop.step: KeyError('anna')", "shop.step: KeyError"),
        ("step: Refused: anna", "step: Refused"),
        ("step: expired", "step: expired"),
        ("WorkerLostError('signal 9')", "WorkerLostError('signal 9')"),
        ("a task already waits", "a task already waits"),
        ("the task did not run (key 'to=\"an", "the task did not run"),
    ],
)
def test_outcome_keeps_only_the_type_of_a_users_exception(detail, shown):
    assert shown_detail(detail) == shown


def test_exception_with_its_own_repr_shows_no_text():
    assert [shown_error(text) for text in ("anna@example.org is unknown", "<Fault anna>")] == ["an exception", "Fault"]


def test_only_an_entry_that_is_named_after_arguments_gets_an_alias():
    for name in ("nightly", "report (daily)", "shop.tick()", shown_entry(ENTRY)):
        assert shown_entry(name) == name
    names = {shown_entry(name) for name in ("shop.mail('anna')", "shop.mail('bert')", "shop.a() | shop.mail(to='anna')")}
    assert len(names) == 3
    assert "anna" not in str(names)
