from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from coord_core.console import actions, answers, clients, logouts, proposals, submissions, visit
from coord_core.console.api import leases, storing
from coord_core.console.app import create_app
from coord_core.console.pages import cluster as first_page
from coord_core.console.pages import events
from tests.console.browser import Browser
from tests.support.servers import TIMEOUT_S, Nodes

#: The timeouts after which the console reports that the cluster does not answer.
_TIMEOUTS = {
    actions: ("ACTION_TIMEOUT_S", "AUDIT_TIMEOUT_S", "CLAIM_TIMEOUT_S"),
    logouts: ("CHECK_TIMEOUT_S", "SHARE_TIMEOUT_S"),
    proposals: ("STATUS_TIMEOUT_S",),
    submissions: ("READ_TIMEOUT_S",),
    answers: ("REFRESH_TIMEOUT_S",),
    clients: ("CHECK_TIMEOUT_S",),
    events: ("STATUS_TIMEOUT_S",),
    first_page: ("REFRESH_TIMEOUT_S",),
    leases: ("REQUEST_TIMEOUT_S", "_GRACE_S"),
    storing: ("REQUEST_TIMEOUT_S",),
    visit: ("STATUS_TIMEOUT_S", "REFRESH_TIMEOUT_S", "FIRST_FETCH_TIMEOUT_S"),
}


@pytest.fixture
def real_timeouts() -> None:
    """Turn `long_timeouts` off, for a test whose cluster stops answering."""


@pytest.fixture(autouse=True)
def long_timeouts(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep consoles in this process from taking a stall of the machine for an outage."""
    if "real_timeouts" in request.fixturenames:
        return
    for module, names in _TIMEOUTS.items():
        for name in names:
            monkeypatch.setattr(module, name, TIMEOUT_S)
    for method in (answers.Answers.get, visit.Visit.ask):
        monkeypatch.setitem(method.__kwdefaults__, "first_s", TIMEOUT_S)


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[Nodes]:
    """Servers in this event loop; all are stopped at the end."""
    found = Nodes(tmp_path)
    yield found
    await found.stop_all()


@pytest.fixture
async def open_console(nodes: Nodes) -> AsyncIterator[Callable[..., Browser]]:
    """Return a function that opens a browser at a new console of the nodes."""
    apps = []

    def start(url: str = "", *, origin: str = "http://localhost:7490", **options: Any) -> Browser:
        apps.append(create_app(url or nodes.url(), **options))
        return Browser(apps[-1], origin)

    yield start
    for app in apps:
        app.state.logouts.close()
        for task in app.state.background_tasks:
            task.cancel()
        await app.state.answers.close()
        await app.state.clients.close()
