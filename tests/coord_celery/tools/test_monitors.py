"""The real tools that hooks.md names.  Each sees a call that runs, a duplicate, and a call that waits.

Their packages are in folders that only their processes import from.  They listen on loopback, and send nothing elsewhere.
"""

import json
import os
import signal
import socket
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from coord_celery.waiting.parking import parking_path
from prometheus_client.parser import text_string_to_metric_families

from coord_core.server.ports import reserve
from tests.coord_celery.command_line import invoke
from tests.coord_celery.manual import PAGES
from tests.coord_celery.tools.depot import make_calls
from tests.docs.pages import blocks_of
from tests.support.waiting import TIMEOUT_S, until

pytestmark = pytest.mark.slow

BUILD = Path(__file__).parents[3] / "build"
HOST = "127.0.0.1"


def packages(name):
    if not (BUILD / name / ".installed").exists():
        pytest.fail(f"this test needs further packages: run `make build/{name}/.installed`")
    return str(BUILD / name)


@pytest.fixture
def depot(make_depot):
    depot = make_depot()
    depot.environment["PYTHONPATH"] += os.pathsep + packages("monitors")
    return depot


def start_worker(depot, module="shop", pool="prefork"):
    depot.start_worker("-c", "3", "-P", pool, module=module)
    depot.wait_ready()


def finish(depot, calls):
    depot.open_gate()
    assert calls["duplicate"] == calls["running"]
    assert [depot.app.AsyncResult(calls[name]).get(TIMEOUT_S) for name in ("running", "holder", "waiting")] == ["a", "b", "b"]


def copy_from_manual(depot, page, title):
    (block,) = [block for block in blocks_of((PAGES / page).read_text()) if block.title == title]
    depot.write(title, block.text)


@pytest.fixture
def port():
    with reserve(HOST) as reservation:
        yield reservation.getsockname()[1]


class Server:
    """The web server of a tool."""

    def __init__(self, process, port):
        def listens():
            assert process.poll() is None, "the tool has ended"
            with socket.socket() as client:
                return client.connect_ex((HOST, port)) == 0

        until(listens, "the tool listens")
        self._port = port

    def get(self, path):
        """Return the body of the response.  Fails if the tool has an internal error."""
        with closing(HTTPConnection(HOST, self._port, timeout=TIMEOUT_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            assert response.status < 500, f"{path}: HTTP {response.status}"
            return response.read().decode()


# --- Flower -----------------------------------------------------------------------------------------------------------------------


class Flower(Server):
    def __init__(self, depot, module, port):
        depot.environment["FLOWER_UNAUTHENTICATED_API"] = "true"
        super().__init__(depot.start_celery("flower", "flower", f"--address={HOST}", f"--port={port}", module=module), port)
        self._hostname = depot.hostname

    def worker(self):
        """Return the worker's row in the list of workers."""
        rows = json.loads(self.get("/workers?json=1"))["data"]
        return next((row for row in rows if row["hostname"] == self._hostname), {})

    def states(self):
        return {task_id: task["state"] for task_id, task in json.loads(self.get("/api/tasks")).items()}


def test_flower_shows_the_worker_and_its_tasks(depot, port):
    start_worker(depot)
    flower = Flower(depot, "shop", port)
    until(lambda: flower.worker().get("status"), "Flower gets the worker's events")
    calls = make_calls(depot.app, str(depot.gate))
    until(lambda: flower.states() == dict.fromkeys(calls.values(), "STARTED"), "three tasks are shown as started")

    def shows_running_task():
        return calls["running"] in flower.get(f"/worker/{depot.hostname}")

    until(shows_running_task, "the worker's page shows the task that runs")
    finish(depot, calls)
    until(lambda: flower.states() == dict.fromkeys(calls.values(), "SUCCESS"), "they are shown as successful")
    assert (flower.worker()["task-started"], flower.worker()["task-succeeded"]) == (4, 3)


def test_flower_on_the_topic_shows_earlier_tasks_and_whether_the_worker_has_stopped(depot, port):
    start_worker(depot)
    calls = make_calls(depot.app, str(depot.gate))
    finish(depot, calls)
    copy_from_manual(depot, "events.md", "monitor.py")
    flower = Flower(depot, "monitor", port)
    until(lambda: flower.states() == dict.fromkeys(calls.values(), "SUCCESS"), "the earlier tasks are shown")
    assert flower.worker()["freq"] == 60, "Flower shows a worker as offline after twice this time"

    def is_online_after_a_task():
        depot.call("echo", "a").get(TIMEOUT_S)
        return flower.worker()["status"]

    until(is_online_after_a_task, "the worker is shown as online")
    depot.worker.send_signal(signal.SIGTERM)
    until(lambda: flower.worker().get("worker-offline") and not flower.worker()["status"], "the worker is shown as offline")


# --- celery-exporter --------------------------------------------------------------------------------------------------------------


def test_exporter_counts_a_waiting_task_as_started_twice(make_depot, redis_socket, port):
    """The exporter knows only Celery's default exchanges, so this app has a database of Redis to itself."""
    broker = f"redis+socket://{redis_socket}?virtual_host=41"
    depot = make_depot(broker_url=broker, control_exchange="celery", event_exchange="celeryev")
    start_worker(depot)
    python = f"{packages('exporter')}/bin/python"
    program = [python, "-c", "from src.cli import cli; cli()", "--broker-url", broker, "--host", HOST, "--port", str(port)]
    exporter = Server(depot.start("exporter", *program, PYTHONPATH=""), port)

    def shows(**expected):
        families = text_string_to_metric_families(exporter.get("/metrics"))
        samples = [sample for family in families for sample in family.samples]
        found = {name: [sample.value for sample in samples if sample.name == f"celery_{name}"] for name in expected}
        return all(values and sum(values) == expected[name] for name, values in found.items())

    until(lambda: shows(worker_up=1, active_process_count=3), "the exporter knows the worker")
    calls = make_calls(depot.app, str(depot.gate))
    until(lambda: shows(task_started_total=3, worker_tasks_active=2, queue_length=0), "the call that waits is in no queue")
    finish(depot, calls)
    counts = {"received": 4, "started": 4, "succeeded": 3, "failed": 0, "retried": 0, "rejected": 0}
    until(lambda: shows(**{f"task_{event}_total": count for event, count in counts.items()}), "all events are counted")


# --- Tools in the app's processes -------------------------------------------------------------------------------------------------


def records(depot, kind):
    path = depot.directory / "records"
    lines = path.read_text().splitlines(keepends=True) if path.exists() else []
    found = [json.loads(line) for line in lines if line.endswith("\n")]
    return [record for record in found if record["type"] == kind]


def make_traced_calls(depot, module, pool="prefork"):
    """Start a worker, and make the calls in another process.  Both have the tool."""
    start_worker(depot, module, pool)
    assert depot.start("caller", sys.executable, "-m", module).wait(TIMEOUT_S) == 0
    (calls,) = records(depot, "calls")
    return calls


def test_opentelemetry_has_one_more_span_for_a_waiting_task_in_the_same_trace(depot):
    calls = make_traced_calls(depot, "tests.coord_celery.tools.with_opentelemetry")
    finish(depot, calls)

    def spans(action, call):
        named = [span for span in records(depot, "span") if span["name"].startswith(f"{action}/")]
        return [span for span in named if span["attributes"]["messaging.message.id"] == calls[call]]

    def states(call):
        return [span["attributes"]["celery.state"] for span in sorted(spans("run", call), key=lambda span: span["start_time"])]

    until(lambda: states("running") == ["SUCCESS"] and states("waiting") == ["IGNORED", "SUCCESS"], "the spans of the runs end")
    until(lambda: states("debounced") == ["SUCCESS"], "the span of the debounced run ends")
    (caller,) = [span for span in records(depot, "span") if span["name"] == "caller"]
    sent = [span for span in records(depot, "span") if span["parent_id"] == caller["context"]["span_id"]]
    # If the cluster keeps the duplicate in case its task is lost, it has a span too, with that task's id.
    sent_ids = {span["attributes"]["messaging.message.id"] for span in sent}
    assert sent_ids == {calls[name] for name in ("running", "holder", "waiting", "debounced")}
    assert {span["context"]["trace_id"] for span in records(depot, "span")} == {caller["context"]["trace_id"]}
    assert {span["status"]["status_code"] for span in records(depot, "span")} == {"UNSET"}
    assert "no existing span" not in depot.log() + depot.log("caller")


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_sentry_reports_no_error_and_closes_each_check_in_of_the_beat(depot, pool):
    """Sentry wraps Celery's tracer, the task's body and the beat's `apply_entry`."""
    module = "tests.coord_celery.tools.with_sentry"
    calls = make_traced_calls(depot, module, pool)

    def check_ins(entry):
        payloads = [record["payload"] for record in records(depot, "check_in") if record["payload"]["monitor_slug"] == entry]
        assert len({payload["check_in_id"] for payload in payloads}) <= 1
        return sorted(payload["status"] for payload in payloads)

    depot.start_celery("beat", "beat", "-S", "coord", "-l", "info", module=module)
    for entry, task, project in [("runs", "build", "c"), ("duplicate", "build", "a"), ("waits", "rebuild", "b")]:
        assert invoke(depot.app, "beat", "add", entry, task, "--every", "86400", "--args", json.dumps([project]))[0] == 0
        until(lambda entry=entry: invoke(depot.app, "beat", "run", entry)[0] == 0, "the beat leads")
    until(lambda: check_ins("runs") == check_ins("duplicate") == ["in_progress", "ok"], "two check-ins are closed")
    parking = depot.app.coord_link.client().parking(parking_path(depot.app))
    until(lambda: parking.info(0).pieces == 2, "the beat's call waits, too")
    assert check_ins("waits") == ["in_progress"]

    finish(depot, calls)
    until(lambda: check_ins("waits") == ["in_progress", "ok"], "the last check-in is closed")

    def spans():
        return [span for record in records(depot, "span") for span in record["payload"]["items"]]

    def runs_in_the_callers_trace():
        (trace,) = {span["trace_id"] for span in spans() if span["name"] == "caller"}
        return sorted(span["name"] for span in spans() if span["trace_id"] == trace and span["is_segment"])

    expected = ["build", "caller", "rebuild", "rebuild", "rebuild", "refresh"]
    until(lambda: runs_in_the_callers_trace() == expected, "the spans are sent")
    assert {span["status"] for span in spans()} == {"ok"}

    depot.app.send_task("fail")
    (error,) = until(lambda: records(depot, "event"), "Sentry reports a real error")
    assert error["payload"]["exception"]["values"][0]["value"] == "this error is real"


_ASK_BOTH_VIEWS = """
import json, sys
import django.conf
django.conf.settings.configure()
from django.http import HttpRequest
import shop, celery_progress.views, progress

views = celery_progress.views.get_progress, progress.task_status
print(json.dumps([json.loads(view(HttpRequest(), sys.argv[1]).content) for view in views]))
"""


def test_view_of_the_manual_keeps_the_progress_bar_of_a_waiting_task_open(depot):
    def ask_both_views(task_id):
        assert depot.start("views", sys.executable, "-c", _ASK_BOTH_VIEWS, task_id).wait(TIMEOUT_S) == 0
        return json.loads(depot.log("views").splitlines()[-1])

    copy_from_manual(depot, "hooks.md", "progress.py")
    start_worker(depot)
    calls = make_calls(depot.app, str(depot.gate))
    of_package, of_manual = ask_both_views(calls["waiting"])
    assert (of_package["complete"], of_package["success"]) == (True, False), "celery-progress no longer needs the manual's view"
    queued, _ = ask_both_views("not-started-yet")
    assert of_manual == queued

    finish(depot, calls)
    for call in ("waiting", "duplicate"):
        of_package, of_manual = ask_both_views(calls[call])
        assert of_manual == of_package
        assert of_manual["success"]
