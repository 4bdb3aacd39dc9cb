"""An argument that a call hides with `argsrepr` or `kwargsrepr` is on no page of the console, although it is part of the key."""

import json
import re
import uuid
from html import unescape

import pytest
from celery import Celery
from coord_celery import singleton_task
from coord_celery.cluster.paths import lock_path
from hypothesis import given
from hypothesis import strategies as st

from coord_core.console.masking import Mask
from tests.coord_celery.watching.monitoring.stage import Stage, delivery

SECRET = "DE89370400440532013000"

values = st.recursive(
    st.text() | st.integers() | st.none(), lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=4
)


@given(values, st.integers(0, 80))
def test_value_is_masked_whatever_it_contains_and_however_it_is_cut_or_quoted(value, length):
    key, mask = f'user="anna",iban={json.dumps([value, SECRET], ensure_ascii=False)},full=true', Mask(["iban"])
    assert mask(key) == mask(mask(key)) == 'user="anna",iban=***,full=true'
    for text in (lock_path("pay", key), json.dumps({"key": key}), repr(key), key[:-length]):
        assert SECRET[:6] not in mask(text)


@pytest.mark.parametrize(
    "call",
    [
        {"args": ("anna", SECRET), "argsrepr": "('anna', '***')"},
        {"args": ("anna",), "kwargs": {"iban": {"number": SECRET}}, "kwargsrepr": "{...}"},
    ],
)
def test_hidden_argument_is_on_no_page_and_its_links_work(app, consoles, call):
    @singleton_task(app, name="pay", shared=False)
    def pay(user, iban): ...

    task_id, stage = pay.apply_async(**call).id, Stage(app.coord_link.client())
    key = pay.coord_key(call["args"], call.get("kwargs", {}))
    stage.worker()
    stage.hold(task_id, path := lock_path("pay", key))
    stage.park("second", path=path)
    stage.publish(delivery(task_id, "started", name="pay", coord={"key": key, "waits_for": path}))
    console, waiting, pages = consoles(app.conf.coord_url), ["/", "/locks?q=pay", "/topics/show?name=/celery/events"], {}
    while waiting:
        link = waiting.pop()
        if (kind := re.sub(r"~encrypted~[^&]*|&(sort|state)=[^&]*", "", link)) not in pages and not link.startswith("/sessions"):
            pages[kind] = console.get(link)
            waiting += map(unescape, re.findall(r'<a[^>]* href="(/[^"]*)"', pages[kind].html))
    assert [link for link, page in pages.items() if SECRET in page.html.replace("<wbr>", "") or page.status != 200] == []
    assert "pay on celery@w1 has had it" in pages["/locks/show?name="].text
    assert 'user="anna",iban=***' in pages["/locks"].text
    assert "Nothing found" in console.get(f"/locks?q={SECRET[:8]}").text
    assert console.get("/locks/show?name=~encrypted~old").status == 404


@pytest.mark.parametrize("has_leader", [True, False])
def test_first_page_of_an_incident_shows_no_key_without_its_mask(app, consoles, monkeypatch, has_leader):
    async def read_hidden_names(*_):
        return {"iban"}

    monkeypatch.setattr("coord_celery.watching.console.plugin.read_hidden_names", read_hidden_names)
    monkeypatch.setattr("coord_core.health.verdict.Verdict.works", False)
    monkeypatch.setattr("coord_core.console.visit.Health.has_leader", has_leader)
    stage = Stage(app.coord_link.client())
    stage.worker()
    stage.hold("first", lock_path("pay", f'iban="{SECRET}"'))
    page = consoles(app.conf.coord_url).get("/locks")
    assert SECRET not in page.html.replace("<wbr>", "")
    assert "iban=***" in page.text or not has_leader


def test_call_that_needs_no_cluster_does_not_ask_it_because_of_a_hidden_argument(monkeypatch):
    jobs = []
    monkeypatch.setattr("coord_celery.publishing.hidden.cleanup.put", lambda _, job: jobs.append(job))
    with Celery(broker=f"memory://{uuid.uuid4().hex}", set_as_current=False) as app:

        @singleton_task(app, name="pay", shared=False, scope="running")
        def pay(user, iban): ...

        for _ in range(2):
            assert pay.apply_async(("anna", SECRET), argsrepr="()", queue=uuid.uuid4().hex).id
        assert [job() for job in jobs] == [None]
