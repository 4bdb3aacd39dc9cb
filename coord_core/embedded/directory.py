"""The directory of an embedded node: its files, and which process runs the node.

The files can be read by their owner only: `node/` (the data, as of any node), `token` (the access token, created once), `serving`
(locked by the process that runs the node, with its pid), `address` (where it listens), `clock` (see `clock_file`).
`quick-start` marks the directory of a test, whose fencing tokens are small.

The address is valid only while a process holds the lock. After a crash another program may listen there, and must not get the
token.
"""

import fcntl
import os
import secrets
from pathlib import Path

from coord_core.embedded.users import Users
from coord_core.errors import InvalidUrl
from coord_core.storage.directory import DATABASE
from coord_core.system.atomic_file import replacing

_NODE, _TOKEN, _SERVING, _ADDRESS = "node", "token", "serving", "address"


class EmbeddedDirectory:
    """An existing directory of an embedded node."""

    def __init__(self, path: str) -> None:
        """Create the directory if there is none. Raises `InvalidUrl` if it cannot be used."""
        self.path = Path(path)
        self.users = Users(self.path)
        try:
            self._create_directory()
            self._check_usable()
            #: The access token.  All processes use the same one, no matter which of them runs the node.
            self.token = self._read_or_create_token()
        except OSError as error:
            raise self._directory_error(f"cannot be used: {error.strerror or error}") from error

    @property
    def node(self) -> Path:
        """The data directory of the node itself."""
        return self.path / _NODE

    @property
    def clock(self) -> Path:
        """The file with the node's time and leases."""
        return self.path / "clock"

    @property
    def quick_start(self) -> Path:
        """The file that marks the directory of a test."""
        return self.path / "quick-start"

    # --- the process that runs the node ------------------------------------------------------------------------------------------

    def try_to_serve(self) -> int | None:
        """Lock the directory; return the descriptor that holds the lock, or None if another process runs the node.

        The lock is released when the process ends, however it ends. An address that was written before is removed.
        """
        fd = os.open(self.path / _SERVING, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            # Remove a crashed node's address before taking the exclusive lock, because clients trust the address as soon as the
            # exclusive lock is held.  Hold a shared lock during the removal: if the shared lock can be acquired, no process runs
            # the node.
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
            self.withdraw()
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(fd)
            return None
        os.pwrite(fd, f"{os.getpid():<31}\n".encode("ascii"), 0)
        return fd

    def publish(self, address: str) -> None:
        """Write the address on which this process listens. Only for the process that runs the node."""
        with replacing(self.path / _ADDRESS) as file:
            file.write(f"{address}\n".encode("ascii"))

    def withdraw(self) -> None:
        """Remove the address. Only while no other process can run the node."""
        (self.path / _ADDRESS).unlink(missing_ok=True)

    def address(self) -> str | None:
        """Return where the process that runs the node listens; None if there is none yet."""
        if not self._is_node_running():
            return None
        try:
            return (self.path / _ADDRESS).read_text("ascii").strip() or None
        except FileNotFoundError:
            return None

    def _is_node_running(self) -> bool:
        try:
            fd = os.open(self.path / _SERVING, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return False
        try:
            # Use a shared lock, so that processes that only check do not exclude each other. A process that tries to get the
            # exclusive lock at this moment retries soon.
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        finally:
            os.close(fd)
        return False

    # --- setup --------------------------------------------------------------------------------------------------------------------

    def _create_directory(self) -> None:
        if not self.path.is_dir():
            self.path.parent.mkdir(parents=True, exist_ok=True)
            self.path.mkdir(mode=0o700, exist_ok=True)

    def _check_usable(self) -> None:
        names = {entry.name for entry in self.path.iterdir()}
        if DATABASE in names:
            raise self._directory_error(
                "is the data directory of a node of a cluster: connect to that node, or choose another directory"
            )
        if names and not names & {_TOKEN, _SERVING} and not all(name.startswith(f"{_TOKEN}.") for name in names):
            raise self._directory_error("has other files in it: choose an empty or a new directory")
        if not os.access(self.path, os.R_OK | os.W_OK | os.X_OK):
            raise self._directory_error("cannot be used: this process has no permission to write there")

    def _read_or_create_token(self) -> str:
        path = self.path / _TOKEN
        if not path.exists():
            temporary = self.path / f"{_TOKEN}.{os.getpid()}.{secrets.token_hex(4)}"
            self._write_new_file(temporary, secrets.token_urlsafe(32))
            try:
                # Linking is atomic and fails if the file exists: if two processes start at the same time, only one access token
                # wins.
                os.link(temporary, path)
            except FileExistsError:
                pass
            finally:
                temporary.unlink()
        token = path.read_text("ascii").strip()
        if not token:
            raise self._directory_error(f"has an empty {_TOKEN}: remove that file")
        return token

    def _write_new_file(self, path: Path, text: str) -> None:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with os.fdopen(fd, "w", encoding="ascii") as file:
            file.write(text + "\n")
            file.flush()
            os.fsync(file.fileno())

    def _directory_error(self, why: str) -> InvalidUrl:
        return InvalidUrl(f"the directory {self.path} of the embedded node {why}", part="path", path=str(self.path))
