"""Reads the files with a node's tokens and certificates again when they change: `CredentialReloader`.

A thread polls the files every few seconds, because a read can hang, for example on a network file system.  It reads changed files
only if they are the same in two polls: then nobody is writing them at the moment.  If a file cannot be used, the node keeps its
current credentials, and the thread tries again.  A change that removes something may need more such polls
(`credentials.NotSettled`).
"""

import asyncio
import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from coord_core.config import ServerConfig, strict_verification_error
from coord_core.server.auth.credentials import CredentialFiles, Credentials, NotSettled

logger = logging.getLogger("coord.server")


#: Interval between two checks of the credential files.
POLL_INTERVAL_S = 2.0
#: A file that has not changed for this many polls is considered completely written.
SETTLED_POLLS = 8


class CredentialReloader:
    """Watches the credential files and applies their changes.  Start it on the node's event loop."""

    def __init__(self, config: ServerConfig, credentials: Credentials, changed: Callable[[], None]) -> None:
        """`changed` is called on the loop after new tokens or certificates apply."""
        self._config = config
        self._credentials = credentials
        self._changed = changed
        self._loop = asyncio.get_running_loop()
        self._wake = threading.Event()
        self._is_read_requested = self._is_stopped = False
        self._watched = [_WatchedFiles(files) for files in credentials.all_files if files.seen]

    def start(self) -> None:
        """Start the polling thread, unless the node has no credential files."""
        if self._watched:
            threading.Thread(target=self._run, name="coord-credentials", daemon=True).start()

    def read_now(self) -> None:
        """Read the files now."""
        if not self._watched:
            logger.info("node %s has no files with tokens or certificates to read again", self._config.name)
        self._is_read_requested = True
        self._wake.set()

    def stop(self) -> None:
        """Stop the thread without waiting for it, because a read may hang."""
        self._is_stopped = True
        self._wake.set()

    # --- methods that run on the polling thread -----------------------------------------------------------------------------------

    def _run(self) -> None:
        while True:
            self._wake.wait(POLL_INTERVAL_S)
            if self._is_stopped:
                return
            self._wake.clear()
            is_asked, self._is_read_requested = self._is_read_requested, False
            for watched in self._watched:
                if watched.have_changed() or is_asked:
                    self._reload_files(watched, has_settled=watched.unchanged_polls >= SETTLED_POLLS or is_asked)
                elif watched.are_as_read:
                    watched.problem = watched.files.problem = ""

    def _reload_files(self, watched: _WatchedFiles, *, has_settled: bool) -> None:
        name = self._config.name
        try:
            use = watched.files.load(has_settled=has_settled)
            is_tls = watched.files is self._credentials.tls_files and self._config.tls.enabled
            strict = strict_verification_error(self._config) if is_tls else ""
        except NotSettled as error:
            if str(error) != watched.problem:
                watched.problem = str(error)
                what = "node %s waits until a changed file has been the same for %g s, because it may be incomplete: %s"
                logger.warning(what, name, SETTLED_POLLS * POLL_INTERVAL_S, watched.problem)
                watched.files.problem = ""
            return
        except Exception as error:  # noqa: BLE001 - whatever a file contains, this thread must go on
            if str(error) != watched.problem:
                watched.problem = str(error)
                watched.files.problem = "; ".join(watched.problem.splitlines()) or repr(error)
                what = "node %s keeps what it has, because changed files cannot be used: %s"
                logger.error(what, name, watched.files.problem)
            return
        watched.problem = watched.files.problem = ""
        self._call_on_loop(self._apply_files, use, watched.files, strict)

    def _call_on_loop[*Ts](self, function: Callable[[*Ts], None], *arguments: *Ts) -> None:
        with suppress(RuntimeError):  # the node has stopped, and its loop is closed
            self._loop.call_soon_threadsafe(function, *arguments)

    # --- methods that run on the node's event loop --------------------------------------------------------------------------------

    def _apply_files(self, use: Callable[[], None], files: CredentialFiles[Any], strict: str) -> None:
        if self._is_stopped:
            return
        former = files.seen
        use()
        changed = [str(path) for path, stamp in files.seen.items() if stamp != former[path]]
        unchanged = f"{', '.join(map(str, files.seen))} (not changed)"
        logger.info("node %s has read again: %s", self._config.name, ", ".join(changed) or unchanged)
        if changed and files is self._credentials.tls_files and (problem := self._credentials.tls_files.content.problem or strict):
            logger.warning("node %s: %s", self._config.name, problem)
        self._changed()


class _WatchedFiles:
    def __init__(self, files: CredentialFiles[Any]) -> None:
        self.files = files
        # The files' stamps (see `stamp_of`) at the previous poll.
        self._before = files.seen
        #: The number of consecutive polls in which the files did not change.
        self.unchanged_polls = 0
        #: The last error that was logged.
        self.problem = ""

    def have_changed(self) -> bool:
        """Return whether the files have changed since they were read, but not since the last poll."""
        now, before = self.files.stamps(), self._before
        self._before = now
        self.unchanged_polls = self.unchanged_polls + 1 if now == before else 0
        return now == before != self.files.seen

    @property
    def are_as_read(self) -> bool:
        """Whether the last poll found the files as they were when they were read, that is, a change was reverted."""
        return self._before == self.files.seen
