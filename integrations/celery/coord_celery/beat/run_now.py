"""Requests to run an entry now.  Only a beat knows the entry's task and has the broker, so the console cannot publish it itself.

    <schedule>/requests   DistributedValue, JSON: the number of the last request for each entry

The leading beat stores that number in the entry's progress, together with an additional due time.  So a request is published once,
like any due time.  The value expires, so that a beat which starts much later does not run an old request.
"""

import time

import msgspec

from coord_celery.beat.election import changes_path
from coord_core import AsyncClient, Versioned, errors

REQUEST_TTL_S = 60.0
_REQUESTS_MAX = 100


def requests_path(schedule: str) -> str:
    return f"{schedule}/requests"


def requests_in(value: Versioned | None) -> dict[str, int]:
    try:
        return {} if value is None else msgspec.json.decode(value.value, type=dict[str, int])
    except msgspec.MsgspecError, UnicodeError:
        return {}


async def request_run(client: AsyncClient, schedule: str, entry: str, *, known_request: int | None = None) -> int:
    """Ask the leading beat to publish an entry, and return the number of the request.  Raises the errors of the client.

    `known_request`: the last request for the entry that the caller knows.  If there is another one, this raises `Busy`.
    """
    value, number = client.value(requests_path(schedule)), time.time_ns() // 1_000_000
    while True:
        stored = await value.get()
        last_request = requests_in(stored).get(entry, known_request)
        if known_request is not None and last_request != known_request:
            raise errors.Busy(f"A run of {entry} has just been requested, so no other one was started")
        others = list(requests_in(stored).items())[1 - _REQUESTS_MAX :]
        requests = {name: each for name, each in others if each > number - REQUEST_TTL_S * 1000} | {entry: number}
        if await value.compare_and_set(stored.version if stored else 0, msgspec.json.encode(requests), REQUEST_TTL_S):
            await client.value(changes_path(schedule)).set(b"run")
            return number
