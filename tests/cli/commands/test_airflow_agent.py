"""`coord airflow-agent` with a real cluster: readers find the deployment whose agent leads."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

import coord_core
from coord_core import Client
from coord_core.cli import airflow_health
from coord_core.cli.airflow_health import SchedulerHealth, url_from
from coord_core.cli.exits import Exit
from tests.support.dev_cluster import TIMEOUT_S, Dev, coord_in_process, running
from tests.support.waiting import until


@pytest.fixture
def client(cluster: Dev) -> Iterator[Client]:
    with coord_core.connect(cluster.url) as client:
        yield client


#: Options with a short TTL, for an agent whose session is to expire.
SHORT = ("--ttl", "3s")


def agent(cluster: Dev, election: str, member: str, *more: str, **how: Any) -> AbstractContextManager[subprocess.Popen[str]]:
    """Run an agent.  It checks no health URL, unless `more` or its environment has one."""
    words = ("airflow-agent", "--election", election, "--member", member, "--group", f"{election}/up")
    health = () if "AIRFLOW__API__BASE_URL" in how.get("env", ()) else ("--health-url", "none")
    return running(cluster, *words, *health, "--ttl", "1m", *more, **how)


def open_hooks(said: Path) -> str:
    """Return what the hooks have written, without each "up" that a "down" follows.  A busy machine may end a short lease early."""
    return said.read_text().replace("up\ndown\n", "")


def leading(client: Client, election: str) -> str | None:
    """Return the name of the deployment that leads."""
    leader = client.election(election).leader()
    return None if leader is None else leader.owner.label


def leading_pid(client: Client, election: str) -> int | None:
    leader = client.election(election).leader()
    return None if leader is None else leader.owner.pid


@pytest.mark.more
def test_next_deployment_leads_at_once_when_an_agent_is_terminated(cluster: Dev, client: Client, tmp_path: Path) -> None:
    """The agent runs --on-lost first, and exits with 0, which a service manager takes for a clean end."""
    said = tmp_path / "said"
    with agent(cluster, "/a/term", "eu", "--ttl", "1h", "--on-lost", f"sh -c 'echo eu $COORD_EPOCH >> {said}'") as first:
        epoch = until(lambda: client.election("/a/term").leader(), what="a leader").epoch
        with agent(cluster, "/a/term", "us"):
            until(lambda: client.election("/a/term").candidates(), what="the second waiting")
            assert [member.metadata for member in client.group("/a/term/up").members()] == [b"eu", b"us"]
            first.terminate()
            until(lambda: leading(client, "/a/term") == "us", what="the second leading")
            assert said.read_text() == f"eu {epoch}\n"
            assert first.wait(TIMEOUT_S) == Exit.OK


@pytest.mark.slow
def test_next_deployment_leads_when_an_agent_is_killed(cluster: Dev, client: Client) -> None:
    with agent(cluster, "/a/kill", "eu", *SHORT) as first:
        until(lambda: leading(client, "/a/kill") == "eu", what="the first leading")
        with agent(cluster, "/a/kill", "us"):
            until(lambda: client.election("/a/kill").candidates(), what="the second waiting")
            first.kill()
            until(lambda: leading(client, "/a/kill") == "us", what="the second leading")


@pytest.mark.more
def test_second_agent_with_the_same_name_does_not_campaign_until_the_first_exits(cluster: Dev, client: Client) -> None:
    """Sensors distinguish deployments by name, so the sensors of both deployments would pass."""
    with agent(cluster, "/a/name", "eu") as first:
        until(lambda: leading(client, "/a/name") == "eu", what="the first leading")
        with agent(cluster, "/a/name", "eu") as second:
            assert second.stderr is not None
            assert f"another agent has the name eu, on {socket.gethostname()}, process {first.pid}" in second.stderr.readline()
            assert not client.election("/a/name").candidates()
            with agent(cluster, "/a/other", "eu", "--group", "/a/name/up"):
                until(lambda: leading(client, "/a/other") == "eu", what="a deployment leading in two elections")
            first.terminate()
            first.wait(TIMEOUT_S)
            until(lambda: leading(client, "/a/name") == "eu", what="the second leading")


@pytest.mark.slow
def test_agent_whose_name_is_broken_resigns_before_the_next_one_campaigns(cluster: Dev, client: Client) -> None:
    name = client.lock("/a/broken/eu")
    with agent(cluster, "/a/broken", "eu") as first:
        until(lambda: leading_pid(client, "/a/broken") == first.pid, what="the first leading")
        with agent(cluster, "/a/broken", "eu") as second:
            until(name.waiters, what="the second waiting")
            name.break_(name.holder().token, "a test")
            assert leading_pid(client, "/a/broken") != first.pid
            until(lambda: leading_pid(client, "/a/broken") == second.pid, what="the second leading")
            until(name.waiters, what="the first waiting")


@pytest.mark.slow
def test_paused_agent_that_lost_its_name_waits_until_the_name_is_free(cluster: Dev, client: Client, tmp_path: Path) -> None:
    """--on-lost has run once for each time that --on-elected ran."""
    said, log = tmp_path / "said", tmp_path / "log"
    hooks = ("--on-elected", f"sh -c 'echo up >> {said}'", "--on-lost", f"sh -c 'echo down >> {said}'")
    with log.open("w") as stderr, agent(cluster, "/a/stopped", "eu", *SHORT, *hooks, stderr=stderr) as first:
        until(lambda: said.exists() and said.read_text(), what="the first leading")
        with agent(cluster, "/a/stopped", "eu") as second:
            until(lambda: len(client.group("/a/stopped/up").members()) == 2, what="the second waiting")
            first.send_signal(signal.SIGSTOP)
            until(lambda: leading_pid(client, "/a/stopped") == second.pid, what="the second leading")
            first.send_signal(signal.SIGCONT)
            until(lambda: f"another agent has the name eu, on {socket.gethostname()}, process {second.pid}" in log.read_text())
            assert not client.election("/a/stopped").candidates()
            assert open_hooks(said) == ""
            until(lambda: len(client.group("/a/stopped/up").members()) == 2, what="both up")
            second.terminate()  # after SIGKILL, the agent would keep its name for its TTL of a minute
            assert second.wait(TIMEOUT_S) == Exit.OK
        until(lambda: open_hooks(said) == "up\n", what="the first leading again")


@pytest.mark.slow
def test_agent_outlives_an_outage_of_the_cluster(cluster: Dev, client: Client, tmp_path: Path) -> None:
    """The agent notices the loss before the cluster is back.  Then it leads again, and is a member of the group again."""
    said, log = tmp_path / "said", tmp_path / "log"
    hooks = ("--on-elected", f"sh -c 'echo up >> {said}'", "--on-lost", f"sh -c 'echo down >> {said}'")
    with log.open("w") as stderr, agent(cluster, "/a/outage", "eu", *SHORT, *hooks, stderr=stderr):
        until(lambda: said.exists() and said.read_text(), what="the hook of election")
        cluster.signal_nodes(signal.SIGSTOP)
        try:
            until(lambda: open_hooks(said) == "", what="the hook of loss")
        finally:
            cluster.signal_nodes(signal.SIGCONT)
        until(lambda: open_hooks(said) == "up\n", what="the hook of election, again")
        until(lambda: leading(client, "/a/outage") == "eu", what="the agent leading")
        until(lambda: [each.metadata for each in client.group("/a/outage/up").members()] == [b"eu"], what="the member")
    assert "another agent" not in log.read_text()  # its own earlier session does not count as another agent


@pytest.mark.more
def test_agent_notifies_systemd_when_it_is_ready_and_when_it_stops(cluster: Dev, client: Client, tmp_path: Path) -> None:
    address = str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as heard:
        heard.bind(address)
        heard.settimeout(TIMEOUT_S)
        with agent(cluster, "/a/notify", "eu", env={**os.environ, "NOTIFY_SOCKET": address}) as process:
            told = {heard.recv(1000).decode() for _ in range(3)}
            leader = client.election("/a/notify").leader()
            assert leader is not None
            assert told == {"STATUS=eu is a candidate in /a/notify", "READY=1", f"STATUS=eu leads /a/notify, epoch {leader.epoch}"}
            process.terminate()
            assert heard.recv(1000) == b"STOPPING=1"


def test_ttl_with_which_sensors_would_wait_forever_is_refused(cluster: Dev) -> None:
    """The agent renews its lease every third of the TTL, so two thirds of it are always left."""
    words = ("airflow-agent", "--election", "/a", "--member", "eu", "--health-url", "none", "--ttl", "30s")
    refused = coord_in_process("--url", cluster.url, *words, "--min-remaining", "20s")
    assert refused.returncode == Exit.USAGE
    assert "20 seconds is not less than two thirds of --ttl (30 seconds), so LeaderSensors would wait forever" in refused.stderr


def test_agent_without_a_name_is_refused(cluster: Dev) -> None:
    refused = coord_in_process("--url", cluster.url, "airflow-agent", "--election", "/a", "--health-url", "none")
    assert (refused.returncode, "--member" in refused.stderr) == (Exit.USAGE, True)


HEALTHY, UNHEALTHY = (json.dumps({"scheduler": {"status": status}}).encode() for status in ("healthy", "unhealthy"))


class Airflow(HTTPServer):
    """A fake health endpoint.  It responds to each request with the next of `answers`, and repeats the last one."""

    answers: list[tuple[int, bytes]]

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"


@pytest.fixture
def airflow() -> Iterator[Airflow]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            answers = server.answers
            status, body = answers.pop(0) if len(answers) > 1 else answers[0]
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            pass

    with Airflow(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.mark.more
def test_agent_resigns_while_its_scheduler_is_unhealthy(cluster: Dev, client: Client, airflow: Airflow, tmp_path: Path) -> None:
    said = tmp_path / "said"
    hooks = ("--on-elected", f"sh -c 'echo up >> {said}'", "--on-lost", f"sh -c 'echo down >> {said}'")
    airflow.answers = [(200, HEALTHY)]
    with agent(
        cluster, "/a/hangs", "eu", "--health-interval", "50ms", *hooks, env={**os.environ, "AIRFLOW__API__BASE_URL": airflow.url}
    ):
        until(said.exists, what="the first leading")
        with agent(cluster, "/a/hangs", "us") as second:
            until(lambda: client.election("/a/hangs").candidates(), what="the second waiting")
            airflow.answers = [(200, UNHEALTHY)]
            until(lambda: leading(client, "/a/hangs") == "us", what="the second leading")
            assert said.read_text() == "up\ndown\n"
            assert not client.election("/a/hangs").candidates()
            airflow.answers = [(200, HEALTHY)]
            until(lambda: client.election("/a/hangs").candidates(), what="the first waiting")
            second.terminate()
            second.wait(TIMEOUT_S)
        until(lambda: said.read_text() == "up\ndown\nup\n", what="the first leading again")


@pytest.mark.more
def test_agent_of_a_second_scheduler_leads_after_the_first_has_run_its_hook(
    cluster: Dev, client: Client, airflow: Airflow, tmp_path: Path
) -> None:
    """The first agent stays in the group, and waits for the name when its scheduler has recovered."""
    said, name = tmp_path / "said", client.lock("/a/two/eu")
    airflow.answers = [(200, b"")]
    health = ("--health-url", airflow.url, "--health-interval", "50ms")
    with agent(cluster, "/a/two", "eu", *health, "--on-lost", f"sh -c 'echo down >> {said}'") as first:
        until(lambda: leading_pid(client, "/a/two") == first.pid, what="the first leading")
        with agent(cluster, "/a/two", "eu", "--on-elected", f"sh -c 'echo up >> {said}'") as second:
            until(name.waiters, what="the second waiting")
            airflow.answers = [(503, b"")]
            until(lambda: said.exists() and said.read_text() == "down\nup\n", what="both hooks")
            assert leading_pid(client, "/a/two") == second.pid
            assert len(client.group("/a/two/up").members()) == 2
            airflow.answers = [(200, b"")]
            until(name.waiters, what="the first waiting")
            assert not client.election("/a/two").candidates()
            first.terminate()
            assert first.wait(TIMEOUT_S) == Exit.OK
            assert leading_pid(client, "/a/two") == second.pid


@pytest.mark.parametrize(
    "variables",
    [
        {},
        {"AIRFLOW__API__BASE_URL": ""},
        {"AIRFLOW__API__BASE_URL": "/airflow"},
        {"AIRFLOW__API__BASE_URL": "http://user:secret@127.0.0.1:1"},
        {"AIRFLOW__CORE__EXECUTION_API_SERVER_URL": "127.0.0.1:1/execution/"},
    ],
    ids=["not set", "empty", "only a path", "password", "no scheme"],
)
def test_agent_without_a_health_url_is_refused(cluster: Dev, variables: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {name: value for name, value in os.environ.items() if "AIRFLOW" not in name} | variables)
    monkeypatch.setattr("coord_core.cli.commands.airflow_agent._run_agent", lambda *_: pytest.fail("the agent has started"))
    refused = coord_in_process("--url", cluster.url, "airflow-agent", "--election", "/a", "--member", "eu")
    assert refused.returncode == Exit.USAGE
    assert "--health-url none" in refused.stderr
    assert "secret" not in refused.stderr


@pytest.mark.more
def test_agent_leads_only_after_its_health_url_has_answered(cluster: Dev, client: Client, airflow: Airflow) -> None:
    """It takes all its settings from Airflow's variables.  Even with --quiet, it logs the error."""
    airflow.answers = [(403, b"")]
    settings = {"COORD__ELECTION": "/a/dead", "COORD__DEPLOYMENT": "eu", "API__BASE_URL": airflow.url}
    environment = os.environ | {f"AIRFLOW__{name}": value for name, value in settings.items()}
    group = client.group("/airflow/deployments")
    with running(cluster, "--quiet", "airflow-agent", "--health-interval", "50ms", env=environment) as process:
        [member] = until(lambda: [each for each in group.members() if each.metadata != b"eu"], what="the reason in the group")
        fault = f"{airflow.url}/api/v2/monitor/health has never answered with the scheduler's health (HTTP Error 403: Forbidden)"
        assert member.metadata.decode() == f"eu is no candidate in /a/dead: {fault}"
        assert process.stderr.readline().startswith(f"coord: error: {fault}")
        assert leading(client, "/a/dead") is None
        airflow.answers = [(200, HEALTHY)]
        until(lambda: leading(client, "/a/dead") == "eu", what="the agent leading")
        assert [each.metadata for each in group.members()] == [b"eu"]


def test_empty_health_url_is_refused(cluster: Dev) -> None:
    """A shell variable that is not set must not turn the check off."""
    refused = coord_in_process("--url", cluster.url, "airflow-agent", "--election", "/a", "--member", "eu", "--health-url", "")
    assert refused.returncode == Exit.USAGE
    assert "--health-url" in refused.stderr


@pytest.mark.parametrize("bad", [(200, UNHEALTHY), (503, b""), (200, b"<html>"), (200, b"[]"), (200, b"{}")])
async def test_scheduler_is_unhealthy_only_after_consecutive_failed_checks(airflow: Airflow, bad: tuple[int, bytes]) -> None:
    airflow.answers = [bad, bad, (200, b""), bad, bad, bad, (404, b""), (200, HEALTHY)]
    health = SchedulerHealth(airflow.url, 0)
    assert airflow.url in await health.wait_unhealthy()
    assert len(airflow.answers) == 2


async def test_error_is_logged_each_minute_until_the_url_has_answered(
    airflow: Airflow, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """An unhealthy scheduler is an answer: the URL is right."""
    faults: list[str] = []
    airflow.answers = [*[(200, b"<html>")] * 13, (200, UNHEALTHY), *[(502, b"")] * 7, (200, HEALTHY)]
    monkeypatch.setattr(airflow_health, "monotonic", lambda: -10 * len(airflow.answers))

    async def report(fault: str) -> None:
        faults.append(fault)

    await SchedulerHealth(airflow.url, 0).wait_healthy(report)
    assert [record.levelname for record in caplog.records if "has never answered" in record.message] == ["ERROR"] * 3
    assert [fault.split()[1:3] for fault in faults] == [["has", "never"], ["reports", "that"], ["does", "not"], []]


async def test_health_check_is_cancelled_even_as_its_response_arrives(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the agent would ignore SIGTERM, or stay a candidate after it has lost its name with its session."""

    async def respond(*_: Any) -> bool:
        asyncio.get_running_loop().call_soon(waiting.cancel)
        return False

    monkeypatch.setattr(asyncio, "to_thread", respond)
    waiting = asyncio.create_task(SchedulerHealth("unused", 0).wait_unhealthy())
    with pytest.raises(asyncio.CancelledError):
        await waiting


def test_health_url_follows_the_settings_of_airflow() -> None:
    execution = {"AIRFLOW__CORE__EXECUTION_API_SERVER_URL": "http://127.0.0.1:1/a/execution/"}
    assert url_from({**execution, "AIRFLOW__API__BASE_URL": "/a"}) == "http://127.0.0.1:1/a/api/v2/monitor/health"
    assert url_from({"AIRFLOW__API__BASE_URL": "http://user:secret@127.0.0.1:1"}) is url_from({}) is None


def test_airflow_claims_command_lists_and_frees_claims_of_dag_runs(cluster: Dev, client: Client) -> None:
    client.value("/airflow/claims/nightly/monday").set(b'["eu", "nightly", "run", "failed"]')
    client.value("/airflow/claims/nightly/odd").set(b"\xff")
    words = ("--url", cluster.url, "-o", "json", "airflow-claims")
    monday = {"name": "nightly/monday", "deployment": "eu", "dag_id": "nightly", "run_id": "run", "outcome": "failed"}
    odd = {"name": "nightly/odd", "deployment": "", "dag_id": "", "run_id": "", "outcome": ""}
    assert json.loads(coord_in_process(*words, "ls", "nightly/").stdout)["claims"] == [monday, odd]
    assert json.loads(coord_in_process(*words, "free", "nightly/monday").stdout).items() >= monday.items()
    assert coord_in_process(*words, "free", "nightly/monday").returncode == Exit.NOT_FOUND


@pytest.mark.more
def test_agent_that_leads_first_is_recorded_until_an_operator_names_another(cluster: Dev, client: Client) -> None:
    words = ("--url", cluster.url, "airflow-claims", "first", "/a/first")
    assert coord_in_process(*words).returncode == Exit.NOT_FOUND
    with agent(cluster, "/a/first", "old") as old:
        until(lambda: coord_in_process(*words).stdout, what="the record")
        old.terminate()
        old.wait(TIMEOUT_S)
    with agent(cluster, "/a/first", "new"):
        until(lambda: leading(client, "/a/first") == "new", what="the second leading")
    assert coord_in_process(*words).stdout == "old may run intervals from before the first claim\n"
    client.value("/airflow/claims-start/a/first").set(b'["old", 86400]')
    changed = coord_in_process(*words, "typo")
    assert "no agent named typo takes part" in changed.stderr
    assert changed.stdout == "typo may run intervals from before 1970-01-02 00:00:00 UTC\n"
