"""Incidents with real workers, a real beat and a real Redis: the console names them, and its repairs end them."""

import json
import re
import socket
import subprocess
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest
import redis

from tests.coord_celery.command_line import invoke
from tests.coord_celery.watching.monitoring.incidents import ENDS
from tests.coord_celery.watching.monitoring.site import FINE
from tests.support.dev_cluster import COORD
from tests.support.waiting import until

ALERTS = Path(__file__).parents[4] / "docs" / "alerts.yml"
POOLS = ("prefork", "threads", "solo", "gevent", "eventlet")


@pytest.mark.more
def test_console_names_each_incident_without_events_and_repairs_end_it(site):
    site.worker("web@h1", "-Q", "celery,mail")
    site.celery("beat", "-S", "coord")
    site.wait_for(FINE)
    tasks, control = site.app.tasks, site.app.control

    until(lambda: control.cancel_consumer("mail", reply=True, limit=1, timeout=5), "the worker answers")
    site.wait_for("The queue mail has no worker")
    for _ in range(9):
        tasks["send"].delay()
    until(lambda: "The queue mail has no worker: " in invoke(site.app, "why")[1] or site.runs("send") == 9, "why names the queue")
    control.add_consumer("mail")
    site.wait_for(FINE)

    site.press("Pause", duration="1h")
    tasks["export"].delay()
    site.wait_for("more: 1 task waits")
    assert (site.runs("export"), site.console.metrics()["limit_paused", "crm"]) == (0, 1)
    site.press("Resume")
    until(lambda: site.runs("export") == 1, "the task runs")

    for entry, broken in (("nightly", "billing"), ("flow", "export")):
        (site.directory / broken).touch()
        until(lambda: entry in site.console.get("/work/beat").text, "the beat has read its schedule")  # noqa: B023
        assert invoke(site.app, "beat", "run", entry) == (0, "done\n")
        site.wait_for(f"The periodic task {entry} has failed")
        (site.directory / broken).unlink()
        site.press("Run now")
        site.wait_for(FINE)
    assert (site.runs("billing"), site.runs("export")) == (3, 3)

    hanging = tasks["hang"].delay()
    until(lambda: site.runs("hang") == 1, "the task hangs")
    site.press("Free the key", f"/work/task?id={hanging.id}")
    until(lambda: tasks["hang"].delay() and site.runs("hang") == 2, "the next task with this key runs", poll_s=0.2)
    assert site.console.post(f"/work/free?name=/celery/singleton/hang/*/lock&task={hanging.id}", reason="again").status == 404

    site.redis.terminate()
    site.wait_for("The broker of shop is down or refuses work")
    assert invoke(site.app, "why")[0] == 1


@pytest.mark.slow
def test_console_tells_a_full_result_backend_from_a_task_that_fails(site, monkeypatch):
    path = site.directory / "results.sock"
    site.start("redis-server", "--port", "0", "--unixsocket", str(path), "--save", "")
    until(path.exists, "Redis listens")
    monkeypatch.setenv("INCIDENTS_BACKEND", f"redis+socket://{path}")
    site.worker("web@h1", "-Q", "celery,mail")
    site.wait_for(FINE)
    with redis.Redis(unix_socket_path=str(path)) as results:
        for name in ("send", "export"):
            for memory, is_broken, headline in (
                (1, False, f"Celery could not store or pass on the result of {name}"),
                (0, True, f"{name} has failed"),
            ):
                results.config_set("maxmemory", memory)
                if is_broken:
                    (site.directory / name).touch()
                for _ in range(3):
                    site.app.tasks[name].delay()
                site.wait_for(headline)
            (site.directory / name).unlink()
            site.app.tasks[name].delay()
            site.wait_for(FINE)


@pytest.mark.slow
def test_console_says_why_a_worker_discards_messages(site):
    site.worker("web@h1")
    for name, serializer, cause in (("call", "pickle", "refuses its serializer"), ("new", "json", "does not know this task")):
        for _ in range(3):
            site.app.send_task(name, serializer=serializer)
        site.wait_for(cause)


@pytest.mark.slow
def test_console_names_the_task_that_takes_all_slots_of_a_worker(site):
    site.worker("web@h1", "--prefetch-multiplier", "4")
    for name in ("call", "call", "billing"):
        site.app.tasks[name].delay()
    site.wait_for("on web@h1, which has no slot left: 1 task waits")


@pytest.mark.parametrize(
    "pool", [pytest.param(pool, marks=pytest.mark.more if pool == "prefork" else pytest.mark.slow) for pool in POOLS]
)
def test_each_end_of_a_task_is_counted_as_what_it_is(site, pool):
    site.worker("web@h1", "-P", pool)
    expected = {(outcome, prefix + how) for how, outcomes in ENDS.items() for outcome in outcomes for prefix in ("", "singleton ")}
    for name in {name for _, name in expected}:
        site.app.tasks[name].delay(name.removeprefix("singleton "))

    def counts():
        return {
            key[1:]: value for key, value in site.console.metrics().items() if key[0] == "runs_total" and value and key[2] != "ping"
        }

    until(lambda: sum(counts().values()) >= len(expected), "all runs are counted", poll_s=0.3)
    assert counts() == dict.fromkeys(expected, 1)


@pytest.mark.slow
def test_worker_that_shuts_down_stores_its_last_outcomes(site):
    worker = site.worker("web@h1", "-P", "solo")
    site.app.tasks["billing"].delay()
    until(lambda: site.runs("billing"), "the task runs")
    worker.terminate()
    worker.wait()
    assert site.console.metrics()["runs_total", "succeeded", "billing"] == 1
    site.wait_for("No worker of shop is connected to coord")


@pytest.mark.slow
@pytest.mark.needs("prometheus")
def test_alerts_fire_in_their_incidents_and_end_after_the_repairs(site):
    """The rules are those of the manual, with seconds in place of minutes and hours."""
    site.worker("web@h1")
    site.celery("beat", "-S", "coord")
    console = site.start(*COORD, "--url", site.url, "console", "--listen", "127.0.0.1:0", stdout=subprocess.PIPE, text=True)
    target = console.stdout.readline().split()[-1].split("/")[2]
    (site.directory / "alerts.yml").write_text(re.sub(r"for: \w+", "for: 1s", ALERTS.read_text()).replace("> 3600", "> 3"))
    scrape = {"job_name": "coord-tasks", "scrape_interval": "2s", "static_configs": [{"targets": [target]}]}
    settings = {"global": {"evaluation_interval": "1s"}, "rule_files": ["alerts.yml"], "scrape_configs": [scrape]}
    (site.directory / "prometheus.yml").write_text(json.dumps(settings))
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    site.start(
        "prometheus",
        "--config.file=prometheus.yml",
        f"--web.listen-address={address}",
        "--storage.tsdb.path=data",
        cwd=site.directory,
    )

    def firing():
        with (
            suppress(OSError),
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}/api/v1/alerts") as answer,
        ):
            alerts = json.load(answer)["data"]["alerts"]
            return {each["labels"]["alertname"] for each in alerts if each["state"] == "firing"} - {"CoordNodeDown"}
        return None

    site.wait_for(FINE)
    site.press("Pause", duration="1h")
    site.app.tasks["export"].delay()
    site.app.tasks["send"].delay()
    (site.directory / "billing").touch()
    until(lambda: invoke(site.app, "beat", "run", "nightly")[0] == 0, "the beat leads")
    all_four = {"CoordTaskWaitsLong", "CoordPeriodicTaskMissed", "CoordQueueWithoutWorker", "CoordLimitPaused"}
    until(lambda: firing() == {*all_four, "CoordWorkProblem"}, "the alerts fire", poll_s=0.5)

    (site.directory / "billing").unlink()
    site.worker("mail@h2", "-Q", "mail")
    site.press("Resume")
    site.press("Run now")
    site.wait_for(FINE)
    until(lambda: firing() == set(), "all alerts end", poll_s=0.5)
