"""Finds out whether the cluster has room for new values, such as the reservation of a key.

Nodes report a full disk.  But no query tells how many values still fit, so this writes a value that expires at once.
The console does not use it, because it only reads.
"""

from coord_celery.watching.monitoring.problem import Kind, Problem, sentences
from coord_core import Client, errors

_PROBE_PATH = "/celery/probe"
#: A reservation with the largest options fits into this.
_PROBE_BYTES = 4096
_PROBE_TTL_S = 0.001

_NEEDS_ROLE = "whether the cluster is full, which needs the role `use`"
_EFFECTS = "New workflows fail, calls of singleton tasks fail or are sent without a check, and the beat can stand still"
_ADVICE = "This limit holds for all namespaces together. Delete unused values and other resources, or write values with a TTL"


def check_room(client: Client) -> tuple[list[Problem], str]:
    """Return the problems, and what the client's access token may not check; "" if it may check everything."""
    statuses = client.status().answered
    for status in statuses:
        if status.refuses:
            return [_error("The cluster refuses new commands", f"No singleton or limited task starts: {status.refuses}")], ""
    if any(status.token_role == "read" for status in statuses):  # a refused write would be logged in the audit log
        return [], _NEEDS_ROLE

    try:
        client.value(_PROBE_PATH).set(bytes(_PROBE_BYTES), ttl=_PROBE_TTL_S)
    except errors.LimitExceeded as error:
        limit = f"It has reached its limit of {error.details['limit']:,} for {error.details['what']}"
        return [_error("The cluster is full", sentences(limit, _EFFECTS, _ADVICE))], ""
    except errors.PermissionDenied:
        return [], _NEEDS_ROLE
    except errors.CoordError as error:
        to_do = f"A test write has failed: {errors.failure_reason(error).rstrip('.')}"
        return [Problem("notice", Kind.UNKNOWN, "It is not known whether the cluster is full", to_do, "", about="state")], ""
    return [], ""


def _error(statement: str, to_do: str) -> Problem:
    return Problem("error", Kind.CLUSTER_FULL, statement, to_do.rstrip("."), namespace="", about="state")
