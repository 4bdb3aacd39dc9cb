"""Records in the cluster which tasks are revoked, so that no call is given up for one of them, and none runs after a deploy.

Celery keeps the ids in the memory of each worker, and drops a revoked task when its message comes.  That can be hours later.  Until
then the task looks as if it would run.  And if the workers are replaced meanwhile, the new ones do not know the id.

The process that revokes a task writes its id before `revoke` returns.  Workers write it too, because the command may come from
another program.  Both also end the task's pending call (`pending/`).

The ids are spread over `_BUCKETS` values, which keep the last `_IDS_MAX` each.  So a namespace stores at most 230 KB.  The
spread is uneven: an id is forgotten after 25,600 later ones on average, but only the first 10,000 are safe.
"""

import hashlib
import logging
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from celery import Celery
from celery.exceptions import ImproperlyConfigured
from celery.utils.functional import maybe_list

from coord_celery.cluster.cleanup import cleanup
from coord_celery.cluster.paths import OUTBOX_PATH, OWN_TASKS
from coord_core import Client, Versioned, errors
from coord_core.client.pending import PendingCalls

logger = logging.getLogger("coord.celery")

ROOT = "/celery/revoked"
_BUCKETS, _IDS_MAX = 256, 100

#: TTL of the list of revoked tasks after its last change, in seconds.  A worker reads it only when a task is due, so it must
#: outlast long countdowns.
REMEMBERED_S = 35 * 86400.0

#: The byte that follows the digest of a task id in the stored list: the task was revoked, or also terminated.
_REVOKED, _TERMINATED = b"r", b"t"
_DIGEST_BYTES = 8


def is_revoked(client: Client, task_id: str) -> bool:
    """Return whether the task will not start."""
    return bool(_read_revocation_flags(client, task_id))


def is_terminated(client: Client, task_id: str) -> bool:
    """Return whether the task is also stopped if it has started."""
    return _TERMINATED in _read_revocation_flags(client, task_id)


def record(client: Client, task_ids: Iterable[str], *, terminate: bool) -> None:
    """Store that these tasks are revoked.  Writes nothing if that is known."""
    by_path = defaultdict(list)
    for digest in dict.fromkeys(map(_digest, task_ids)):  # an id may be given both as a UUID and as text
        by_path[_bucket_path(digest)].append(digest + (_TERMINATED if terminate else _REVOKED))
    for path, new in by_path.items():
        value = client.value(path)
        while True:
            present = value.get()
            known = [] if present is None else _split_entries(present.value)
            missing = [entry for entry in new[-_IDS_MAX:] if entry not in known]
            content = b"".join([*known, *missing][-_IDS_MAX:])
            if not missing or value.compare_and_set(0 if present is None else present.version, content, ttl=REMEMBERED_S):
                break


def record_path(task_id: str) -> str:
    """Return the path of the value that records whether the task is revoked."""
    return _bucket_path(_digest(task_id))


def will_not_serve(present: Versioned | None, task_id: str, *, has_started: bool) -> bool:
    """Like `is_terminated` for a task that has started, and `is_revoked` for another.  `present`: the value at `record_path`."""
    marks = _revocation_flags_in(present, task_id)
    return _TERMINATED in marks if has_started else bool(marks)


def _read_revocation_flags(client: Client, task_id: str) -> set[bytes]:
    return _revocation_flags_in(client.value(record_path(task_id)).get(), task_id)


def _revocation_flags_in(present: Versioned | None, task_id: str) -> set[bytes]:
    digest = _digest(task_id)
    return (
        set() if present is None else {entry[_DIGEST_BYTES:] for entry in _split_entries(present.value) if entry.startswith(digest)}
    )


def _digest(task_id: str) -> bytes:
    return hashlib.sha256(str(task_id).encode(errors="backslashreplace")).digest()[:_DIGEST_BYTES]


def _bucket_path(digest: bytes) -> str:
    return f"{ROOT}/{digest[0] % _BUCKETS:02x}"


def _split_entries(content: bytes) -> list[bytes]:
    return [content[start : start + _DIGEST_BYTES + 1] for start in range(0, len(content), _DIGEST_BYTES + 1)]


# --- Hooks into Celery's revoke commands ------------------------------------------------------------------------------------------


def record_sent(app: Celery, task_id: Any, *, terminate: bool) -> None:
    """Record the tasks of a command that this process has sent."""
    _record_revoked(app, task_id, terminate=terminate, waits=True)


def record_received(app: Celery, task_id: Any, *, terminate: bool) -> None:
    """Record the tasks of a command that this worker has received, in the background."""
    _record_revoked(app, task_id, terminate=terminate, waits=False)


def has_guarded_tasks(app: Celery) -> bool:
    guarded = (task for name, task in app.tasks.items() if name not in OWN_TASKS and hasattr(task, "coord_options"))
    return not app.conf.task_always_eager and any(guarded)


def _record_revoked(app: Celery, task_id: Any, *, terminate: bool, waits: bool) -> None:
    """Record one task or a list of them, if the app has singleton or limited tasks.  Never raises an error of the cluster."""
    if not has_guarded_tasks(app):
        return
    task_ids = list(maybe_list(task_id) or ())

    def act() -> None:
        client = app.coord_link.client()
        with suppress(errors.UnsupportedVersion):  # such a cluster has no pending calls
            PendingCalls(client, OUTBOX_PATH).revoke([str(task_id) for task_id in task_ids])
        record(client, task_ids, terminate=terminate)  # last, because it fails in a full cluster

    if not waits or app.coord_link.must_not_block:
        cleanup.put(f"the record of {len(task_ids)} revoked tasks", act)
        return
    try:
        act()
    except errors.LimitExceeded as error:
        logger.warning("%d revoked tasks can run after a deploy, because the cluster is full: %s", len(task_ids), error)
    except (errors.CoordError, ImproperlyConfigured) as error:
        logger.warning("coord may learn only from a worker that %d tasks are revoked: %s", len(task_ids), error)
