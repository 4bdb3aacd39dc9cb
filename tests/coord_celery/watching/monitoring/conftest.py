import asyncio
import json
import re
import threading
from html import unescape
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from coord_core.console.app import create_app
from tests.console.browser import Browser
from tests.coord_celery.conftest import url_of_new_namespace
from tests.coord_celery.watching.monitoring.site import Site
from tests.support.dev_cluster import read_json_lines


class Console:
    """A console in a thread of its own.  Each page is read anew, but the index of the events stays.

    A page waits a minute for the cluster, instead of showing older or fewer facts after a second.
    """

    def __init__(self, url):
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()
        self._app = create_app(url if "?" in url else f"{url}?timeout=60s")
        self._browser = Browser(self._app)
        answers, get = self._app.state.answers, self._app.state.answers.get
        answers.get = lambda *args, **options: get(*args, **options | {"first_s": options.get("first_s", 60) and 60})

    def get(self, path, **headers):
        async def get():
            self._app.state.answers.expire()
            self._app.state.recent.clear()
            return await self._browser.get(path, **headers)

        return self._run(get())

    def post(self, path, **form):
        self._app.state.answers.expire()
        return self._run(self._browser.post(path, form))

    def headline(self):
        """Return the level and the text of the first page's headline."""
        found = re.search(r'class="headline (\w+)".*?<h1>(.*?)</h1>', self.get("/").html, re.DOTALL)
        return found[1], unescape(re.sub("<[^>]+>", "", found[2]))

    def worst(self):
        """As `headline`.  But if that is green, return the first notice beneath it."""
        html = self.get("/").html
        found = re.search(r'class="headline good".*?<ul class="findings">.*?<div><a href[^>]*>(.*?)</a>', html, re.DOTALL)
        return ("notice", unescape(re.sub("<[^>]+>", "", found[1]))) if found else self.headline()

    def metrics(self, **headers):
        """Return the value of each sample, by its name without the prefix, and its labels without the project."""
        answer = self.get("/metrics", **headers)
        assert answer.status == 200, answer.text
        samples = (sample for family in text_string_to_metric_families(answer.html) for sample in family.samples)
        return {
            (
                each.name.removeprefix("coord_celery_"),
                *(text for name, text in sorted(each.labels.items()) if name != "project"),
            ): each.value
            for each in samples
        }

    def states(self, query=""):
        """Return the state of each task in the list, by id."""
        return states_in(self.get(f"/work/tasks?{query}"))

    def close(self):
        self._run(self._app.state.answers.close())
        self._run(self._app.state.clients.close())
        self._run(self._loop.shutdown_default_executor())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _run(self, call):
        return asyncio.run_coroutine_threadsafe(call, self._loop).result()


def states_in(page):
    return {unescape(id): state for id, state in re.findall(r'data-key="\S* (\S+)" data-state="(\w+)"', page.html)}


@pytest.fixture
def consoles(monkeypatch):
    """Return a function that opens a console."""
    for name in (
        "answers.REFRESH_TIMEOUT_S",
        "pages.cluster.REFRESH_TIMEOUT_S",
        "visit.STATUS_TIMEOUT_S",
        "actions.ACTION_TIMEOUT_S",
        "actions.AUDIT_TIMEOUT_S",
        "actions.CLAIM_TIMEOUT_S",
        "submissions.READ_TIMEOUT_S",
        "metrics.SCRAPE_TIMEOUT_S",
    ):
        monkeypatch.setattr(f"coord_core.console.{name}", 60.0)
    monkeypatch.setattr("coord_celery.watching.console.pages._HISTORY_TIMEOUT_S", 60.0)
    monkeypatch.setattr("coord_celery.watching.console.plugin._LINKS_TIMEOUT_S", 60.0)
    monkeypatch.setattr("coord_celery.watching.monitoring.schedules.RUN_TIMEOUT_S", 50.0)
    opened = []
    yield lambda url: opened.append(Console(url)) or opened[-1]
    for console in opened:
        console.close()


@pytest.fixture
def site(tmp_path, cluster, consoles):
    url = url_of_new_namespace(cluster)
    site = Site(tmp_path, url, consoles(url))
    yield site
    site.close()


@pytest.fixture
def monitored_shop(make_shop, request):
    """A shop with the tasks of `tasks.py` that records events.  A parameter sets the TTL of its sessions."""
    settings = json.dumps({"coord_events_topic": "/celery/events", "worker_prefetch_multiplier": 2})
    return make_shop(ttl=getattr(request, "param", "60"), margin="1", SHOP_MONITORED="1", SHOP_SETTINGS=settings)


@pytest.fixture
def console(monitored_shop, cluster, consoles):
    return consoles(f"{cluster.url.rstrip('/')}/{monitored_shop.environment['SHOP_NAMESPACE']}")


def last_lines(shop):
    """Return the last line that each task has logged."""
    return {line["task_id"]: line for line in read_json_lines(Path(shop.environment["SHOP_LOG"]))}


def end(shop, task_id, outcome):
    Path(last_lines(shop)[task_id]["gate"]).write_text(outcome)
