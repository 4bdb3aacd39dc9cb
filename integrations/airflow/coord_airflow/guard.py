"""`SectionGuard`: lets a task between a lock and its release work only while its run has the lock.

Airflow can start such a task when its run no longer has the lock.  For example, a user clears only the failed tasks of the run, or
the task is retried after a long time.  Then the task first takes the lock again for the run, and waits if another run has it
(`coord_airflow.run_lock`).  The run keeps the lock for the next tasks, until its release.  If the release has already run, the last
task releases the lock.

While the task works, a thread renews the lock.  So `hold` limits only the time between two tasks.

The same applies to the permits of a semaphore.  `coord_airflow.plugins.sections` creates the guard in the process of each task.  So
the tasks need not know coord.

Rule: if the guard fails, the task fails, too.  So everything that can fail is in `enter`.
"""

import contextlib
import inspect
import logging
import signal
import threading
import time
from collections.abc import Callable, Generator, Iterator
from typing import TYPE_CHECKING, Any, NoReturn

from airflow.sdk import XComArg

from coord_airflow.hold_limit import HoldLimit
from coord_airflow.operators.keeper import KeeperOperator
from coord_airflow.operators.release import ReleaseOperator
from coord_airflow.run_lock import START, Retaking, RunLock, indexes_of
from coord_airflow.section import SectionEnd
from coord_airflow.sensors.holding import HoldingSensor
from coord_core.errors import CoordError, LockLost
from coord_core.text import escape_log

if TYPE_CHECKING:
    from airflow.sdk import Context

_log = logging.getLogger(__name__)
escape_log(__name__)

#: What Airflow calls when a task continues only to fail, because its trigger has failed.
_FAIL = "__fail__"
#: Renewals in the time for which a lock is kept without one, and the least seconds between two of them.
_RENEWALS, _RENEWAL_S_MIN = 3, 1.0
#: Seconds to wait for a renewal that is under way at the end of the task.
_LAST_RENEWAL_S = 5.0


class SectionGuard:
    """Lets Airflow call `enter` before the code of a task instance.  Call `leave` after it."""

    def __init__(self, ti: Any) -> None:
        self._ti = ti
        self._context: Any = None
        #: The locks that the run has, and that the task needs.
        self._locks: list[RunLock] = []
        self._renewing: threading.Thread | None = None
        self._is_over = threading.Event()
        server = ti._ti_context_from_server
        #: Whether the task has waited in the triggerer for a lock.
        self._has_waited = server is not None and server.next_method == START
        if self._has_waited:
            server.next_method = server.next_kwargs = None
        next_method = None if server is None else server.next_method
        #: Whether the task itself was deferred.  Then it cannot be deferred for a lock: Airflow would forget where to continue.
        self._continues = next_method is not None
        if next_method != _FAIL:
            ti.task._pre_execute_hook = _followed_by(self.enter, ti.task._pre_execute_hook)

    def enter(self, context: "Context") -> None:
        """Return when the run has all locks that the task needs."""
        locks, has_retaken = _locks(self._ti), False
        with self._interruptible():
            # Each turn checks all of them, because the run may lose one lock while the task waits for another.
            while missing := [lock for lock in locks if not lock.is_held(context) and lock.is_needed()]:
                # Another run can have this lock, and wait for one that this run has and takes later.
                may_wait = not any(lock.held for lock in locks[locks.index(missing[0]) :])
                how = {"may_wait": may_wait, "may_defer": not self._continues, "has_waited": self._has_waited}
                Retaking(missing[0], context, **how).run()
                has_retaken = True
        self._context, self._locks = context, [lock for lock in locks if lock.held]
        if has_retaken:
            _render_again(self._ti, context)
        self._start_renewing(at_once=has_retaken)

    def leave(self) -> None:
        """Keep or release the locks at the end of the task's process."""
        self._is_over.set()
        if self._renewing is not None:
            self._renewing.join(_LAST_RENEWAL_S)
        for lock in self._locks:
            try:
                if self._ti.state in ("deferred", "up_for_reschedule"):
                    lock.keep(lock.pause_s())
                else:
                    lock.leave(self._context)
            except CoordError as error:  # it is free later
                _log.warning("%s", error)

    def _start_renewing(self, *, at_once: bool) -> None:
        locks = [lock for lock in self._locks if lock.is_retaken or lock.have_ended(_keepers(lock.taker))]
        if not locks:
            return
        pause_s = max(_RENEWAL_S_MIN, min(lock.hold_s() for lock in locks) / _RENEWALS)
        # The run has taken its locks after its start, unless it was cleared.
        run = self._context["dag_run"]
        is_new = run.start_date is not None and not run.clear_number and not any(lock.is_retaken for lock in locks)
        first_s = max(0.0, pause_s - (time.time() - run.start_date.timestamp())) if is_new and not at_once else 0.0
        self._renewing = threading.Thread(target=self._renew, args=(locks, first_s, pause_s), name="coord-lock", daemon=True)
        self._renewing.start()

    def _renew(self, locks: list[RunLock], first_s: float, pause_s: float) -> None:
        wait_s = first_s
        locks = list(locks)
        while locks and not self._is_over.wait(wait_s):
            wait_s = pause_s
            for lock in list(locks):
                try:
                    lock.keep(lock.hold_s())
                except LockLost as error:
                    _log.error("%s works without its lock: %s", self._ti.task_id, error)
                    locks.remove(lock)
                except CoordError as error:
                    _log.warning("could not renew the lock of %s: %s; trying again", self._ti.task_id, error)
                    wait_s = _RENEWAL_S_MIN

    @contextlib.contextmanager
    def _interruptible(self) -> Iterator[None]:
        """Let Airflow interrupt the body of the `with` statement when it kills the task.

        It calls the task's `on_kill`, which does not know that the task has not started yet.
        """
        self._ti.task.on_kill = _interrupt
        try:
            yield
        finally:
            del self._ti.task.on_kill


def _interrupt() -> NoReturn:
    raise SystemExit(128 + signal.SIGTERM)


def _followed_by(first: Callable[[Any], None], hook: Callable[..., Any] | None) -> Callable[[Any], Any]:
    """Return a hook that calls `first` and then the hook of the DAG's author.  Airflow goes through hooks that are generators."""
    if hook is None:
        return first
    if inspect.isgeneratorfunction(hook):

        def yields(context: Any) -> Generator[Any, Any, Any]:
            first(context)
            return (yield from hook(context))

        return yields

    def calls(context: Any) -> Any:
        first(context)
        return hook(context)

    return calls


def _locks(ti: Any) -> list[RunLock]:
    """Return the locks that a task instance needs, in the order in which its run takes them.

    These are all whose taker runs before the task, and whose release runs after it.
    """
    task = ti.task
    if issubclass(task.operator_class, HoldLimit | SectionEnd):
        return []  # It only takes, keeps or releases something itself.
    takers = {
        each.task_id: each for each in task.get_flat_relatives(upstream=True) if issubclass(each.operator_class, HoldingSensor)
    }
    releases: dict[str, list[Any]] = {}
    for release in task.get_flat_relatives():
        if issubclass(release.operator_class, ReleaseOperator):
            named = _named(release)
            for task_id in takers.keys() & named if named else takers:
                releases.setdefault(task_id, []).append(release)
    found = [RunLock(ti, takers[name], releases[name], index) for name in releases for index in indexes_of(takers[name], ti)]
    return sorted(found, key=lambda lock: (len(lock.taker.get_flat_relative_ids(upstream=True)), lock.taker.task_id))


def _keepers(taker: Any) -> set[str]:
    keepers = [each for each in taker.get_flat_relatives() if issubclass(each.operator_class, KeeperOperator)]
    return {keeper.task_id for keeper in keepers if taker.task_id in _named(keeper)}


def _named(task: Any) -> set[str]:
    """Return the tasks whose output is the argument `held` of a task."""
    if task.is_mapped:
        return {source.task_id for source in task.iter_mapped_dependencies()}
    held = getattr(task, "held", None)
    if isinstance(held, str):  # a template, such as "{{ ti.xcom_pull('lock') }}"
        return {name for name in task.get_flat_relative_ids(upstream=True) if f"'{name}'" in held or f'"{name}"' in held}
    return {source.task_id for source, _ in XComArg.iter_xcom_references(held)}


def _render_again(ti: Any, context: Any) -> None:
    """Render the arguments of a task again, because they can contain the lock's former token."""
    task = ti.task
    ti.task = context["task"] = task.dag.get_task(task.task_id).prepare_for_execution()
    ti.render_templates(context, task.dag.get_template_env())
    for field in task.template_fields:
        setattr(task, field, getattr(ti.task, field))
    ti.task = context["task"] = task
