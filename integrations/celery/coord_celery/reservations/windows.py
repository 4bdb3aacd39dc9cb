"""The windows of a debounced key: a value in the cluster that records which calls share a run, and which message starts it.

Each call sends a message with the task id of its window, and a *ticket*: the version of this value when the call has read it.
After it has sent the message, the call writes its ticket into the window.  So tickets follow the cluster's order of the calls,
and a publish that fails leaves nothing to undo.

    a message runs          unless its window has a greater ticket, or a message with a greater ticket has started
    a window closes         when one of its messages starts, under the lock
    a window is sealed      at its deadline: it takes no more calls, so its last message cannot be replaced behind a backlog

A window is not sealed while an older one is pending.  Otherwise runs that take longer than `max_wait` would pile up.

`debounce.py` has the publisher's steps, and `running/debouncing.py` the worker's.
"""

import time
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from coord_celery.cluster.link import AppLink
from coord_celery.messages.headers import WindowHeader

#: Maximum number of debounce windows of a key.  Beyond that, calls join the last window, even if it is closed to new calls.
WINDOWS_MAX = 8


class Window(msgspec.Struct, frozen=True, omit_defaults=True):
    """The calls that share one run.  Times are seconds of the wall clock."""

    task_id: str
    #: When the window's first call was made, and when its run is due.
    since: float
    due: float = 0
    #: The sequence number of the last call in this debounce window.  0: no message is known to be sent.
    ticket: int = 0
    #: The id of the last call's message.  It distinguishes concurrent calls, which can have the same sequence number (`ticket`).
    message_id: str = msgspec.field(default="", name="number")
    #: Whether a worker has closed this debounce window to new calls, because behind a backlog each message was replaced before it
    #: could run.
    is_sealed: bool = False

    def replaces(self, ticket: int, message_id: str | None) -> bool:
        """Whether the last call of this window is a later one than that of a message."""
        if ticket == self.ticket:
            return message_id != self.message_id
        return ticket < self.ticket


class Windows(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the cluster stores for a key."""

    project: str = ""
    #: The debounce windows, the oldest first.  If a later window runs first, the earlier window stays until its own message
    #: arrives.  That message then copies the result of the later run.
    windows: tuple[Window, ...] = ()
    #: Sequence number, task id and message id of the call that started last.
    started: int = 0
    started_id: str = ""
    started_message_id: str = msgspec.field(default="", name="started_number")
    #: When the debounce windows that have not run expire, if no worker receives their messages.
    until: float = 0

    @property
    def pending(self) -> list[Window]:
        """The windows that have a message, and are still to run."""
        return [window for window in self.windows if window.ticket > self.started]

    def find(self, task_id: str) -> Window | None:
        for window in self.windows:
            if window.task_id == task_id:
                return window
        return None

    def changed(self, window: Window) -> Windows:
        """Return a copy in which `window` replaces the one with the same task id."""
        windows = list(self.windows)
        for index, old in enumerate(self.windows):
            if old.task_id == window.task_id:
                windows[index] = window
        return replace(self, windows=tuple(windows))

    def without(self, task_id: str) -> Windows:
        others = tuple(window for window in self.windows if window.task_id != task_id)
        return replace(self, windows=others)


_decode = msgspec.json.Decoder(Windows).decode


def decode(value: bytes) -> Windows:
    """Decode the windows.  A damaged value has none."""
    try:
        return _decode(value)
    except msgspec.MsgspecError:
        return Windows()


def read(link: AppLink, path: str) -> tuple[int, Windows]:
    """Return the version and the content.  A value that is missing has no windows."""
    stored = link.client().value(path).get()
    if stored is None:
        return 0, Windows()
    return stored.version, decode(stored.value)


def write(link: AppLink, path: str, version: int, windows: Windows) -> int | None:
    """Store the windows if the value still has this version, and return the new one.

    Without a window, the value stays for as long as a broker may deliver a replaced message again.
    """
    ttl = max(2 * link.settings.visibility_timeout_s, 600)
    if windows.windows:
        ttl = max(windows.until - time.time(), ttl)
    return link.client().value(path).compare_and_set(version, msgspec.json.encode(windows), ttl=ttl)


def update(link: AppLink, path: str, change: Callable[[Windows], Windows], known: tuple[int, Windows] | None = None) -> Windows:
    """Apply `change` to the current content, and return the result.  `known`: what was read before, which saves a round trip."""
    while True:
        version, current = known or read(link, path)
        updated = change(current)
        if updated != current:
            if write(link, path, version, updated):
                return updated
        elif known is None:  # only a fresh read proves that there is nothing to change
            return updated
        known = None


def close(link: AppLink, header: WindowHeader, task_id: str, message_id: str | None) -> None:
    """Remove the window of a message that will not run, unless a later call has replaced that message."""

    def remove_window(windows: Windows) -> Windows:
        window = windows.find(task_id)
        if window is None or window.replaces(header.ticket, message_id):
            return windows
        return windows.without(task_id)

    update(link, header.path, remove_window)
