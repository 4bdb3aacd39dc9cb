"""`Rival`: waits for what a DAG run has, while an operator takes that away.  For the rows of `tests.stop_first`."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import coord_core
from tests.stop_first import BREAK, KILL, TRANSFER
from tests.support.waiting import until


class Rival:
    def __init__(self, client: coord_core.Client, resource: str, path: str = "/orders") -> None:
        """Start to wait.  The run must have the resource."""
        self._client = client
        self._threads = ThreadPoolExecutor(2)
        self._is_election = resource == "leadership"
        if self._is_election:
            self._handle: Any = client.election(path)
            self.holder = self._handle.leader()
            self._waiting = self._threads.submit(self._handle.enter().wait_elected, 600)
        else:
            self._handle = client.semaphore(path, 1) if resource == "permits" else client.lock(path)
            self.holder = self._handle.holders()[0] if resource == "permits" else self._handle.holder()
            self._waiting = self._threads.submit(self._handle.acquire, 600)
            until(self._handle.waiters, "the rival waits")

    def take_away(self, way: str) -> None:
        """Start the operator's command, and return when the cluster reports it."""
        commands = {
            BREAK: lambda: self._handle.break_(self.holder.token, "it hangs"),
            TRANSFER: lambda: self._handle.transfer(),
            KILL: lambda: self._client.end_session(self.holder.session),
        }
        self._threads.submit(commands[way])
        self._threads.shutdown(wait=False)
        until(self._is_revoked, "the cluster has the command")

    def promised_s(self) -> float:
        """Return for how long the tasks of the run may still rely on the resource."""
        rows = [row for row in self._client.list_sessions().rows if row.session == self.holder.session]
        return max(((row.lease_left_ms or 0) / 1000 for row in rows), default=0)

    def has_it(self) -> bool:
        return self._waiting.done() and self._waiting.result() is not None

    def wait(self) -> None:
        """Wait for the resource, but not for as long as a lease."""
        assert self._waiting.result(180) is not None

    def _is_revoked(self) -> bool:
        if self._is_election:
            return not self._handle.is_leader(self.holder.epoch)
        try:
            self._handle.check(self.holder.token)
        except coord_core.LockLost:
            return True
        return False
