"""A leader that gives new programs no session is a warning, wherever the verdict is shown."""

import contextlib

from coord_core.cli.commands.status import diagnose
from coord_core.cli.exits import Exit
from coord_core.client.operators.status import ask_cluster
from coord_core.config import LimitsConfig
from coord_core.health import verdict
from coord_core.health.document import document
from coord_core.machine.base import sessions
from tests.server.probes import ANYWHERE, get, metrics
from tests.support.servers import RawClient
from tests.support.waiting import until_async


async def check(node, kind):
    """Return the exit code of `coord status --check`, and the levels of this kind of finding in its JSON."""
    report = await ask_cluster([node.client_address], (), None, timeout_s=60.0)
    found = verdict.judge(report)
    code, _ = diagnose(found, check=True)
    return code, [each["level"] for each in document(report, found)["findings"] if each["kind"] == kind]


async def open_session(node, stack):
    client = await RawClient.connect_and_greet(node.client_address)
    stack.push_async_callback(client.close)
    await client.open_session(ttl_ms=600_000)


async def test_check_fails_from_the_client_that_takes_the_last_connection(nodes):
    """The check's own connection does not count.  The node stays ready, so no probe restarts it or waits for it."""
    (node,) = await nodes.cluster("n1", http=ANYWHERE, limits=LimitsConfig(client_connections_max=10))
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(9):
            await open_session(node, stack)
        assert await check(node, "many_connections") == (Exit.OK, ["notice"])
        await until_async(lambda: node.status().connections == 9, "the end of the check's connection")
        assert await metrics(node, kind="many_connections", level="notice", about="n1") == {"coord_findings": 1}

        await open_session(node, stack)
        assert await metrics(node, kind="many_connections", level="warning", about="n1") == {"coord_findings": 1}
        assert "so new programs get no session" in (await get(node, "/"))[1]
        assert await check(node, "many_connections") == (Exit.DEGRADED, ["warning"])
        assert [(await get(node, probe))[0] for probe in ("/livez", "/readyz", "/leader")] == [200, 200, 200]


async def test_check_fails_while_the_cluster_has_its_maximum_of_sessions(nodes, monkeypatch):
    for module in (sessions, verdict):
        monkeypatch.setattr(module, "SESSIONS_MAX", 10)
    (node,) = await nodes.cluster("n1")
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(9):
            await open_session(node, stack)
        assert await check(node, "many_sessions") == (Exit.OK, ["notice"])
        await open_session(node, stack)
        assert await check(node, "many_sessions") == (Exit.DEGRADED, ["warning"])
