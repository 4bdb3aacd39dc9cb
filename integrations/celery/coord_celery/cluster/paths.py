"""The paths in the cluster under which the plugin stores what belongs to a task or an app.

/celery/singleton/<task>/<key>/lock      DistributedLock, held while the task runs
/celery/singleton/<task>/<key>/queued    DistributedValue, exists from publish until the run starts
/celery/singleton/<task>/<key>/queued@.. the same for a scheduled task, with the minute in which it is due
/celery/singleton/<task>/<key>/queued-.. the same, while a task of another project has the first one
/celery/singleton/<task>/<key>/pending   the pending calls of a debounced or replaceable task (`pending/`)
/celery/singleton/<task>/<key>/windows   DistributedValue, of a debounced task of release 0.9 (`pending/unticketed.py`)
/celery/limited/<task>/<key>/permits     DistributedSemaphore, of a limited task
/celery/limited/<task>/<key>/rate        RateLimiter
/<name>, /<name>/<key>                   DistributedLock or DistributedSemaphore of a `Limit`: other programs use it, too
/celery/shared/<name>/<key>/rate         RateLimiter of a `Limit`
/celery/apps/<app>/waiting               ParkingLot of all tasks that wait for their locks
/celery/apps/<app>/workers               DistributedMembershipGroup of the app's workers (`worker/membership.py`)
/celery/apps/<app>/definitions           DistributedValue, tells the dispatcher of a deploy (`worker/deploys.py`)
/celery/apps/<app>/report                DistributedValue, the lengths of the queues (`watching/reports/queues.py`)
/celery/apps/<app>/porter                DistributedLock of the worker that sends waiting tasks; the others stand by in its queue
/celery/apps/<app>/outbox-<digest>       DistributedLock of the worker that sends the pending calls of a project
/celery/apps/<app>/lost                  the records of the runs that were lost with their worker (`lost/`)
/celery/apps/<app>/lost/<token>/lock     DistributedLock of the worker that announces one of them
/celery/dismissed                        DistributedValue, lost tasks without a record (`watching/monitoring/losses.py`)
/celery/outbox                           the pending calls that dispatchers have to send
/celery/replies/<task id>                DistributedValue, the queues that get a task's result with rpc://
/celery/revoked/<00 to ff>               DistributedValue, revoked tasks (`cluster/revoked.py`)
/celery/runs/<0 to 15>                   DistributedValue, the last outcomes of tasks (`watching/reports/outcomes.py`)
/celery/outage                           never exists: publishers ask for it in an outage (`publishing/outage.py`)
/celery/workflows/<run>/...              what a running workflow has beside its lock (`workflows/pending.py`)
"""

import functools
import hashlib
import re
from collections.abc import Container, Iterator
from typing import NamedTuple
from urllib.parse import unquote

from coord_core import Client
from coord_core.client.arguments import is_text

ROOT = "/celery/singleton"
LIMITED_ROOT = "/celery/limited"
SHARED_ROOT = "/celery/shared"
APPS = "/celery/apps"
OUTAGE_PATH = "/celery/outage"
OUTBOX_PATH = "/celery/outbox"

#: The name of the task that starts workflows.
WORKFLOW_TASK = "coord.workflow"
#: The name of the task that publishes the events of a worker that has shut down.  Celery's lists of tasks hide this prefix.
EVENTS_TASK = "celery.coord_events"
#: Every app with the plugin has these tasks.
OWN_TASKS = (WORKFLOW_TASK, EVENTS_TASK)

#: How the label of a direct call starts.  Other holders have their task id as their label.
DIRECT_PREFIX = "direct-"

#: Longer keys and names are cut, and a digest is appended.  A path can have 512 bytes, and the namespace may take half of them.
KEY_BYTES_MAX = 120
NAME_BYTES_MAX = 80

#: Maximum length of the id under which a waiting task is stored in the cluster.
ID_BYTES_MAX = 200

#: Suffix of the id of a backup call, which runs only if the task that waits before it is revoked or expires (`waiting/parking.py`).
_SPARE_SUFFIX = "~spare"
#: Patterns of the suffixes that `parked_id` adds to a task id: for the message, and for a retry or a replacement.
_MESSAGE_SUFFIX, _ATTEMPT_SUFFIX = re.compile(r"#[0-9a-f]{12}$"), re.compile(r"(\.\d+)?(\+\d+)?$")
_UUID = re.compile(r"[0-9a-f]{8}(?:-?[0-9a-f]{4}){3}-?[0-9a-f]{12}")

#: Placeholder for an empty key or name.
_EMPTY = "*"

_TASK_PATH = re.compile(
    r"(.*)/celery/(?:singleton|limited)/([^/]+)/([^/]+)/(lock|queued|pending|windows|permits|rate)(?:@\d+)?(?:-[0-9a-f]{12})?"
)
_TASK_PREFIX = re.compile(r"/celery/(?:singleton|limited)/[^/]+/")
_SHARED_RATE_PATH = re.compile(r"(.*)/celery/shared/([^/]+)/([^/]+)/rate")
_INTERNAL_PATH = re.compile(
    r".*/celery/(apps/[^/]+/(porter|outbox-[0-9a-f]{12}|(called|lost)/[^/]+/lock|(refused|waiting-[0-9a-f]{12})/lock)|workflows/[^/]+/.+)"
)


def lock_path(task_name: str, key: str) -> str:
    """Return the path of the lock of one key of one task."""
    return singleton_paths(task_name, key)[0]


def singleton_paths(task_name: str, key: str) -> tuple[str, str]:
    """Return the paths of the lock and of the reservation of one key of one task."""
    base = _task_prefix(ROOT, task_name) + _segment(key, KEY_BYTES_MAX)
    return f"{base}/lock", f"{base}/queued"


def permits_path(task_name: str, key: str) -> str:
    """Return the path of the semaphore of one key of a limited task."""
    return f"{_limited_base(task_name, key)}/permits"


def rate_path(task_name: str, key: str) -> str:
    """Return the path of the rate limiter of one key of a limited task."""
    return f"{_limited_base(task_name, key)}/rate"


def shared_path(name: str, key: str | None) -> str:
    """Return the path of the lock or semaphore of a limit with a name.

    The key is appended as it is, with its slashes, because other programs do that.  Only one that cannot be is escaped.
    """
    root = f"/{name.removeprefix('/')}"
    if key is None:
        return root
    return f"{root}/{key if all(key.split('/')) and is_text(key, KEY_BYTES_MAX) else _segment(key, KEY_BYTES_MAX)}"


def shared_rate_path(name: str, key: str | None) -> str:
    """Return the path of the rate limiter of a limit with a name."""
    return f"{_task_prefix(SHARED_ROOT, name.removeprefix('/'))}{_segment(key or '', KEY_BYTES_MAX)}/rate"


def waiting_queue_of(path: str, digest: str = "next") -> str:
    """Return the key of a queue of tasks whose first need is at `path`.  `Park` uses the path itself."""
    return f"{path} {digest}"


def without_key(queue: str) -> str:
    """Return a waiting queue for the log.  It is cut before a task's key, which shows secrets if it is one of release 0.9."""
    found = _TASK_PREFIX.match(queue)
    return queue if found is None else f"{found[0]}..."


def limit_of_rate(path: str) -> str | None:
    """Return the `shared_path` of the limit and key that a rate limiter belongs to, with its namespace; None for another path."""
    found = _SHARED_RATE_PATH.fullmatch(path)
    return None if found is None else found[1] + shared_path(unquote(found[2]), None if found[3] == _EMPTY else unquote(found[3]))


def pending_path(task_name: str, key: str) -> str:
    """Return the path of the pending calls of one key of a debounced or replaceable task."""
    return f"{_task_prefix(ROOT, task_name)}{_segment(key, KEY_BYTES_MAX)}/pending"


def pending_path_beside(path: str) -> str:
    """Return the `pending_path` of the key and the project to which another path belongs."""
    base, _, part = path.rpartition("/")
    _, dash, project = part.partition("-")
    return f"{base}/pending{dash}{project}"


def outbox_lock_path(app_name: str | None, project: str) -> str:
    return project_path(app_path(app_name, "outbox"), project)


def key_segment(key: str) -> str:
    """Return a key as a task's paths have it."""
    return _segment(key, KEY_BYTES_MAX)


def reservation_path(task_name: str, key: str) -> str:
    """Return the path of the reservation of one key of one task."""
    return singleton_paths(task_name, key)[1]


def scheduled_prefix(reservation: str) -> str:
    """Return the start of the paths for the scheduled tasks of the key that has this `reservation_path`."""
    return f"{reservation}@"


def project_path(path: str, project: str) -> str:
    """Return the path of a reservation beside that of another project."""
    return f"{path}-{hashlib.sha256(project.encode()).hexdigest()[:12]}"


def reservations_prefix(task_name: str | None) -> str:
    """Return the path prefix of all reservations, or of those of one task."""
    return f"{ROOT}/" if task_name is None else _task_prefix(ROOT, task_name)


class TaskResource(NamedTuple):
    """The parts of a task's path.  Long names and keys are truncated."""

    #: The prefix before the plugin's part of the path.
    namespace: str
    task: str
    #: The key; "" if all calls of the task share one.
    key: str
    #: The last segment of the path: "lock", "queued", "pending", "windows", "permits" or "rate".
    part: str


def resource_at(path: str) -> TaskResource | None:
    """Return the task and key to which a path belongs; None for another path."""
    found = _TASK_PATH.fullmatch(path)
    if found is None:
        return None
    return TaskResource(found[1], unquote(found[2]), "" if found[3] == _EMPTY else unquote(found[3]), found[4])


def task_prefixes(task_name: str) -> tuple[str, str]:
    """Return the path prefixes of a task's locks and of its permits."""
    return _task_prefix(ROOT, task_name), _task_prefix(LIMITED_ROOT, task_name)


def is_internal(path: str) -> bool:
    """Return whether only the plugin's own processes wait for a lock, and no task."""
    return _INTERNAL_PATH.fullmatch(path) is not None


def app_path(app_name: str | None, leaf: str) -> str:
    """Return a path that belongs to the whole app."""
    return f"{APPS}/{_segment(app_name or '', NAME_BYTES_MAX)}/{leaf}"


def name_of_app(app_name: str | None) -> str:
    """Return an app's name as it is read from its paths."""
    return unquote(_segment(app_name or "", NAME_BYTES_MAX))


@functools.lru_cache(maxsize=1024)
def shown_name(task_name: str) -> str:
    """Return a task's name as it is read from its paths."""
    return unquote(_segment(task_name, NAME_BYTES_MAX))


def lot_path(app_name: str | None) -> str:
    """Return the path of the parking lot for an app's tasks."""
    return app_path(app_name, "waiting")


def lost_path(app_name: str | None) -> str:
    """Return the place of an app's lost runs."""
    return app_path(app_name, "lost")


def replies_path(task_id: str) -> str:
    return f"/celery/replies/{_segment(task_id, ID_BYTES_MAX)}"


def is_lock_of(task_name: str, path: str) -> bool:
    """Return whether a lock or semaphore belongs to a key of this task."""
    return path.startswith(task_prefixes(task_name))


def parked_id(task_id: str, retries: int, replacements: int, message_id: str | None = None) -> str:
    """Return the id under which a task is parked.

    A retry, and a task that has replaced another with the same task id, has its own, because its message is a different one.
    `message_id`: that of the message, if other calls can have the same task id.
    """
    own = f"{_segment(task_id, ID_BYTES_MAX)}.{retries}" if retries else _segment(task_id, ID_BYTES_MAX)
    own = f"{own}+{replacements}" if replacements else own
    return own if message_id is None else f"{own}#{hashlib.sha256(message_id.encode()).hexdigest()[:12]}"


def spare_id(parked_id: str) -> str:
    """Return the id of the spare for a parked task."""
    return parked_id + _SPARE_SUFFIX


def is_spare(parked_id: str) -> bool:
    return parked_id.endswith(_SPARE_SUFFIX)


def is_uuid(text: str) -> bool:
    return _UUID.fullmatch(text) is not None


def task_id_of(parked_id: str, known: Container[str] = ()) -> str:
    """Return the more likely one of `task_ids_of`: "job.2" is a retry of "job" only if that id is known, or is a UUID."""
    candidates = sorted(task_ids_of(parked_id.removesuffix(_SPARE_SUFFIX)), key=len)
    short, long = candidates[0], candidates[-1]
    return short if long not in known and (short in known or is_uuid(short)) else long


def task_ids_of(parked_id: str) -> set[str]:
    """Return the task id of a parked task.  There are two candidates if it ends like the id of a retry."""
    own = _MESSAGE_SUFFIX.sub("", parked_id)
    return {unquote(own), unquote(_ATTEMPT_SUFFIX.sub("", own, count=1))}


def listed_paths(client: Client, namespace: str, prefix: str, kind: str) -> Iterator[str]:
    """Yield the paths of all resources of this kind that start with `prefix`."""
    after, is_first = None, True
    while is_first or after is not None:
        listing = client.list_locks(prefix, after=after, kinds=(kind,))
        yield from (row.path.removeprefix(namespace) for row in listing.rows)
        after, is_first = listing.next, False


def _limited_base(task_name: str, key: str) -> str:
    return _task_prefix(LIMITED_ROOT, task_name) + _segment(key, KEY_BYTES_MAX)


@functools.lru_cache(maxsize=1024)
def _task_prefix(root: str, task_name: str) -> str:
    """Return the prefix of all paths of a task."""
    return f"{root}/{_segment(task_name, NAME_BYTES_MAX)}/"


def _segment(text: str, bytes_max: int) -> str:
    """Return `text` as a path segment: short, not empty and without a slash."""
    escaped = (text or _EMPTY).replace("%", "%25").replace("/", "%2F")
    raw = escaped.encode("utf-8", "backslashreplace")
    if len(raw) <= bytes_max:
        return raw.decode()
    digest = hashlib.sha256(raw).hexdigest()[:40]
    return f"{raw[: bytes_max - 41].decode('utf-8', 'ignore')}~{digest}"


def is_direct_call(label: str) -> bool:
    """Whether a holder with this label gives its result only to its caller.  So it serves no other call."""
    return label.startswith(DIRECT_PREFIX)
