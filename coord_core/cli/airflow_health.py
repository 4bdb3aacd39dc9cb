"""`SchedulerHealth`: checks for `coord airflow-agent` whether its deployment can run DAGs.

Rule: a URL that the user has not given counts only once it has responded as Airflow does.  The agent may be unable to reach it, and
must then work as it does without one.
"""

import asyncio
import json
import math
import time
from collections.abc import Callable, Mapping
from http.client import HTTPException
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import ProxyHandler, build_opener

#: The deployment is unhealthy after this many failed checks in a row.
FAILURES_MAX = 3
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

    def __init__(self, url: str | None, interval: float, *, is_given: bool) -> None:
        self._url = url
        self._interval = interval
        self._is_url_confirmed = is_given
        self._has_warned = False
        # When `wait_healthy` last returned, by `time.monotonic`.
        self._healthy_at_s = -math.inf

    async def wait_healthy(self, report: Callable[[str], None]) -> None:
        reported = ""
        while fault := await self._check_health(report):
            if fault != reported:
                report(f"{fault}; this agent is no candidate until its scheduler is healthy")
                reported = fault
            await asyncio.sleep(self._interval)
        self._healthy_at_s = time.monotonic()

    async def is_still_healthy(self, report: Callable[[str], None]) -> bool:
        """Return whether the result of `wait_healthy` still holds.  It checks again only if the next check is due."""
        if time.monotonic() < self._healthy_at_s + self._interval:
            return True
        return not await self._check_health(report)

    async def wait_unhealthy(self, report: Callable[[str], None]) -> str:
        """Wait until the scheduler is unhealthy, and return the reason."""
        failures, fault = 0, ""
        while failures < FAILURES_MAX:
            await asyncio.sleep(self._interval)
            fault = await self._check_health(report)
            failures = failures + 1 if fault else 0
        return fault

    async def _check_health(self, report: Callable[[str], None]) -> str:
        if self._url is None:
            return ""
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                is_healthy = await asyncio.to_thread(_is_healthy, self._url)
        except (OSError, HTTPException, ValueError, LookupError, TypeError) as error:
            if isinstance(error, HTTPError):
                error.close()
            fault = f"{self._url} does not report the scheduler's health ({str(error) or 'timed out'})"
            if not (self._is_url_confirmed or self._has_warned):
                self._has_warned = True
                report(f"{fault}; until it does, the agent cannot notice a scheduler that hangs: see --health-url")
            return fault if self._is_url_confirmed else ""
        self._is_url_confirmed = True
        return "" if is_healthy else f"{self._url} reports that the scheduler is unhealthy"


def _is_healthy(url: str) -> bool:
    """Ask the API server, which answers with JSON, or the scheduler's own health server, which answers only 200 or 503."""
    with build_opener(ProxyHandler({})).open(url, timeout=_TIMEOUT_S) as answer:
        body = answer.read(_RESPONSE_BYTES_MAX)
    return not body or json.loads(body)["scheduler"]["status"] == "healthy"
