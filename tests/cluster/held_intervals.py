"""The intervals in which clients considered themselves holders (*beliefs*), and programs that hold resources over HTTP.

All times are of `time.monotonic`, which the processes of one machine share.
"""

import http.client
import itertools
import json
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from tests.support.dev_cluster import TIMEOUT_S, read_json_lines

_RENEW_INTERVAL_S = 0.3


@dataclass(slots=True)
class Belief:
    who: str
    path: str
    token: int
    start: float
    #: Infinite while the client still holds the resource.
    end: float = math.inf
    #: When an operator first tried to revoke the resource.
    disturbed: float = math.inf


def read_beliefs(log: Path) -> list[Belief]:
    """Return the beliefs in order of their start.  An event is a "start", an "end" or a "disturb", with who, path, token and at."""
    events = sorted(read_json_lines(log), key=lambda event: event["at"])
    found = {
        (each["who"], each["path"], each["token"]): Belief(each["who"], each["path"], each["token"], each["at"])
        for each in events
        if each["event"] == "start"
    }
    disturbed = {(each["path"], each["token"]): each["at"] for each in reversed(events) if each["event"] == "disturb"}
    for each in events:
        if each["event"] == "end":
            found[each["who"], each["path"], each["token"]].end = each["at"]
    for belief in found.values():
        belief.disturbed = disturbed.get((belief.path, belief.token), math.inf)
    return list(found.values())


def conflicts(beliefs: Iterable[Belief], *, broken: str) -> Iterator[tuple[Belief, Belief]]:
    """Yield each pair in which the belief with the higher fencing token starts before the other ends, or is broken at `broken`."""
    for earlier, later in itertools.combinations(sorted(beliefs, key=lambda belief: belief.token), 2):
        if earlier.path == later.path:
            end = min(earlier.end, earlier.disturbed) if earlier.path == broken else earlier.end
            if later.start < end:
                yield earlier, later


class HttpHolder:
    """A program that repeatedly acquires one resource over HTTP, and renews its lease.

    It counts as the holder for as long as the last grant allows, even after a refusal, because that refusal could have been lost.
    """

    def __init__(self, who: str, kind: str, path: str, ttl_s: int, console: Callable[[], str], log: Path) -> None:
        """`kind`: "locks" or "elections".  `console`: returns the address for the next request."""
        self._who, self._kind, self._path, self._ttl_s, self._console, self._log = who, kind, path, ttl_s, console, log
        #: The consoles that have renewed a lease.
        self.renewed_at: set[str] = set()
        #: Unexpected responses, which no program should get.
        self.unexpected_responses: list[tuple] = []
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._acquire_loop, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopping.set()
        self._thread.join(TIMEOUT_S)

    def _acquire_loop(self) -> None:
        while not self._stopping.is_set():
            began = time.monotonic()
            status, held = self._request("POST", self._console(), ttl=self._ttl_s, wait=10, label=self._who)
            if status != 200:
                self._stopping.wait(_RENEW_INTERVAL_S)
            elif (now := time.monotonic()) < began + held["valid_for"]:
                self._log_event("start", held["token"], now)
                self._keep_renewing(held, began + held["valid_for"])

    def _keep_renewing(self, held: dict[str, Any], end: float) -> None:
        while time.monotonic() < end:
            if self._stopping.wait(_RENEW_INTERVAL_S):
                break
            began, console = time.monotonic(), self._console()
            status, renewed = self._request("PUT", console, lease=held["lease"])
            if status == 410:
                break
            if status == 200 and time.monotonic() < end:
                end = max(end, began + renewed["valid_for"])
                self.renewed_at.add(console)
        self._log_event("end", held["token"], end)

    def _request(self, method: str, console: str, **options: object) -> tuple[int, Any]:
        """Send a request.  The status 0 means that the console did not respond."""
        connection = http.client.HTTPConnection(console, timeout=TIMEOUT_S)
        try:
            connection.request(method, f"/api/v1/{self._kind}{self._path}?{urlencode(options)}")
            response = connection.getresponse()
            status, body = response.status, response.read()
        except OSError, http.client.HTTPException:
            return 0, None
        finally:
            connection.close()
        if status not in (200, 410, 423, 503, 504):
            self.unexpected_responses.append((console, status, method, self._path, body))
        return status, json.loads(body) if status == 200 else None

    def _log_event(self, event: str, token: int, at: float) -> None:
        with self._log.open("a") as log:
            log.write(json.dumps({"event": event, "who": self._who, "path": self._path, "token": token, "at": at}) + "\n")
