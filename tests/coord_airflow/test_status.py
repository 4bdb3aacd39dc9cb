"""The provider in Airflow's web interface: the connection form, and the page Locks and elections."""

import asyncio
import importlib
import json
import logging
import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from airflow.api_fastapi.app import create_app, get_auth_manager
from airflow.api_fastapi.auth.managers.simple.user import SimpleAuthManagerUser
from airflow.sdk import DAG, TaskGroup
from airflow.serialization.serialized_objects import DagSerialization
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.plugins.page import show
from coord_airflow.sensors.lock import LockSensor
from coord_airflow.sensors.semaphore import SemaphoreSensor
from fastapi.testclient import TestClient

import coord_core
from coord_core.client.operators.airflow_agents import agent_metadata
from tests.support.access_cluster import Cluster
from tests.support.waiting import until


@pytest.fixture(scope="module")
def browser() -> Iterator[TestClient]:
    """Airflow's own server, with the provider's plugins.  It reads the connection of `client` at each request."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AIRFLOW__API_AUTH__JWT_SECRET", "of this test " * 8)
        patch.setenv("AIRFLOW__CORE__TEST_CONNECTION", "Enabled")
        with TestClient(create_app()) as browser:
            yield browser


@pytest.mark.more
def test_page_shows_leaders_and_holders_to_logged_in_users(client: coord_core.Client, browser: TestClient):
    with (
        client.lock("/orders", label="<b>load</b>"),
        client.semaphore("/loads", 3, permits=2, label="import"),
        client.election("/site", label="prod-eu").lead(),
    ):
        assert browser.get("/coord/").status_code == 401
        page = browser.get("/coord/", headers=credentials("VIEWER"))
    assert page.status_code == 200
    assert page.headers["Cache-Control"] == "no-store"
    assert '<tr id="/orders"><td>/orders</td><td>&lt;b&gt;load&lt;/b&gt;</td>' in page.text
    assert '<tr id="/loads"><td>/loads</td><td>import</td><td>2 of 3</td>' in page.text
    assert '<tr id="/site"><td>/site</td><td>prod-eu</td>' in page.text


def rows_of(browser: TestClient) -> list[list[str]]:
    """Return the cells of all tables, as HTML."""
    page = browser.get("/coord/", headers=credentials("VIEWER")).text
    return [cells for row in page.split("<tr") if (cells := re.findall("<td>(.*?)</td>", row))]


@pytest.mark.more
def test_page_shows_all_holders_and_waiters_and_when_they_expire(client: coord_core.Client, browser: TestClient):
    with CoordHook().open(label="between tasks", detached=coord_core.Detached("/airflow/" + "a" * 40)) as run:
        run.semaphore("/loads", 3).acquire()
        run.hand_off(7_230)
    closed = client.lock("/closed")
    closed.acquire()
    closed.release(quarantine=630)
    with ThreadPoolExecutor() as pool, CoordHook().open(label="next") as other, client.election("/site", label="eu").lead():
        client.semaphore("/loads", 3, permits=2, label="working").acquire()
        other.election("/site").enter()
        for handle in (other.semaphore("/loads", 3), other.lock("/closed")):
            pool.submit(handle.acquire, 60)
            until(handle.waiters, what="a waiter")
        rows = rows_of(browser)
    assert [(row[0], row[1], row[3]) for row in rows] == [
        *[("/site", "eu", "leads"), ("", "next", "waits")],
        *[("/closed", "nobody", "closed (quarantine)"), ("", "next", "waits")],
        *[("/loads", "between tasks", "holds"), ("", "working", "holds"), ("", "next", "waits")],
    ]
    assert [row[2] for row in rows[-3:]] == ["1 of 3", "2 of 3", "1 of 3"]
    assert re.fullmatch(r"2 hours( and 1 minute)?|1 hour and 5. minutes", rows[4][5])
    assert re.fullmatch(r".* (seconds?|minutes?), unless renewed", rows[5][5])


@pytest.mark.more
def test_page_hides_internal_locks(client: coord_core.Client, browser: TestClient):
    session = "/airflow/" + "0f" * 20
    internal = [session, f"{session}/again", "/airflow/waits/7", "/airflow/published/0f", "/site/eu%20west"]
    shown = [f"{session}0", "/airflow/orders", "/site/orders"]
    for path in internal + shown:
        client.lock(path, label="eu west").acquire()
    with client.election("/site").lead():
        assert [row[0] for row in rows_of(browser)] == ["/site", *shown]


@pytest.mark.more
def test_page_links_to_the_tasks_and_runs_of_this_deployment(client: coord_core.Client, browser: TestClient, run: Any):
    with DAG("sales.daily", schedule=None) as dag, TaskGroup("eu"):
        LockSensor.partial(task_id="lock").expand(lock=["/orders"])
    run_id = run(dag).instances["eu.lock"].run_id
    for name, deployment, its_run in [("1", "tests", "deleted"), ("2", "other", run_id), ("3", "tests", run_id)]:
        client.value(f"/airflow/claims/sales/{name}").set(json.dumps([deployment, "sales.daily", its_run]).encode())
    client.lock("/other", label=f"other: sales.daily.eu.lock[0] {run_id}").acquire()
    address = f"../dags/sales.daily/runs/{quote(run_id, safe='')}"
    assert {row[0]: row[1] for row in rows_of(browser)} == {
        "/orders": f'<a href="{address}/tasks/eu.lock/mapped/0">tests: sales.daily.eu.lock[0] {run_id}</a>',
        "/other": f"other: sales.daily.eu.lock[0] {run_id}",
        "sales/3": f'<a href="{address}">tests: sales.daily {run_id}</a>',
        "sales/2": f"other: sales.daily {run_id}",
        "sales/1": "tests: sales.daily deleted",
    }


@pytest.mark.more
def test_page_marks_data_that_exceeds_its_limits(client: coord_core.Client, browser: TestClient, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("coord_airflow.plugins.overview._DETAIL_READS_MAX", 1)
    for name in ("/a", "/b"):
        client.semaphore(name, 3, permits=2, label="load").acquire()
    for day in range(7):
        client.value(f"/airflow/claims/sales/{day}").set(b"written by another program")
    rows = rows_of(browser)
    assert [row[:3] for row in rows[:2]] == [["/a", "load", "2 of 3"], ["/b", "others", "2 of 3"]]
    assert rows[2:] == [[f"sales/{day}", "unknown", ""] for day in (6, 5, 4, 3, 2)]
    assert "the last 5 of each DAG" in browser.get("/coord/", headers=credentials("VIEWER")).text


@pytest.mark.more
def test_page_lists_contended_locks_first(client: coord_core.Client, browser: TestClient, monkeypatch: pytest.MonkeyPatch):
    """This also holds if the page cannot show all locks."""
    monkeypatch.setattr("coord_airflow.plugins.page._ROWS_MAX", 2)
    locks = [client.lock(f"/orders/{number}") for number in range(4)]
    for lock in locks:
        lock.acquire()
    waiter = threading.Thread(target=client.lock("/orders/3").acquire, args=(60,))
    waiter.start()
    until(lambda: client.lock("/orders/3").waiters(), what="a waiter")
    shown = browser.get("/coord/", headers=credentials("VIEWER")).text
    assert re.findall('<tr id="/orders/([0-9])"', shown) == ["3", "0", "1"]
    assert "This list is not complete" in shown
    locks[3].release()
    waiter.join()


@pytest.mark.more
def test_page_shows_control_characters_escaped(client: coord_core.Client, browser: TestClient):
    with client.lock("/orders\n\x1b[2J", label="\u202eload"):
        page = browser.get("/coord/", headers=credentials("VIEWER"))
    assert r"<td>/orders\n\x1b[2J</td><td>\u202eload</td>" in page.text


def test_page_shows_agents_that_cannot_lead(client: coord_core.Client):
    """An agent's --group can have any name."""
    client.group("/airflow/deployments", label="eu").join(agent_metadata("eu", "/leader"))
    client.group("/workers", label="mail").join(b"queue=mail")
    assert b"cannot lead" not in asyncio.run(show()).body
    client.group("/agents", label="<us>").join(agent_metadata("<us>", "/leader", "<url> has never answered"))
    table = asyncio.run(show()).body.decode().partition("<h2>Agents that cannot lead</h2>")[2].partition("</table>")[0]
    assert re.findall("</td><td>(.*?)</td>", table) == ["&lt;us&gt; is no candidate in /leader: &lt;url&gt; has never answered"]


@pytest.mark.parametrize("name", ["sensors.holding", "triggers.base", "plugins.events", "triggers.watch"])
def test_log_lines_escape_names(name: str):
    """A lock's holder chooses its label, and another task's log shows it."""
    logger = logging.getLogger(importlib.import_module(f"coord_airflow.{name}").__name__)
    record = logger.makeRecord(logger.name, logging.INFO, "", 0, "%s is held", ("/orders\nfake",), None)
    assert logger.filter(record)
    assert record.getMessage() == r"/orders\nfake is held"


def test_page_reports_a_missing_connection(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("AIRFLOW_CONN_COORD_DEFAULT", raising=False)
    page = asyncio.run(show())
    assert page.status_code == 503
    assert b"coord_default" in page.body


@pytest.mark.more
def test_connection_that_is_created_in_the_form_can_be_tested_there(node: str, client: coord_core.Client, browser: TestClient):
    admin = credentials("ADMIN")
    kinds = browser.get("/ui/connections/hook_meta", headers=admin).json()
    form = next(kind for kind in kinds if kind["connection_type"] == "coord")
    shown = {name: field["title"] for name, field in form["standard_fields"].items() if field and not field["hidden"]}
    assert shown == {"host": "Nodes", "port": None, "url_schema": "Namespace", "password": "Token"}

    filled = dict.fromkeys(form["extra_fields"]) | {"ttl": "20s"}
    tested = press_test(browser, "by_form", host=node, port=7400, extra=json.dumps(filled)).json()
    assert tested == {"status": True, "message": "connected to a cluster of 1: n1"}


def press_test(browser: TestClient, name: str, **fields: Any) -> Any:
    """Store a connection, and test it with the request that Airflow's web interface sends.  Return the response."""
    admin = credentials("ADMIN")
    browser.post(
        "/api/v2/connections", headers=admin, json={"connection_id": name, "conn_type": "coord"} | fields
    ).raise_for_status()
    return browser.post("/api/v2/connections/test", headers=admin, json={"connection_id": name})


@pytest.mark.more
def test_connection_without_a_port_can_be_tested(node: str, client: coord_core.Client, browser: TestClient):
    for name, fields in {
        "nodes": {"host": node, "schema": "probe"},
        "url": {"host": f"coord://{node}/probe"},
    }.items():
        assert press_test(browser, name, **fields).json()["status"] is True
    assert all("test of" not in str(row.owner) for row in client.list_sessions().rows)
    with coord_core.connect(f"coord://{node}/probe") as probe:
        assert not probe.list_locks().rows
    assert browser.get("/api/v2/plugins", headers=credentials("ADMIN")).status_code == 200


@pytest.mark.more
def test_connection_fails_its_test_if_its_token_cannot_take_a_lock(client: coord_core.Client, browser: TestClient, tmp_path: Path):
    guarded = Cluster(tmp_path)
    try:
        fields = {"host": guarded.addresses, "schema": "shop", "extra": json.dumps({"ca": str(guarded.authority.file)})}
        reported = {
            token: press_test(browser, token, password=token, **fields).json() for token in ("shop", "read", "mail", "wrong")
        }
    finally:
        guarded.stop()
    assert {token: each["status"] for token, each in reported.items()} == {
        "shop": True,
        "read": False,
        "mail": False,
        "wrong": False,
    }
    assert "needs the role use" in reported["read"]["message"]
    assert "/shop/airflow/" in reported["mail"]["message"]


@pytest.mark.more
def test_task_links_to_its_row_on_the_page(client: coord_core.Client, run: Any, monkeypatch: pytest.MonkeyPatch):
    # Reading a DAG for the scheduler turns extra links off for the whole process; the real web interface has its own process.
    monkeypatch.setattr(DagSerialization, "_load_operator_extra_links", True)
    with DAG("linked", schedule=None) as dag:
        LockSensor(task_id="lock", lock="/orders of {{ dag.dag_id }}")
        LockSensor(task_id="elsewhere", lock="/orders", coord_conn_id="coord_elsewhere")
        SemaphoreSensor(task_id="permit", semaphore="/loads", limit=3)
    known = DagSerialization.from_dict(DagSerialization.to_dict(dag))
    links = {name: known.get_task(name).get_extra_links(ti, "Locks and elections") for name, ti in run(dag).instances.items()}
    assert links == {"lock": "/plugin/coord/coord/#/orders%20of%20linked", "elsewhere": "", "permit": "/plugin/coord/coord/#/loads"}


def credentials(role: str) -> dict[str, str]:
    user = SimpleAuthManagerUser(username="anna", role=role)
    return {"Authorization": f"Bearer {get_auth_manager().generate_jwt(user)}"}
