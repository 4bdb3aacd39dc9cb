"""Names sessions that outlive their process: `Detached`.

A detached session is named after the work, not after the process. For example, a worker opens it, takes a lock, hands the
session off and ends; a trigger uses the session and keeps the lock; another worker finishes. If there are two attempts at the
same work, the later one takes over.
"""

import os
from dataclasses import dataclass

from coord_core.client import arguments
from coord_core.client.arguments import check_int, text
from coord_core.client.session.settings import DetachedConfig
from coord_core.errors import InvalidRequest
from coord_core.protocol.commands import ACTOR_BYTES_MAX, INSTANCE_BYTES_MAX, Attempt


@dataclass(frozen=True, slots=True)
class Detached:
    """Names a session that outlives its process, for work that another process continues.

        detached = coord_core.Detached("/etl/2026-11-25/load", attempt=1)
        url = "coord://h1,h2,h3/app"
        worker = coord_core.Client(url, detached=detached)
        worker.lock("/warehouse").acquire()
        worker.hand_off(hold=600)  # another process has 10 minutes to continue
        successor = coord_core.Client(url, detached=detached)
        print(successor.lock("/warehouse").acquire() is not None)  # still held: no wait
        successor.close()

    If two attempts use the session at a time, the later attempt gets it, and the client of
    the earlier one raises `Superseded`. A client whose detached session is lost does not
    open another one.

    Attributes:
        name: Names the work, such as deployment, DAG, run and task. A path in the client's
            namespace; it does not collide with resources.
        attempt: Number of the attempt, from 0; raise it with every new try.
        instance: Tells attempts with the same number apart: the greater text is the later
            attempt. A UUIDv7 works.
    """

    name: str
    attempt: int = 1
    instance: str = ""

    def _config(self, namespace: str) -> DetachedConfig:
        """Return the configuration for one client, with a new random id for that client.  Raises `InvalidRequest`."""
        attempt = Attempt(check_int("attempt", self.attempt), text("instance", self.instance))
        if not arguments.is_text(attempt.instance, INSTANCE_BYTES_MAX):
            raise InvalidRequest(f"instance must be UTF-8 text of at most {INSTANCE_BYTES_MAX} bytes", field="instance")
        return DetachedConfig(arguments.full_path(namespace, self.name, "name"), attempt, os.urandom(ACTOR_BYTES_MAX))


def fences(takeover: str) -> bool:
    """Return whether `takeover` is "fence". Raises `InvalidRequest`."""
    if takeover not in ("wait", "fence"):
        raise InvalidRequest(f'takeover must be "wait" or "fence", not {takeover!r}', field="takeover")
    return takeover == "fence"
