"""`coord bus` against a real cluster: a command that takes messages, and one that sends them."""

import json
import signal
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

import coord_core
from coord_core.cli.exits import Exit
from tests.support.dev_cluster import COORD, TIMEOUT_S, Dev, coord, is_running
from tests.support.waiting import until


def bus(cluster: Dev, *words: str, output: str = "table") -> subprocess.CompletedProcess[str]:
    return coord("--url", cluster.url, "-o", output, "bus", *words)


@pytest.fixture
def served(cluster: Dev) -> Iterator[subprocess.Popen[str]]:
    """Run a `coord bus serve` for the address `upper` on /services."""
    command = [*COORD, "--url", cluster.url, "bus", "serve", "/services", "upper", "--", "sh", "-c", "tr a-z A-Z && test ! -e /no"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        assert "takes messages" in process.stderr.readline()
        yield process
        process.kill()


@pytest.mark.more
def test_bus_serve_answers_messages_with_its_command_until_it_is_terminated(cluster: Dev, served: subprocess.Popen[str]) -> None:
    """Text is passed unchanged, and everything else as JSON."""
    assert bus(cluster, "send", "/services", "upper", "hello").stdout == "HELLO\n"
    assert bus(cluster, "send", "services", "upper", '{"a": [1, null]}', "--json").stdout == '{"A": [1, NULL]}\n'
    (instance,) = json.loads(bus(cluster, "ls", "/services", output="json").stdout)["instances"]
    assert instance["addresses"] == "upper"
    (member,) = json.loads(coord("--url", cluster.url, "-o", "json", "group", "ls", "/services").stdout)["members"]
    # The group member's metadata must not contain the secret that callers need.
    assert member["metadata"] == f"{instance['endpoint']} takes upper"
    served.send_signal(signal.SIGTERM)
    assert served.wait(TIMEOUT_S) == 128 + signal.SIGTERM
    found = bus(cluster, "send", "/services", "upper", "hello")
    assert (found.returncode, found.stdout) == (Exit.UNAVAILABLE, "")
    assert "'upper' on /services has no consumer" in found.stderr


@pytest.mark.more
def test_sender_gets_the_reason_why_a_command_failed(cluster: Dev) -> None:
    command = [*COORD, "--url", cluster.url, "bus", "serve", "/failing", "job", "--", "sh", "-c", "echo no such table >&2; exit 3"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        process.stderr.readline()
        found = bus(cluster, "send", "/failing", "job", "hello")
        process.kill()
    assert found.returncode == Exit.FAILED
    assert "sh ended with 3: no such table" in found.stderr


@pytest.mark.parametrize("message", ["{", "[" * 200_000 + "]" * 200_000], ids=["incomplete", "nested too deeply"])
def test_invalid_json_message_is_a_usage_error(message: str, cluster: Dev) -> None:
    assert bus(cluster, "send", "/services", "upper", message, "--json").returncode == Exit.USAGE


@pytest.mark.more
def test_missing_command_is_reported_before_any_message_arrives(cluster: Dev) -> None:
    found = bus(cluster, "serve", "/nothing", "job", "--", "no-such-command")
    assert (found.returncode, found.stdout) == (Exit.COMMAND_NOT_FOUND, "")
    assert "no-such-command: command not found" in found.stderr


@pytest.mark.more
def test_handler_command_does_not_outlive_bus_serve(cluster: Dev, tmp_path: Path) -> None:
    """This holds even if the server is killed: the message goes to another one, and would be processed twice at a time."""
    running = tmp_path / "pid"
    command = [*COORD, "--url", cluster.url, "bus", "serve", "/slow", "job", "--", "sh", "-c", f"echo $$ > {running}; sleep 600"]
    with subprocess.Popen(command, stderr=subprocess.PIPE) as server:
        try:
            assert server.stderr is not None
            server.stderr.readline()
            sender = subprocess.Popen([*COORD, "--url", cluster.url, "bus", "send", "/slow", "job", "x"], stderr=subprocess.DEVNULL)
            pid = int(until(lambda: running.exists() and running.read_text(), "a command that runs", timeout_s=60))
        finally:
            server.kill()
    until(lambda: not is_running(pid), what="the command's end")
    assert sender.wait(60) == Exit.FAILED, "nobody can know whether it was done"


def test_bytes_and_times_in_a_reply_are_printed_as_text(cluster: Dev) -> None:
    reply = {"bytes": b"a\xff", "time": datetime(2030, 1, 2, tzinfo=UTC)}
    with coord_core.connect(cluster.url) as client, client.bus("/typed").consumer("ask", lambda _: reply):
        found = bus(cluster, "send", "/typed", "ask", "hello")
    assert json.loads(found.stdout) == {"bytes": r"a\xff", "time": "2030-01-02 00:00:00+00:00"}
