"""The audit log as a topic (`audit_topic`)."""

import asyncio
import json
import logging
import os
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

import coord_core
from coord_core.cli import audit_topic
from coord_core.cli.audit_topic import AuditTopic
from coord_core.errors import AuthenticationFailed, NotFound, Unavailable
from coord_core.server.auth.audit import AuditRecord
from coord_core.server.ports import reserve
from coord_core.server.server import Server
from tests.support.dev_cluster import COORD, TIMEOUT_S
from tests.support.servers import Nodes, RawClient, hello
from tests.support.waiting import until


async def published(server: Server, count: int) -> list[dict[str, Any]]:
    """Wait for `count` records in the topic, and return all of them."""
    async with coord_core.AsyncClient(f"coord://s3cret@{server.client_address}") as client, asyncio.timeout(60):
        while True:
            try:
                messages = await client.topic("/audit").read()
            except NotFound:
                messages = []
            if len(messages) >= count:
                return [json.loads(message.payload) for message in messages]
            await asyncio.sleep(0.02)


async def test_audit_topic_has_the_same_records_as_the_log(nodes: Nodes, caplog: pytest.LogCaptureFixture) -> None:
    """Publishing the records causes no further ones."""
    caplog.set_level(logging.INFO, "coord.audit")
    (node,) = await nodes.cluster("n1", token="s3cret", audit_topic="/audit")
    topic = AuditTopic(node)
    topic.start()
    for address, number in (("10.0.0.1:1", 1), ("10.0.0.2:1", 2)):
        node.audit.refuse_connection(address, AuthenticationFailed("the token was refused"))
        await published(node, number)
    client = await RawClient.dial(node.client_address)
    await client.greet(hello(token="another"))
    assert await published(node, 3) == [json.loads(line.getMessage()) for line in caplog.records if line.name == "coord.audit"]
    await asyncio.to_thread(topic.stop)
    # `stop` waits at most one second for the thread, so the thread may still be running.
    await asyncio.to_thread(until, lambda: not topic._thread.is_alive(), what="the end of the thread")


async def test_unresponsive_cluster_does_not_block_audit_logging(
    nodes: Nodes,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Records that do not fit into the queue are only in the log.  The topic gets their number."""
    monkeypatch.setattr(audit_topic, "QUEUED_MAX", 2)
    (node,) = await nodes.cluster("n1", token="s3cret", audit_topic="/audit")
    topic = AuditTopic(node)
    for number in range(5):
        node.audit.write_record(AuditRecord("lock broken", about=f"/{number}"))
    topic.start()
    records = await published(node, 3)
    assert [(each["event"], each["about"], each["count"]) for each in records] == [
        ("lock broken", "/0", 1),
        ("lock broken", "/1", 1),
        ("records lost", "", 3),
    ]
    await asyncio.to_thread(topic.stop)


async def test_audit_topic_works_if_the_access_token_comes_from_a_pipe(nodes: Nodes) -> None:
    """A pipe, such as `--token-file <(pass coord)`, can be read only once."""
    reading, writing = os.pipe()
    os.write(writing, b"s3cret")
    os.close(writing)
    (node,) = await nodes.cluster("n1", token_file=Path(f"/dev/fd/{reading}"), audit_topic="/audit")
    topic = AuditTopic(node)
    topic.start()
    node.audit.write_record(AuditRecord("lock broken"))
    await published(node, 1)
    await asyncio.to_thread(topic.stop)
    os.close(reading)


@pytest.mark.more
def test_coord_server_publishes_its_audit_log(tmp_path: Path) -> None:
    port = reserve("127.0.0.1")
    address = f"127.0.0.1:{port.getsockname()[1]}"
    options = [
        "--name",
        "n1",
        "--data-dir",
        str(tmp_path / "n1"),
        "--listen",
        address,
        "--init",
        "--founders",
        "n1",
        "--audit-topic",
        "/audit",
    ]
    with (tmp_path / "log").open("w") as log:
        node = subprocess.Popen([*COORD, "-q", "server", "--quick-start", *options], stderr=log)
    try:
        with coord_core.connect(f"coord://{address}") as client:
            grant = client.lock("/l").acquire()
            assert grant is not None
            client.lock("/l").break_(grant.token, "it hangs", force=True)
            (message,) = until(lambda: client.topic("/audit").read(), what="a message")
        record = json.loads(message.payload)
        assert (record["event"], record["about"], record["reason"]) == ("lock broken", "'/l'", "it hangs")
        assert message.payload.decode() in (tmp_path / "log").read_text()
    finally:
        port.close()
        node.send_signal(signal.SIGTERM)
        assert node.wait(TIMEOUT_S) == 0


async def test_record_is_published_again_after_a_failure(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Repeated failures cause only one warning."""
    failures, publish_all = [Unavailable("no leader")] * 2, coord_core.DistributedTopic.publish_all

    def fail_at_first(*arguments: Any) -> Any:
        if failures:
            raise failures.pop()
        return publish_all(*arguments)

    monkeypatch.setattr(coord_core.DistributedTopic, "publish_all", fail_at_first)
    monkeypatch.setattr(audit_topic, "RETRY_S", 0)
    (node,) = await nodes.cluster("n1", token="s3cret", audit_topic="/audit")
    topic = AuditTopic(node)
    node.audit.write_record(AuditRecord("lock broken"))
    topic.start()
    assert [each["event"] for each in await published(node, 1)] == ["lock broken"]
    assert caplog.text.count("node n1 cannot publish its audit log to /audit, and tries again: no leader") == 1
    await asyncio.to_thread(topic.stop)
