"""The pools that the plugin knows.  It must know where a pool runs tasks, or it could not stop them, nor notice their death."""

from contextlib import suppress
from enum import Enum, auto
from typing import Any

import billiard
from celery.exceptions import ImproperlyConfigured


class Pool(Enum):
    """Where a worker runs its tasks."""

    #: In pool processes.
    PROCESSES = auto()
    #: In threads of the worker's main process.
    THREADS = auto()
    #: In greenlets of the worker's main process.
    GREENLETS = auto()


#: By the module of Celery's class.  The modules are not imported, because those of gevent and eventlet need these libraries.
_KNOWN = {
    "celery.concurrency.prefork": Pool.PROCESSES,
    "celery.concurrency.solo": Pool.THREADS,
    "celery.concurrency.thread": Pool.THREADS,
    "celery.concurrency.gevent": Pool.GREENLETS,
    "celery.concurrency.eventlet": Pool.GREENLETS,
}


def pool_of(worker: Any) -> Pool:
    """Return the kind of the worker's pool.  Raises `ImproperlyConfigured` if it is none of Celery's, nor a subclass of one."""
    kind = worker.pool_cls
    for each in kind.__mro__:
        if each.__module__ in _KNOWN:
            return _KNOWN[each.__module__]
    raise ImproperlyConfigured(
        f"coord_celery does not know the pool {kind.__module__}:{kind.__name__}, so it cannot protect tasks there; "
        "use --pool prefork, threads, solo, gevent or eventlet"
    )


def is_solo(worker: Any) -> bool:
    """Return whether the worker's pool is `solo`, or a subclass of it."""
    return any(each.__module__ == "celery.concurrency.solo" for each in worker.pool_cls.__mro__)


def is_forked(worker: Any) -> bool:
    """Return whether the processes of a prefork pool will be forks of the main process."""
    if worker.pool_start_method != "fork":
        return False
    return billiard.get_start_method(allow_none=True) in (None, "fork")


def slots_of(worker: Any) -> int:
    """Return how many tasks the worker can run at a time now.  Any thread may call it."""
    if autoscaler := getattr(worker, "autoscaler", None):
        return int(autoscaler.max_concurrency)
    with suppress(AttributeError):  # the pool has not started, or has ended
        if pool_of(worker) is Pool.PROCESSES:
            return int(worker.pool.num_processes)
        if pool_of(worker) is Pool.GREENLETS:
            return int(worker.pool.limit)
    return 1 if is_solo(worker) else int(worker.concurrency or 0)
