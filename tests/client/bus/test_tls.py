"""The endpoint of a message bus with TLS, before a caller has sent anything."""

import ssl
from pathlib import Path

import pytest

from coord_core.client.bus import endpoint as endpoint_module
from coord_core.client.bus.endpoint import BusEndpoint
from coord_core.client.bus.listen_address import ListenAddress
from coord_core.client.runtime.work import RunningWork
from tests.client.bus.raw_caller import Caller
from tests.support.authority import Authority


async def test_idle_tls_connections_count_against_the_limit_of_unauthenticated_callers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise they could use up the open files of the process."""
    monkeypatch.setattr(endpoint_module, "UNAUTHENTICATED_MAX", 2)
    monkeypatch.setattr("coord_core.wire.connection_limiter.PROTECTED_S", 3600)
    own = Authority(tmp_path / "ours").issue("worker")
    assert own.cert is not None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(own.cert, own.key)
    endpoint = BusEndpoint(ListenAddress("127.0.0.1", 0, tls=context), RunningWork(), "/bus")
    await endpoint.listen()
    callers = [await Caller.dial(endpoint.station()) for _ in range(5)]
    for caller in callers[2:]:
        assert await caller.receive() is None
    assert len(endpoint.unauthenticated) == 2
    endpoint.close_now()
    for caller in callers[:2]:
        assert await caller.receive() is None
