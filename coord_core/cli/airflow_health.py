"""`SchedulerHealth`: checks for `coord airflow-agent` whether its deployment can run DAGs.

Rule: a deployment is healthy only if its URL says so.  An agent cannot tell a wrong URL from a dead Airflow, so it reports a URL
that has never answered as an error.
"""

import asyncio
import json
import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from http.client import HTTPException
from time import monotonic
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import ProxyHandler, build_opener

from coord_core.text import escape_log

logger = logging.getLogger("coord.airflow_agent")
escape_log(logger.name)

#: The deployment is unhealthy after this many failed checks in a row.
FAILURES_MAX = 3
#: Seconds between two errors in the log, while the URL has never answered.
_ERROR_INTERVAL_S = 60.0
_TIMEOUT_S = 10.0
_RESPONSE_BYTES_MAX = 65_536


def url_from(environment: Mapping[str, str]) -> str | None:
    """Return the URL of Airflow's health endpoint if Airflow's settings in the environment name its API server."""
    execution = environment.get("AIRFLOW__CORE__EXECUTION_API_SERVER_URL", "").rstrip("/").removesuffix("/execution")
    bases = (environment.get("AIRFLOW__API__BASE_URL", "").rstrip("/"), execution)
    return next((f"{base}/api/v2/monitor/health" for base in bases if is_http_url(base)), None)


def is_http_url(url: str) -> bool:
    """Return whether the agent can request this URL, and print it: it has no password."""
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0 and "@" not in parts.netloc
    except ValueError:
        return False


class SchedulerHealth:
    """Polls `url` every `interval` seconds while a caller waits.  Without a URL, the scheduler always counts as healthy."""

    def __init__(self, url: str | None, interval: float) -> None:
        self._url = url
        self._interval = interval
        self._has_answered = False
        # When the last error was logged, and when `wait_healthy` last returned, by `monotonic`.
        self._logged_at_s = self._healthy_at_s = -math.inf

    async def wait_healthy(self, report: Callable[[str], Awaitable[None]]) -> None:
        """Wait until the scheduler is healthy.  `report` gets each new reason for waiting, and "" when the last one has ended."""
        reported = ""
        while fault := await self._check_health():
            if not self._has_answered:
                self._log_error(fault)
            if fault != reported:
                await report(fault)
                reported = fault
            await asyncio.sleep(self._interval if self._has_answered else min(self._interval, _ERROR_INTERVAL_S))
        self._healthy_at_s = monotonic()
        if reported:
            await report("")

    async def is_still_healthy(self) -> bool:
        """Return whether the result of `wait_healthy` still holds.  It checks again only if the next check is due."""
        if monotonic() < self._healthy_at_s + self._interval:
            return True
        return not await self._check_health()

    async def wait_unhealthy(self) -> str:
        """Wait until the scheduler is unhealthy, and return the reason."""
        failures, fault = 0, ""
        while failures < FAILURES_MAX:
            await asyncio.sleep(self._interval)
            fault = await self._check_health()
            failures = failures + 1 if fault else 0
        return fault

    def _log_error(self, fault: str) -> None:
        if monotonic() >= self._logged_at_s + _ERROR_INTERVAL_S:
            self._logged_at_s = monotonic()
            advice = "Start Airflow, or pass a --health-url that this machine can reach without a login or a proxy"
            advice += ". The API server's URL ends with /api/v2/monitor/health"
            logger.error("error: %s, so this agent cannot lead. %s", fault, advice)

    async def _check_health(self) -> str:
        """Return why the scheduler does not count as healthy, or "" if it does."""
        if self._url is None:
            return ""
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                is_healthy = await asyncio.to_thread(_is_healthy, self._url)
        except (OSError, HTTPException, ValueError, LookupError, TypeError) as error:
            if isinstance(error, HTTPError):
                error.close()
            what = "does not report" if self._has_answered else "has never answered with"
            return f"{self._url} {what} the scheduler's health ({str(error) or 'timed out'})"
        self._has_answered = True
        return "" if is_healthy else f"{self._url} reports that the scheduler is unhealthy"


def _is_healthy(url: str) -> bool:
    """Ask the API server, which answers with JSON, or the scheduler's own health server, which answers only 200 or 503."""
    with build_opener(ProxyHandler({})).open(url, timeout=_TIMEOUT_S) as answer:
        body = answer.read(_RESPONSE_BYTES_MAX)
    return not body or json.loads(body)["scheduler"]["status"] == "healthy"
