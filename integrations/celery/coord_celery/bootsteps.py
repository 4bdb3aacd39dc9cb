"""The bootsteps that start the worker's session before its pool has work, and end it after its last task.

There are two steps, because the pool and the beat (`worker -B`) are forked between them.  The first one creates the shared state
and forks the watchdog.  The second one starts the threads that use the network, after the forks: a child that is forked while
another thread has a lock, such as that of an import, never gets this lock.
"""

import logging
import os
import shutil
import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from celery import bootsteps
from celery.exceptions import ImproperlyConfigured

from coord_celery import callbacks
from coord_celery.adapter.pools import Pool, is_forked, is_solo, pool_of, slots_of
from coord_celery.adapter.releases import check_worker
from coord_celery.adapter.request import fail_cancelled, runs_tasks
from coord_celery.adapter.revoking import wrap_received_commands
from coord_celery.adapter.steps import FORKING_STEPS, insert_first, sends_task_events
from coord_celery.cluster.link import AppLink
from coord_celery.config.setting_names import real_name
from coord_celery.config.settings import Settings
from coord_celery.lost.announcer import Announcer
from coord_celery.lost.returning import Returning
from coord_celery.messages.signing import warn_of_unsigned
from coord_celery.pending.dispatcher import PendingDispatcher
from coord_celery.pool import programs, time_limits
from coord_celery.pool.arrival_order import ArrivalOrder
from coord_celery.pool.deferred_acks import AckPipe
from coord_celery.pool.shared_state import STATE_VARIABLE, SharedState
from coord_celery.pool.visibility import hidden_pool_error, is_pool_hidden
from coord_celery.running.unstarted import on_revoke_received
from coord_celery.tasks.own import OwnTask
from coord_celery.tasks.task import GuardedTask
from coord_celery.throttled_log import ThrottledLog
from coord_celery.waiting.task_dispatcher import TaskDispatcher
from coord_celery.watching.observer import Observer
from coord_celery.watching.reports.activity import Activity
from coord_celery.watching.reports.configuration import ConfigurationReport
from coord_celery.watching.reports.outcomes import Batch
from coord_celery.watching.reports.queues import given_module
from coord_celery.watching.reports.reporter import Reporter
from coord_celery.worker.child_monitor import ChildMonitor
from coord_celery.worker.greenlet_session import GreenletSession
from coord_celery.worker.membership import Membership, WorkerInfo
from coord_celery.worker.old_workers import OldWorkerWatch
from coord_celery.worker.session import WorkerSession
from coord_celery.worker.stopped_tasks import StoppedTasks
from coord_core import Client
from coord_core.system import pidfds
from coord_core.system.greenlets import patched_by

logger = logging.getLogger("coord.celery")


class CoordStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Starts and stops the session, and for a prefork pool the shared state, the child monitor and the watchdog."""

    label = "Coord"

    def __init__(self, worker: Any, **options: Any) -> None:
        """Raises `ImproperlyConfigured` if the plugin cannot work with this Celery or this pool."""
        super().__init__(worker, **options)
        check_worker(worker.app)
        worker.app.coord_module = given_module()
        self._pool = pool_of(worker)
        self._link: AppLink = worker.app.coord_link
        self._session: WorkerSession | None = None
        self._child_monitor: ChildMonitor | None = None
        self._dispatchers: list[TaskDispatcher | PendingDispatcher] = []
        self._returning: Returning | None = None
        self._announcer: Announcer | None = None
        self._reporter: Reporter | None = None
        self._observer: Observer | None = None
        self._shared_state: SharedState | None = None
        self._ack_pipe: AckPipe | None = None
        self._stopped_tasks: StoppedTasks | None = None
        self._watches = ExitStack()

    def include(self, worker: Any) -> bool:
        """Insert this step first: it starts before the pool forks, and stops after the pool has ended.

        `requires` cannot express that, because it would have to be in Celery's own Pool step.
        """
        insert_first(worker, self)
        return True

    def start(self, worker: Any) -> None:
        settings = self._link.settings  # if `coord_url` is not set, this stops the worker with an error message
        warn_of_unsigned(worker.app)
        self._warn_if_programs_are_not_killed(worker.app.conf, settings)
        time_limits.pass_on(worker)
        if self._pool is Pool.PROCESSES:
            self._shared_state = _new_shared_state(settings.lease_margin_s)
            self._ack_pipe = AckPipe(self._shared_state.path.parent, self._shared_state.has_lost_lease)
            self._stopped_tasks = StoppedTasks(self._shared_state, settings, worker.app.conf)
        self.worker_info = WorkerInfo.of(worker)
        self.activity, batch = Activity(partial(slots_of, worker)), Batch()
        self._observer = worker.app.coord_observer = Observer(
            batch, self.activity, self.worker_info.id, has_texts=bool(settings.events_topic)
        )
        self._prepare_tasks(worker, settings)
        wrap_received_commands(on_revoke_received)
        # With `-O fast`, the order of arrival is not enforced: a task can wait in a busy pool process while later tasks start.
        directory = None if self._shared_state is None else self._shared_state.path.parent
        ArrivalOrder.of_worker = None if worker.optimization == "fast" else ArrivalOrder(directory)
        session = self._session = self._new_session(worker, settings)
        self.membership = Membership(worker.app.main, self.worker_info)
        self._reporter = Reporter(session, self.membership, self.activity, batch, ConfigurationReport(worker, self.worker_info))
        returning = self._returning = Returning(worker.app.main, settings)
        self._announcer = Announcer(worker.app, session.client, lambda: returning.others_back_s, lambda: sends_task_events(worker))
        session.on_open = self._on_session_open
        if self._shared_state is not None:
            assert self._stopped_tasks is not None
            self._child_monitor = ChildMonitor(self._shared_state, session, self._stopped_tasks, worker.app.main)
            watchdog_pid = self._child_monitor.fork_watchdog()
            if is_pool_hidden(watchdog_pid, is_pool_forked=is_forked(worker)):
                _refuse_guarded_tasks(worker)
                self._shared_state.mark_pool_hidden()
        self._dispatchers = [TaskDispatcher(worker.app, session), PendingDispatcher(worker.app, session.dispatcher_client)]
        self._link.become_main_process(self._shared_state, has_solo_pool=is_solo(worker))
        session.contact = self._link.contact()
        worker.coord = self

    def _on_session_open(self, client: Client) -> None:
        assert self._returning is not None
        self._returning.on_open(client)
        self.membership.join_later(client)

    def _warn_if_programs_are_not_killed(self, conf: Any, settings: Settings) -> None:
        is_effective = settings.kills_programs and self._pool is Pool.PROCESSES
        if conf.get("coord_kill_programs") and not is_effective:
            setting = real_name(conf, "coord_kill_programs")
            logger.warning("%s has no effect in this worker: it needs the prefork pool on Linux", setting)

    def _new_session(self, worker: Any, settings: Settings) -> WorkerSession:
        if self._pool is Pool.GREENLETS and patched_by():
            return GreenletSession(settings, worker.hub)
        if is_solo(worker):  # its tasks run in the event loop, which a warm shutdown ends before a deferred acknowledgement
            return WorkerSession(settings, self._shared_state)
        return WorkerSession(settings, self._shared_state, worker.hub)

    def _prepare_tasks(self, worker: Any, settings: Settings) -> None:
        """Prepare the tasks.  The messages of guarded ones are acknowledged when they start, if possible.

        That is not possible if there is no event loop to read the pipe of the pool children, nor with
        `worker_deduplicate_successful_tasks`: Celery may then skip a run, and nothing would acknowledge its message.
        """
        defers_ack = (self._ack_pipe is None or worker.use_eventloop) and not worker.app.conf.worker_deduplicate_successful_tasks
        for task in worker.app.tasks.values():
            callbacks.prepare(
                task,
                defers_ack=defers_ack,
                pool_processes=self._ack_pipe,
                records=bool(settings.events_topic),
                observer=self._observer,
                stopped_tasks=self._stopped_tasks,
            )

    def listen(self, hub: Any) -> None:
        """Called whenever the worker's event loop starts."""
        if self._ack_pipe is not None:
            self._ack_pipe.listen(hub)
            hub.call_soon(self._link.enter_event_loop)  # not at once: handlers of `worker_ready` come first, and may block

    def start_threads(self) -> None:
        """Called after the pool and the beat have forked."""
        assert self._session is not None
        assert self._announcer is not None
        assert self._reporter is not None
        self._session.start()
        self._link.use_session(self._session)
        old_workers = OldWorkerWatch(self._link, self._session.client)
        self._watches.enter_context(old_workers.running(ThrottledLog(), on_failure=lambda: None))
        for dispatcher in self._dispatchers:
            dispatcher.start()
        self._announcer.start()
        self._reporter.start()
        if self._child_monitor is not None:
            self._child_monitor.start()

    def stop(self, worker: Any) -> None:
        fail_cancelled()
        ArrivalOrder.of_worker = None
        time_limits.forget()
        self._watches.close()
        self._link.become_producer()
        for dispatcher in self._dispatchers:
            dispatcher.stop()
        if self._announcer is not None:
            self._announcer.stop()
        if self._reporter is not None:
            self._reporter.stop()
        if self._shared_state is not None:  # a cold shutdown has cut runs short, and the end of the session releases their locks
            programs.kill_and_log(programs.marks_of(self._shared_state.occupied()), "the tasks that the shutdown has stopped")
        if self._session is not None:
            if self._returning is not None and not (runs_tasks() or self._session.contact.is_lost):
                self._returning.before_close()
            self._session.stop()
        for dispatcher in self._dispatchers:
            dispatcher.join()
        if self._child_monitor is not None:
            self._child_monitor.stop()
        if self._ack_pipe is not None:
            self._ack_pipe.close()
        if self._shared_state is not None:
            os.environ.pop(STATE_VARIABLE, None)
            shutil.rmtree(self._shared_state.path.parent, ignore_errors=True)

    terminate = stop


class CoordThreadsStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Starts the threads of `CoordStep`, which also stops them."""

    label = "Coord threads"
    requires = FORKING_STEPS

    def start(self, worker: Any) -> None:
        worker.coord.start_threads()

    def register_with_event_loop(self, worker: Any, hub: Any) -> None:
        worker.coord.listen(hub)

    def stop(self, worker: Any) -> None:
        """Called before the pool waits for its tasks.  `CoordStep.stop` stops the threads, after the pool has ended."""
        if hasattr(worker, "coord"):  # not if the start has failed
            worker.coord.membership.announce_shutdown()

    terminate = stop


def _new_shared_state(margin_s: float) -> SharedState:
    if sys.platform == "linux":
        _check_pidfds()
    shared_state = SharedState.create(Path(tempfile.mkdtemp(prefix="coord-celery-")), margin_ns=int(margin_s * 1e9))
    os.environ[STATE_VARIABLE] = str(shared_state.path)
    return shared_state


def _refuse_guarded_tasks(worker: Any) -> None:
    """Every app has the starter, and any task can be a step.  So workflows fail only when they reach a hidden pool process."""
    for task in worker.app.tasks.values():
        if isinstance(task, GuardedTask) and not isinstance(task, OwnTask):
            raise hidden_pool_error(task.name)


def _check_pidfds() -> None:
    try:
        os.close(pidfds.open_pidfd(os.getpid()))
    except OSError as error:
        raise ImproperlyConfigured(
            f"coord_celery needs the system call pidfd_open for the prefork pool, and this system refuses it ({error.strerror}); "
            "use Linux 5.3 or newer, allow it in the container's seccomp profile, "
            "or start the worker with --pool threads or solo"
        ) from error
