"""/metrics: the problems and the numbers of users' work, for Prometheus.  The nodes serve the metrics of the cluster itself.

A scraper sends an access token with the role `read` as `Authorization: Bearer TOKEN`, and gets what that token may see.  If the
cluster does not answer, the scrape fails: old numbers would hide an incident.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from http import HTTPStatus

from prometheus_client import generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from coord_core.access import Role
from coord_core.console.api.endpoints import bearer_token
from coord_core.console.visit import Visit
from coord_core.errors import AuthenticationFailed, CoordError, PermissionDenied, Unavailable

_CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
#: Prometheus gives up after 10 s by default.
SCRAPE_TIMEOUT_S = 8.0


@dataclass(frozen=True, slots=True)
class _Collector:
    metrics: Sequence[Metric]

    def collect(self) -> Sequence[Metric]:
        return self.metrics


async def _serve_metrics(request: Request) -> Response:
    try:
        token = bearer_token(request.headers)
        async with asyncio.timeout(SCRAPE_TIMEOUT_S):
            metrics = await _read_metrics(Visit(request, await request.app.state.clients.of(token), token, wait_s=SCRAPE_TIMEOUT_S))
    except AuthenticationFailed as error:
        return PlainTextResponse(f"{error}\n", HTTPStatus.UNAUTHORIZED, {"WWW-Authenticate": "Bearer"})
    except CoordError as error:
        status = HTTPStatus.FORBIDDEN if isinstance(error, PermissionDenied) else HTTPStatus.SERVICE_UNAVAILABLE
        return PlainTextResponse(f"{error}\n", status)
    except TimeoutError:
        return PlainTextResponse(f"the cluster has not answered within {SCRAPE_TIMEOUT_S:g} s\n", HTTPStatus.SERVICE_UNAVAILABLE)
    return Response(generate_latest(_Collector(metrics)), media_type=_CONTENT_TYPE)


async def _read_metrics(visit: Visit) -> list[Metric]:
    rights = (await visit.health()).rights
    if not (rights.may(Role.READ) and rights.reaches(visit.client.namespace)):
        raise PermissionDenied(f"the token {rights.name} may not read what this console shows: it needs the role read")
    problems, metrics = await visit.plugins.problems(visit), await visit.plugins.metrics(visit)
    if visit.outdated is not None:
        raise Unavailable(visit.outdated.reason)
    counts = GaugeMetricFamily("coord_work_problems", "The problems that the first page shows.", labels=("kind", "level"))
    for labels, number in sorted(Counter((each.kind, each.level) for each in problems).items()):
        counts.add_metric(labels, number)
    return [counts, *metrics]


routes = [Route("/metrics", _serve_metrics)]
