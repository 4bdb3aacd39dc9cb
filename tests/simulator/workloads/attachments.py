"""A process that keeps a session, and sometimes a child process attached to it, like a Celery worker and its pool.

The parent closes the attachment of a dead child.  It closes its own session only when no child uses it.  A child ends when its
session ends, also if the parent has died before.
"""

import random
from collections.abc import Callable

from coord_core.client.session.session import Outcome, SessionState
from coord_core.protocol.commands import CloseAttachment, CloseSession
from coord_core.types import AttachmentId, SessionId
from tests.simulator.client import ClientProcess
from tests.simulator.simulator import MILLISECOND, SECOND
from tests.simulator.workloads.barriers import BarrierWorker
from tests.simulator.workloads.calls import CallOutcomes, CallWorker
from tests.simulator.workloads.claims import ClaimWorker
from tests.simulator.workloads.consumer_groups import GroupConsumer
from tests.simulator.workloads.jobs import JobWorker
from tests.simulator.workloads.locks import Habits, SharedRecords, Worker
from tests.simulator.workloads.parking import ParkingWorker
from tests.simulator.workloads.pending import PendingWorker
from tests.simulator.workloads.revocations import RevokedHolder, Revoker
from tests.simulator.workloads.streams import StreamWorker

WORKERS = 2

type Thread = Worker | StreamWorker | ClaimWorker | ParkingWorker | PendingWorker | CallWorker | GroupConsumer


class ProcessFamily:
    """One parent process with its workers, and at most one running child with its own worker."""

    def __init__(
        self,
        parent: ClientProcess,
        shared_records: SharedRecords,
        calls: CallOutcomes,
        habits: Habits,
        rng: random.Random,
        spawn: Callable[[ClientProcess, str, SessionId], ClientProcess],
    ) -> None:
        self.parent = parent
        self.child: ClientProcess | None = None
        self.workers: list[Thread] = []
        self._child_workers: list[Thread] = []
        self._shared_records = shared_records
        self._calls = calls
        self._habits = habits
        self._rng = rng
        self._parts_rng = parent.simulator.stream(f"parts of {parent.name}")
        self._claims_rng = parent.simulator.stream(f"claims of {parent.name}")
        self._parking_rng = parent.simulator.stream(f"parking of {parent.name}")
        self._calls_rng = parent.simulator.stream(f"calls of {parent.name}")
        self._barriers_rng = parent.simulator.stream(f"gathering of {parent.name}")
        self._consuming_rng = parent.simulator.stream(f"consuming of {parent.name}")
        self._spawn = spawn
        self._children = 0
        # The id under which the last child process has joined its parent's session; None until it has connected.
        self._attachment_id: AttachmentId | None = None
        parent.on_start = self._start_workers
        parent.on_event = self._on_parent_event

    # --- the parent ---------------------------------------------------------------------------------------------------------------

    def _start_workers(self) -> None:
        self.workers = [Worker(self.parent, self._shared_records, self._habits, self._rng) for _ in range(WORKERS)]
        self.workers += [
            StreamWorker(self.parent, self._shared_records, self._habits, self._parts_rng)
            for _ in range(self._habits.stream_workers)
        ]
        self.workers += [
            ClaimWorker(self.parent, self._shared_records, self._habits, self._claims_rng)
            for _ in range(self._habits.claim_workers)
        ]
        self.workers += [
            kind(self.parent, self._shared_records, self._habits, self._parking_rng)
            for kind in [ParkingWorker] * self._habits.parking_workers + [JobWorker] * self._habits.job_workers
        ]
        self.workers += [
            PendingWorker(self.parent, self._shared_records, self._parking_rng) for _ in range(self._habits.pending_workers)
        ]
        self.workers += [
            CallWorker(self.parent, self._shared_records, self._calls, self._habits, self._calls_rng)
            for _ in range(self._habits.call_workers)
        ]
        self.workers += [
            BarrierWorker(self.parent, self._shared_records, self._habits, self._barriers_rng)
            for _ in range(self._habits.barrier_workers)
        ]
        self.workers += [
            GroupConsumer(self.parent, self._shared_records, self._habits, self._consuming_rng, number)
            for number in range(self._habits.consumers)
        ]
        if self._habits.revocations:
            self.workers += [
                kind(self.parent, self._shared_records, self._habits, self._claims_rng) for kind in (RevokedHolder, Revoker)
            ]
        for worker in self.workers:
            worker.start()
        self.parent.later(self._rng.randint(1, 4) * SECOND, self._start_or_end_child)

    def _on_parent_event(self) -> None:
        self._shared_records.beliefs.check_all()
        if self.parent.finished:
            # The session is closed: the process ends, and another one starts.
            self.parent.kill()
            self.parent.simulator.after(100 * MILLISECOND, self._restart_parent)

    def _restart_parent(self) -> None:
        if not self.parent.up:
            self.parent.start()

    def _start_or_end_child(self) -> None:
        """From time to time, start a child, end one, or close the parent's session.  Sometimes an operator ends the session."""
        if self._shared_records.is_finishing:
            return
        session = self.parent.session
        choice = self._rng.random()
        child = self.child
        if child is not None and child.up:
            if choice < 0.5:
                self._end_child(child)
        elif choice < 0.5 and session.session_id is not None and session.state is SessionState.CONNECTED:
            self._start_child(session.session_id)
        elif choice < 0.6:
            self.parent.log_event("closes")
            session.close(self.parent.now_ms())
            return
        elif choice < 0.65 and session.session_id is not None:
            self.parent.log_event("has its session ended by an operator")
            self._shared_records.dismissed.add(session.session_id)
            self.parent.command(CloseSession(session.session_id, gently=True), _ignore_outcome)
        self.parent.later(self._rng.randint(500, 4_000) * MILLISECOND, self._start_or_end_child)

    # --- the child ----------------------------------------------------------------------------------------------------------------

    def _start_child(self, session_id: SessionId) -> None:
        self._children += 1
        self._attachment_id = None
        child = self.child = self._spawn(self.parent, f"{self.parent.name}.{self._children}", session_id)
        child.on_event = lambda: self._on_child_event(child)
        child.start()
        self._child_workers = [Worker(child, self._shared_records, self._habits, self._rng)]
        if self._habits.stream_workers:
            self._child_workers.append(StreamWorker(child, self._shared_records, self._habits, self._parts_rng))
        if self._habits.claim_workers:
            self._child_workers.append(ClaimWorker(child, self._shared_records, self._habits, self._claims_rng))
        if self._habits.barrier_workers:
            self._child_workers.append(BarrierWorker(child, self._shared_records, self._habits, self._barriers_rng))
        if self._habits.revocations:
            self._child_workers.append(RevokedHolder(child, self._shared_records, self._habits, self._claims_rng))
        for worker in self._child_workers:
            worker.start()

    def _on_child_event(self, child: ClientProcess) -> None:
        self._shared_records.beliefs.check_all()
        self._attachment_id = child.session.attachment_id or self._attachment_id
        if child.up and child.session.state in (SessionState.LOST, SessionState.CLOSED):
            self._end_child(child)

    def _end_child(self, child: ClientProcess) -> None:
        """Kill the child.  If the session is still open, the parent closes its attachment, and so releases what the child held.

        This also happens to a child that has given up: its lease ends some milliseconds before the parent's.
        """
        attachment_id = self._attachment_id
        session_id = child.config.session_id
        child.kill()
        if attachment_id is not None and session_id is not None and session_id == self.parent.session.session_id:
            self._end_child_from_parent(session_id, attachment_id)

    def _end_child_from_parent(self, session_id: SessionId, attachment_id: AttachmentId) -> None:
        self.parent.log_event(f"closes attachment {attachment_id}")
        self.parent.command(CloseAttachment(session_id, attachment_id), _ignore_outcome)

    # --- shutdown -----------------------------------------------------------------------------------------------------------------

    def finish_work(self) -> None:
        """Release everything, and end the child."""
        if self.child is not None and self.child.up:
            self._end_child(self.child)
        for worker in self.workers:
            worker.finish_work()

    def busy(self) -> list[str]:
        """Return the unfinished work of all workers."""
        if self.parent.session.state is SessionState.CLOSED:
            return [f"{self.parent.name}: closing"]
        return [f"{self.parent.name}: {worker.doing}" for worker in self.workers if worker.doing]


def _ignore_outcome(outcome: Outcome) -> None:
    """Ignore the outcome of closing an attachment."""
