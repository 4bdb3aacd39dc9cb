"""Finds out whether the cluster has room for new values, such as the reservation of a key.

Nodes report a full disk.  But no query tells how many values still fit, so this writes a value that expires at once.
The console does not use it, because it only reads.
"""

from coord_celery.monitoring.problem import Kind, Problem
from coord_core import Client, errors

#: What `why` lists as not checked if the access token may not write.
UNCHECKED = "whether the cluster is full, which needs the role `use`"

_PROBE_PATH = "/celery/probe"
#: A reservation with the largest options fits into this.
_PROBE_BYTES = 4096
_PROBE_TTL_S = 0.001

_EFFECTS = "New calls of singleton tasks and workflows fail, and the beat can stand still"
_ADVICE = "These limits hold for all namespaces together. Delete unused values, or write them with a TTL"


def check_room(client: Client) -> list[Problem] | None:
    """Report an error if the cluster refuses new values.  Return None if the client may not write.  Raises its other errors."""
    statuses = client.status().answered
    for status in statuses:
        if status.refuses:
            return [_full(f"It refuses new commands, so no singleton or limited task starts: {status.refuses.rstrip('.')}")]
    if any(status.token_role == "read" for status in statuses):
        return None  # a refused write would be logged in the audit log
    try:
        client.value(_PROBE_PATH).set(bytes(_PROBE_BYTES), ttl=_PROBE_TTL_S)
    except errors.PermissionDenied:
        return None
    except errors.LimitExceeded as error:
        limit = f"It has reached its limit of {error.details['limit']:,} for {error.details['what']}"
        return [_full(f"{limit}. {_EFFECTS}. {_ADVICE}")]
    return []


def _full(to_do: str) -> Problem:
    return Problem("error", Kind.CLUSTER_FULL, "The cluster is full", to_do, namespace="", about="state")
