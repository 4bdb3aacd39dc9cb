"""Adds the page Browse > Locks and elections to Airflow's web interface.  The page itself is `coord_airflow.plugins.page`.

In the scheduler, it starts the check for DAGs that are paused only in this deployment (`coord_airflow.plugins.pauses`).

Rule: Airflow loads plugins into each of its processes.  So the page's module is imported only with the first request for it.
"""

import sys
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from airflow.listeners import hookimpl
from airflow.sdk import conf
from airflow.sdk.plugins_manager import AirflowPlugin

from coord_airflow import internals

_Message = MutableMapping[str, Any]
_Receive = Callable[[], Awaitable[_Message]]
_Send = Callable[[_Message], Awaitable[None]]


async def _serve_page(scope: _Message, receive: _Receive, send: _Send) -> None:
    from coord_airflow.plugins.page import app

    await app(scope, receive, send)


class _SchedulerListener:
    @hookimpl
    def on_starting(self, component: Any) -> None:
        """Also called in the processes of the LocalExecutor's tasks, which must have no registered listener."""
        internals.stop_listening(self)
        deployment = conf.get("coord", "deployment", fallback="")
        if deployment and not internals.is_a(type(component), "TaskRunnerMarker"):
            from coord_airflow.plugins.pauses import PauseCheck

            PauseCheck(deployment).start()


class StatusPlugin(AirflowPlugin):
    name = "coord_status"
    listeners = [_SchedulerListener()] if sys.argv[1:2] == ["scheduler"] else []
    fastapi_apps = [{"name": "coord", "app": _serve_page, "url_prefix": "/coord"}]  # noqa: RUF012 -- Airflow reads these
    # The link is relative, because Airflow's base URL may have a path prefix.
    external_views = [  # noqa: RUF012
        {"name": "Locks and elections", "href": "coord/", "url_route": "coord", "destination": "nav", "category": "browse"}
    ]
