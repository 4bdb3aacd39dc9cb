"""Decides who may enter a reentrant lock that this client holds, through whichever reentrant handle (ADR 147).

Each acquire is an `Entry`, and the entries of one grant share it until the last has left.  A thread or task that has an entry may
enter again, and so may the tasks that it has started since: their context has the `Stamp` of that entry.
"""

import asyncio
import weakref
from collections.abc import Hashable
from contextvars import ContextVar

from coord_core.client.session.session import ClientSession
from coord_core.types import AttachmentId, FencingToken, SessionId

#: The stamps of the entries that the current context is inside, and last the stamp of its latest call.
_stamps: ContextVar[tuple[Stamp, ...]] = ContextVar("coord_stamps", default=())


class Stamp:
    """Marks a call that may acquire.  Make it in the caller's context, because another task or thread may run the call."""

    __slots__ = ("entries", "task")

    def __init__(self, task: asyncio.Task[object] | None) -> None:
        self.task = None if task is None else weakref.ref(task)
        #: The number of entries that the call has made, and that have not left.
        self.entries = 0
        _stamps.set((*[stamp for stamp in _stamps.get() if stamp.entries], self))

    def has_running_task(self) -> bool:
        task = None if self.task is None else self.task()
        return task is not None and not task.done()


def drop_stamps() -> None:
    """The current task is inside no entry."""
    _stamps.set(())


class Entry:
    """One acquire of a reentrant handle.  For the handle, it is the holder."""

    #: An entry is no task or thread that could release: see `callers.has_ended`.
    dead = True
    shared: SharedGrant

    def __init__(self, handle: object, job: Hashable) -> None:
        """`job`: the thread that calls a blocking handle, as `callers.job_of` returns it; None for an async handle."""
        self.handle = weakref.ref(handle)
        self.job = job
        stamps = _stamps.get()
        self.stamp = stamps[-1] if stamps else Stamp(asyncio.current_task())

    def enter(self, shared: SharedGrant) -> None:
        if not shared.entries:
            shared.grants.add(shared)
        self.shared = shared
        shared.entries[self] = None
        self.stamp.entries += 1

    def leave(self) -> None:
        self.stamp.entries -= 1
        del self.shared.entries[self]
        if not self.shared.entries:
            self.shared.grants.remove(self.shared)

    def admits(self, new: Entry) -> bool:
        if new.job != self.job:
            return False
        is_same_task = self.stamp.task is not None and self.stamp.task == new.stamp.task
        if is_same_task or self.stamp in _stamps.get():
            return True
        # A thread may run tasks that use a blocking handle.  They are kept apart, too.
        return self.job is not None and not self.stamp.has_running_task()


class SharedGrant:
    """A grant of a reentrant lock."""

    def __init__(
        self, grants: SharedGrants, path: str, token: FencingToken, session_id: SessionId, attachment_id: AttachmentId
    ) -> None:
        self.grants, self.path = grants, path
        self.token, self.session_id, self.attachment_id = token, session_id, attachment_id
        self.entries: dict[Entry, None] = {}
        #: The longest quarantine that a release has asked for.
        self.quarantine_ms = 0


class SharedGrants:
    """The grants of one client's reentrant locks.  A lost one stays until it is released, so that its holder cannot go on."""

    def __init__(self, session: ClientSession) -> None:
        self._session = session
        self._by_path: dict[str, list[SharedGrant]] = {}

    def find(self, path: str, new: Entry) -> SharedGrant | None:
        """Return the grant that the caller may enter; None if it has to ask the cluster."""
        for shared in self._by_path.get(path, ()):
            if any(entry.admits(new) for entry in shared.entries) and not self._is_abandoned(shared):
                return shared
        return None

    def is_held_by_thread(self, path: str, job: Hashable) -> bool:
        held = [shared for shared in self._by_path.get(path, ()) if self._session.holds(path, shared.token)]
        return job is not None and any(entry.job == job for shared in held for entry in shared.entries)

    def add(self, shared: SharedGrant) -> None:
        self._by_path.setdefault(shared.path, []).append(shared)

    def remove(self, shared: SharedGrant) -> None:
        self._by_path[shared.path].remove(shared)
        if not self._by_path[shared.path]:
            del self._by_path[shared.path]

    def drop_abandoned(self) -> None:
        abandoned = [shared for grants in self._by_path.values() for shared in grants if self._is_abandoned(shared)]
        for shared in abandoned:
            for entry in list(shared.entries):
                entry.leave()

    def _is_abandoned(self, shared: SharedGrant) -> bool:
        """Return whether a grant is lost, and the program has no handle left that could release it."""
        return not self._session.holds(shared.path, shared.token) and all(entry.handle() is None for entry in shared.entries)
