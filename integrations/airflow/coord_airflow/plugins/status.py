"""Adds the page Browse > Locks and elections to Airflow's web interface.  The page itself is `coord_airflow.plugins.page`.

Rule: Airflow loads plugins into each of its processes.  So the page's module is imported only with the first request for it.
"""

from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from airflow.sdk.plugins_manager import AirflowPlugin

_Message = MutableMapping[str, Any]
_Receive = Callable[[], Awaitable[_Message]]
_Send = Callable[[_Message], Awaitable[None]]


async def _serve_page(scope: _Message, receive: _Receive, send: _Send) -> None:
    from coord_airflow.plugins.page import app

    await app(scope, receive, send)


class StatusPlugin(AirflowPlugin):
    name = "coord_status"
    fastapi_apps = [{"name": "coord", "app": _serve_page, "url_prefix": "/coord"}]  # noqa: RUF012 -- Airflow reads these
    # The link is relative, because Airflow's base URL may have a path prefix.
    external_views = [  # noqa: RUF012
        {"name": "Locks and elections", "href": "coord/", "url_route": "coord", "destination": "nav", "category": "browse"}
    ]
