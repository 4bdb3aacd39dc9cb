"""Reads a node's `engine_file` again for each login to the database: `PasswordFile`.

Only the password may change.  Any other part of the URL can lead to another database, even the user: a pooler may choose by it.
"""

import logging
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from coord_core.config.stamps import ONCE, stamp_of
from coord_core.errors import InvalidConfig

logger = logging.getLogger("coord.server")

#: Timeout for re-reading the password file before a login.  A read can hang, for example on a network file system.
READ_S = 0.5


class PasswordFile:
    """Provides the current password from the file.  It may block, so do not call it on an event loop."""

    def __init__(self, path: Path, url: str, read_url: Callable[[], str]) -> None:
        """`url`: the file's content at startup.  `read_url` returns its current content, or raises `InvalidConfig`."""
        self._path, self._read_url = path, read_url
        self._rest, self._password = _split_off_password(url)
        self._is_pipe = stamp_of(path) == ONCE
        #: Whether the file is re-read, so that a changed password takes effect.  A pipe can be read only once.
        self.is_followed = not self._is_pipe
        self._lock = threading.Lock()
        self._reading: threading.Thread | None = None
        # The last problem that was logged.
        self._last_problem = ""

    def password(self) -> str:
        """Return the password that the file has now, or the last one if the file cannot be used.  Empty if there is none."""
        if self._is_pipe:
            return self._password
        with self._lock:
            if self._reading is None or not self._reading.is_alive():
                self._reading = threading.Thread(target=self._reload_password, name="coord-engine-file", daemon=True)
                self._reading.start()
            reading = self._reading
        reading.join(READ_S)
        return self._password

    def _reload_password(self) -> None:
        try:
            rest, password = _split_off_password(self._read_url())
            if rest != self._rest:
                # If the file was rewritten during the read, the text can be a mix of the old and the new URL.
                rest, password = _split_off_password(self._read_url())
        except InvalidConfig as error:
            self._warn(error.message)
            return
        self.is_followed = rest == self._rest
        if not self.is_followed:
            self._warn(f"more than the password has changed in engine_file {self._path}. To use the new URL, restart all nodes")
            return
        if password != self._password:
            logger.info("the node uses the new password in engine_file %s", self._path)
        self._password, self._last_problem = password, ""

    def _warn(self, problem: str) -> None:
        if problem != self._last_problem:
            self._last_problem = problem
            logger.warning("the node keeps the password and the database that it has: %s", problem)


def _split_off_password(url: str) -> tuple[object, str]:
    """Return the options of a URL without the password, and the password.  Raises `InvalidConfig`."""
    if url.strip().startswith("etcd:"):
        from coord_core.storage.engine.etcd import url as etcd_url

        etcd = etcd_url.parse(url)
        return replace(etcd, password=""), etcd.password
    from coord_core.storage.engine.sql.options import parse

    sql = parse(url)
    rest = sql.url.difference_update_query(["password"]).set(password="")
    return replace(sql, url=rest), str(sql.url.query.get("password") or sql.url.password or "")
