"""The health check of the container image queries the node that runs with the same settings."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from coord_core.config import TlsConfig
from coord_core.config.secret import new_secret
from coord_core.server.ports import reserve
from tests.deploy.charts import ROOT
from tests.support.authority import Authority
from tests.support.servers import Nodes

pytestmark = pytest.mark.more


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[Nodes]:
    found = Nodes(tmp_path)
    yield found
    await found.stop_all()


@pytest.fixture
def port() -> Iterator[int]:
    """A port on which no other process listens, also after the node has stopped."""
    with reserve("127.0.0.1") as kept:
        yield kept.getsockname()[1]


async def check(path: str, **settings: object) -> tuple[int | None, str]:
    """Run the health check, and return its exit code and its output."""
    environment = {**os.environ, **{f"COORD_{name.upper()}": str(value) for name, value in settings.items()}}
    command = [sys.executable, str(ROOT / "deploy" / "healthcheck.py"), path]
    process = await asyncio.create_subprocess_exec(*command, env=environment, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    return process.returncode, output.decode().strip()


@pytest.mark.parametrize("secure", ["no", "files", "secret"])
async def test_node_is_healthy_while_it_waits_for_others(nodes: Nodes, tmp_path: Path, port: int, secure: str) -> None:
    """The node listens on all interfaces, so the check connects on loopback.  The certificate names another address."""
    tls = Authority(tmp_path / "authority").issue("n1", "n1.example.com") if secure == "files" else TlsConfig()
    secret = (new_secret(),) if secure == "secret" else ()
    await nodes.start("n1", init=True, founders=("n1", "n2"), http=f"127.0.0.1:{port}", tls=tls, secret=secret)
    settings = {"http": f":{port}", "secret": "".join(secret)} if secret else {"http": f":{port}"}
    if secure == "files":
        settings |= {"tls__cert": str(tls.cert), "tls__key": str(tls.key)}
    assert await check("/livez", **settings) == (0, "ok")
    assert await check("/readyz", **settings) == (1, "member: forms the cluster, waits for n2")
    await nodes.stop("n1")
    code, output = await check("/livez", **settings)
    assert code == 1
    assert "refused" in output


async def test_health_check_reports_a_missing_address() -> None:
    assert await check("/livez") == (1, "the setting http is empty, so nobody can ask this node for its health")
