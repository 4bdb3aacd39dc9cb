"""A web application for `gunicorn -k gevent`: each request takes the same lock, and answers with its fencing token."""

import functools
import os
import time
from collections.abc import Callable, Iterable
from typing import Any

import coord_core

inside = 0


@functools.cache
def client() -> coord_core.Client:
    """Connect with the first request, because gunicorn forks its workers."""
    from coord_core.client.blocking import bridge  # not at the top: --preload would load it before gevent has patched anything

    bridge._EXIT_TIMEOUT_S = 60  # a busy machine may need longer than a second to close the session
    return coord_core.connect(os.environ["COORD_URL"])


def app(_: dict[str, Any], start_response: Callable[..., object]) -> Iterable[bytes]:
    global inside
    with client().lock("/request") as grant:
        inside += 1
        time.sleep(0.01)
        alone, inside = inside == 1, inside - 1
    start_response("200 OK" if alone else "500 Not Alone", [("Content-Type", "text/plain")])
    return [str(grant.token).encode()]
