"""A password in any argument of a task with the default key is in no log, result, listing or page."""

import json
import re
import sys
from contextlib import closing
from urllib.parse import quote

import pytest
import redis
from coord_celery import BeatEntries, singleton_task, singleton_workflow
from coord_celery.waiting.parking import parking_path
from coord_celery.watching.monitoring.arguments import shown_key

from coord_core import OutgoingMessage
from tests.console.crawling import PageParser
from tests.coord_celery.command_line import invoke
from tests.coord_celery.conftest import url_of_new_namespace
from tests.coord_celery.queued import run_next
from tests.coord_celery.watching.monitoring.logins import LIMITED, PASSWORD, SINGLETONS, declare_logins
from tests.coord_celery.watching.monitoring.site import Site
from tests.coord_celery.watching.monitoring.stage import Stage, delivery
from tests.support.waiting import until

#: The part of the password that no quoting changes.
WORD = "swordfish"

COMMANDS = (
    "why", "why --json", "tasks", "tasks --json", "workers --json", "queue ls", "queue ls --json", "refused ls", "beat ls",
    "locks ls", "locks ls -o json", "parking ls", "elections ls", "sessions ls", "topic ls", "status",
)  # fmt: skip


def crawl(console, *starts):
    """Return the HTML of each page that links lead to.  Lists are read once for each path, whatever their filter and order."""
    pages, waiting = {}, list(starts)
    while waiting:
        link = waiting.pop()
        name = "/work/tasks" if link.startswith("/work/tasks?") else link
        if name not in pages and "show=arguments" not in link:
            answer = console.get(name)
            assert answer.status in (200, 404), link
            pages[name] = answer.html.replace("<wbr>", "")
            waiting += PageParser(link, answer.html).links
    return pages


def leaks_in(texts):
    return {name: found[0] for name, text in texts.items() if (found := re.search(rf".{{0,150}}{WORD}", text))}


@pytest.mark.parametrize("topic", ["/celery/events", "/audit"])
def test_no_page_shows_the_arguments_of_events(app, consoles, topic):
    stage = Stage(app.coord_link.client())
    stage.worker(events_topic=topic)
    stage.outcomes("failed", detail="KeyError()")
    events = delivery("t0", args=repr((PASSWORD,)), kwargs=repr({"pin": PASSWORD}), coord={"key": "user_id=7"}, ago=0)
    for path in (topic, f"{topic}/dead/billing"):
        stage.client.topic(path).publish_all([OutgoingMessage(json.dumps(event).encode()) for event in events])
    stage.client.topic("/orders").publish(b'{"type": "order", "args": "kept"}')

    console = consoles(app.conf.coord_url)
    pages = crawl(console, "/", "/topics")
    assert leaks_in(pages) == {}
    assert f"KeyError, for the key {shown_key('user_id=7')}" in console.get("/").text.replace(" ,", ",")
    assert "task-received" in console.get(f"/topics/show?name={topic}").text
    assert '"args": "kept"' in console.get("/topics/show?name=/orders").text
    assert [list(console.states(f"find={text}")) for text in ("t0", "user_id=7", WORD)] == [["t0"], ["t0"], []]


def test_error_after_the_last_retry_has_no_arguments(app):
    @singleton_task(app, name="login", shared=False, bind=True, max_retries=0)
    def login(self, phrase):
        try:
            raise self.retry()
        except self.MaxRetriesExceededError as error:
            kept.append(list(error.task_args))
            raise

    kept = []
    result = login.delay(PASSWORD)
    run_next(login)
    assert repr(result.result) == f"""MaxRetriesExceededError("Can't retry login[{result.id}]")"""
    assert (WORD in result.traceback, kept) == (False, [[PASSWORD]])


def test_names_of_hidden_arguments_that_release_0_9_has_stored_do_no_harm(app, consoles):
    app.coord_link.client().value("/celery/hidden/iban").set(b"")
    Stage(app.coord_link.client()).worker()
    console = consoles(app.conf.coord_url)
    assert console.headline()[0] == "good"
    assert [name for name, html in crawl(console, "/").items() if "iban" in html] == []


def call(task, how, **options):
    """The password is positional, a keyword argument, and inside a dict."""
    return task.apply_async((how, PASSWORD), {"pin": PASSWORD, "login": {"words": [PASSWORD]}}, **options)


def search_everywhere(site):
    app, client = site.app, site.app.coord_link.client()
    texts = crawl(site.console, "/", "/metrics", "/topics")
    assert {"/work/task", "/work/free", "/locks/show", "/work/beat", "/work/kind"} <= {name.partition("?")[0] for name in texts}

    commands = [command.split() for command in COMMANDS] + [["parking", "show", parking_path(app)]]
    for row in client.list_locks("/", kinds=("lock", "semaphore")).rows:
        path = row.path.removeprefix(client.namespace)
        commands += [["locks", "show", path], ["locks", "why", path]]
        answer = site.console.get(f"/api/v1/{row.kind}s{quote(path)}")
        assert answer.status == 200, answer.html
        texts[f"API {path}"] = answer.html
    texts |= {" ".join(words): invoke(app, *words)[1] for words in commands}
    texts["names of values"] = str(client.list_locks("/", kinds=("value",)).rows)
    texts |= {str(log): log.read_text(errors="replace") for log in site.directory.rglob("*.log")}

    with redis.Redis(unix_socket_path=str(site.directory / "redis.sock"), db=1) as backend:
        for key in backend.scan_iter():
            is_text = backend.type(key) == b"string"
            texts[f"result {key}"] = str((key, backend.get(key) if is_text else backend.dump(key)))
    return texts


@pytest.fixture
def site(tmp_path, start_dev, consoles):
    """A site with its own node, whose log is in the site's directory."""
    url = url_of_new_namespace(start_dev("--nodes", "1", "--data", str(tmp_path / "cluster")))
    with closing(Site(tmp_path, url, consoles(url))) as site:
        yield site
        vars(site.app.backend.result_consumer)["_pubsub"] = None  # otherwise deleted results would try to reach Redis


@pytest.mark.slow
def test_password_is_nowhere_in_any_state_of_any_kind_of_task(site):
    app = site.app
    declare_logins(app, site.directory)
    celery = (sys.executable, "-m", "celery", "-A", "tests.coord_celery.watching.monitoring.logins")
    site.start(*celery, "worker", "-l", "info", "-c", "12", "--without-mingle", "--without-gossip")
    site.start(*celery, "beat", "-S", "coord", "-l", "info")
    tasks = [app.tasks[name] for name in (*SINGLETONS, *LIMITED) if name != "debounced"]
    single, step = app.tasks["single"], app.tasks["step"]

    ended = [call(task, how) for task in (single, app.tasks["limited"]) for how in ("end", "fail", "retry")]
    ended.append(singleton_workflow(step.s("fail", pin=PASSWORD), "failing").delay(PASSWORD))
    until(lambda: all(result.ready() for result in ended), "these calls have ended")
    BeatEntries(app).add("added", "single", 86_400, ["end", PASSWORD])
    for entry in ("login", "flow", "added"):
        until(lambda: invoke(app, "beat", "run", entry)[0] == 0, "the beat has read its schedule")  # noqa: B023

    flow = singleton_workflow(step.si("hold", PASSWORD) | single.si("end", PASSWORD), "holding")
    results = [flow.delay(), *(call(task, "hold") for task in tasks)]
    until(lambda: site.runs("hold") == len(results), "a task of each kind runs")
    results.append(flow.delay())
    for options in ({}, {"argsrepr": "(...)", "kwargsrepr": "{...}"}):
        results += [call(task, "hold", **options) for task in tasks]
        call(app.tasks["debounced"], "end", **options)
        call(single, "later", countdown=600, **options)
        call(single, "unrouted", queue="nobody", **options)
    call(single, "retry_later")
    states = {"running", "waiting", "queued", "retrying", "failed", "succeeded", "skipped"}
    until(lambda: states <= set(site.console.states().values()), "the console shows tasks in all these states", poll_s=0.3)
    assert leaks_in(search_everywhere(site)) == {}

    (site.directory / "go").touch()
    until(lambda: "running" not in site.console.states().values(), "the tasks have ended", poll_s=0.3)
    assert invoke(app, "purge", "-f")[0] == 0
    assert leaks_in(search_everywhere(site)) == {}

    events = [json.loads(message.payload) for message in app.coord_link.client().topic("/celery/events").read("earliest", 100)]
    assert any(WORD in event.get("args", "") for event in events), "handlers get the arguments"
