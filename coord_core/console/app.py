"""`create_app`: the web application of the console."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Mount, Route

from coord_core.client.arguments import full_path
from coord_core.client.url import ClientUrl
from coord_core.console import api, login, metrics, pages, proposals
from coord_core.console.airflow import Airflow
from coord_core.console.aliases import Aliases
from coord_core.console.answers import Answers
from coord_core.console.clients import Clients
from coord_core.console.login import CookieCipher
from coord_core.console.logouts import Logouts
from coord_core.console.plugins import Plugins
from coord_core.console.protection import Protection
from coord_core.console.rendering import ASSETS, ASSETS_VERSION, add_templates
from coord_core.console.root_path import RootPath, normalize_root_path
from coord_core.console.search import Searches
from coord_core.console.submissions import Submissions
from coord_core.console.visit import RecentPages
from coord_core.errors import InvalidConfig, InvalidRequest

#: Cache-Control for files whose URL changes with their content.
_CACHE_FOREVER = "public, max-age=31536000, immutable"


def create_app(
    url: str | ClientUrl,
    *,
    needs_token: bool = False,
    needs_own_host: bool = True,
    root_path: str = "",
    secret_file: Path | None = None,
    audit_topic: str = "/audit",
) -> Starlette:
    """Return the application for the cluster at `url`.

    `app.state.clients` has the clients of the cluster.  `app.state.stopping` is an `asyncio.Event`, which is set when the process
    stops: a request that waits for long must end then.

    `needs_token`: refuse visitors without a token, and clusters that need none.
    `needs_own_host`: show a cluster that needs no token only under names of this machine.
    `root_path`: the path at which a proxy shows the console, such as "/coord".
    `secret_file`: shared by consoles that accept each other's logins.
    `audit_topic`: as in the settings of the nodes, so the namespace of `url` does not apply.
    """

    @asynccontextmanager
    async def lifespan(_app: Starlette) -> AsyncIterator[None]:
        yield
        for task in app.state.background_tasks:
            task.cancel()
        app.state.logouts.close()
        await answers.close()
        await clients.close()

    clients, answers = Clients(url, needs_token=needs_token), Answers()
    plugins = Plugins(Airflow())
    add_templates(plugin.templates for plugin in plugins.all if plugin.templates is not None)
    routes: list[Route | Mount] = [
        Route("/livez", _livez),
        Route("/static/{name}", _serve_static_file),
        api.Api("/api/v1"),
        *login.routes,
        *metrics.routes,
        *pages.routes,
        *(route for plugin in plugins.all for route in plugin.routes),
        *proposals.routes,
    ]
    _check_audit_topic(audit_topic)
    root_path = normalize_root_path(root_path, routes)
    app = Starlette(
        routes=routes,
        middleware=[
            Middleware(Protection, is_open=clients.is_open if needs_own_host else None),
            Middleware(RootPath, root_path=root_path, routes=routes),
        ],
        lifespan=lifespan,
    )
    app.state.root_path = root_path
    app.state.clients = clients
    app.state.answers = answers
    app.state.recent = RecentPages()
    app.state.aliases = Aliases()
    app.state.searches = Searches(plugins)
    app.state.submissions = Submissions()
    app.state.cipher = CookieCipher.read(secret_file)
    app.state.logouts = Logouts(clients, is_shared=secret_file is not None)
    app.state.audit_topic = audit_topic
    app.state.plugins = plugins
    # The asyncio tasks of actions that are still running.
    app.state.background_tasks = set()
    app.state.stopping = asyncio.Event()
    return app


def _check_audit_topic(path: str) -> None:
    try:
        if path:
            full_path("", path, "the audit topic")
    except InvalidRequest as error:
        raise InvalidConfig(error.message, faults=[error.message]) from error


async def _livez(_request: Request) -> Response:
    return PlainTextResponse("ok\n")


async def _serve_static_file(request: Request) -> Response:
    found = ASSETS.get(request.path_params["name"])
    if found is None:
        return PlainTextResponse("not found\n", 404)
    content, kind = found
    is_newest = request.query_params.get("v") == ASSETS_VERSION
    return Response(content, media_type=kind, headers={"Cache-Control": _CACHE_FOREVER} if is_newest else {})
