"""`coord topic subscribe`: a command's input, when a message is committed, and what happens when the group is lost."""

import json
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

import coord_core
from coord_core.cli.exits import Exit
from tests.support import tiers
from tests.support.dev_cluster import COORD, TIMEOUT_S, Dev, coord, is_running
from tests.support.waiting import until


@pytest.fixture
def client(cluster: Dev) -> Iterator[coord_core.Client]:
    with coord_core.connect(cluster.url) as client:
        yield client


def subscribe(cluster: Dev, *arguments: str) -> subprocess.CompletedProcess[str]:
    return coord("--url", cluster.url, "topic", "subscribe", *arguments)


@contextmanager
def subscribing(url: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """Run `coord topic subscribe` in the background, and kill it at the end."""
    words = [*COORD, "--url", url, "topic", "subscribe", *arguments]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def first_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


@pytest.mark.more
@pytest.mark.parametrize("group", [(), ("--group", "new")])
def test_start_that_names_no_place_is_refused(cluster, client, group):
    path = f"/beyond/{len(group)}"
    client.topic(path).publish(b"")
    for start in ("1800000000", "1800000000.5"):
        found = subscribe(cluster, path, *group, "--from", start, "--", "cat")
        assert found.returncode != 0
        assert "Unix time" in found.stderr


@pytest.mark.slow
def test_subscriber_fails_if_it_has_terminated_background_work(cluster, client):
    client.topic("/background").publish(b"")
    found = subscribe(cluster, "/background", "--from", "earliest", "--limit", "1", "--", "sh", "-c", "sleep 600 &")
    assert found.returncode == 128 + signal.SIGTERM
    assert "terminating sleep" in found.stderr


@pytest.mark.more
def test_command_gets_the_payload_on_stdin_and_the_message_metadata_in_its_environment(
    cluster: Dev, client: coord_core.Client
) -> None:
    """No shell interprets any of it, and values with a zero byte are in base64."""
    topic = client.topic("/told")
    topic.publish(b"one $(id)\n", {"content-type": "text", "by": "a b", "raw": b"\0"}, key="k 1")
    topic.publish(b"two\n")
    show = "import os, sys, json; print(json.dumps([sys.stdin.read(), {k: v for k, v in os.environ.items() if k[:6] == 'COORD_'}]))"
    found = subscribe(cluster, "told", "--from", "earliest", "--limit", "2", "--", "python3", "-c", show)
    assert found.returncode == 0, found.stderr
    first, second = map(json.loads, found.stdout.splitlines())
    always = {"COORD_TOPIC": "/told", **{name: second[1][name] for name in ("COORD_URL", "COORD_GUARD")}}
    headers = {"COORD_HEADER_CONTENT_TYPE": "text", "COORD_HEADER_BY": "a b", "COORD_HEADER_RAW_BASE64": "AA=="}
    assert first == ["one $(id)\n", {**always, "COORD_OFFSET": "0", "COORD_KEY": "k 1", **headers}]
    assert second == ["two\n", {**always, "COORD_OFFSET": "1"}]


@pytest.mark.more
def test_processed_message_is_committed_and_a_failed_one_is_redelivered(cluster: Dev, client: coord_core.Client) -> None:
    """The command's exit code is returned, after the requested number of retries."""
    topic = client.topic("/work")
    for message in (b"good", b"bad", b"late"):
        topic.publish(message)
    options = ("/work", "--group", "g", "--retries", "1", "--backoff", "1ms")
    found = subscribe(cluster, *options, "--", "sh", "-c", "read what; echo $what; [ $what != bad ] || exit 5")
    assert (found.returncode, found.stdout.split()) == (5, ["good", "bad", "bad"])
    assert "offset 1 of /work" in found.stderr
    assert topic.committed("g") == 1
    found = subscribe(cluster, *options, "--on-error", "skip", "--limit", "2", "--", "grep", "late")
    assert (found.returncode, found.stdout.split()) == (0, ["late"])
    assert topic.committed("g") == 3


@pytest.mark.more
def test_command_that_cannot_start_ends_the_subscription_at_once(cluster: Dev, client: coord_core.Client) -> None:
    """A retry would be useless."""
    client.topic("/start").publish(b"x")
    found = subscribe(cluster, "/start", "--from", "0", "--", "no-such-command-here")
    assert found.returncode == Exit.COMMAND_NOT_FOUND
    assert "No shell is used" in found.stderr


@pytest.mark.more
def test_signal_reaches_the_command_and_no_further_command_is_started(cluster: Dev, client: coord_core.Client) -> None:
    """The command may exit cleanly, and its message is then committed."""
    topic = client.topic("/signals")
    topic.publish(b"a")
    topic.publish(b"b")
    graceful = "trap 'echo bye; exit 0' TERM; echo up; while :; do sleep 0.05; done"
    with subscribing(cluster.url, "/signals", "--group", "g", "--", "sh", "-c", graceful) as process:
        assert first_line(process) == "up"
        process.send_signal(signal.SIGTERM)
        assert process.wait(TIMEOUT_S) == 128 + signal.SIGTERM
        assert first_line(process) == "bye"
    assert topic.committed("g") == 1


@pytest.mark.more
def test_signal_ends_the_wait_for_a_message(cluster: Dev, client: coord_core.Client) -> None:
    """The group is free at once."""
    client.topic("/quiet").create()
    with subscribing(cluster.url, "/quiet", "--group", "g", "--", "true") as process:
        until(lambda: client.topic("/quiet").info().groups)  # type: ignore[union-attr]
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT_S) == 128 + signal.SIGINT
    assert client.topic("/quiet").claim("g") is not None


@pytest.mark.parametrize(("end", "ttl"), [tiers.more("killed", "1h"), tiers.slow("cluster gone", "15s")])
def test_subscribers_command_is_killed_before_its_message_can_be_redelivered_to_another_consumer(
    start_dev, end: str, ttl: str
) -> None:
    """This holds if the subscribing process is killed, and if it loses its connection to the cluster."""
    cluster = start_dev("--nodes", "1")
    with coord_core.connect(cluster.url) as client:
        client.topic("/work").publish(b"x")
    stubborn = "trap '' TERM; echo $$; while :; do sleep 0.05; done"
    with subscribing(f"{cluster.url}?ttl={ttl}", "/work", "--group", "g", "--", "sh", "-c", stubborn) as process:
        pid = int(first_line(process))
        if end == "killed":
            process.kill()
        else:
            cluster.signal_nodes(signal.SIGSTOP)
            assert process.wait(TIMEOUT_S) == Exit.LEASE_LOST
        until(lambda: not is_running(pid), what="the command is gone")
