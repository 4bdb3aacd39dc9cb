"""Replaces files in one step, so that nobody reads half of one, and lets only one command at a time change a file."""

import fcntl
import os
import stat
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

from coord_core.system.atomic_file import replacing


def write(contents: Mapping[Path, bytes], *, secret: Collection[Path] = ()) -> None:
    """Write all files, and then rename them to their final names.

    A new file has the owner and the mode of the one that it replaces.  If there was none, only its owner can read it, unless it is
    a certificate.  A symbolic link stays: the file to which it leads is replaced.

    `secret`: the files that have a token or a key.  If all users could use the one that is replaced, only its owner can afterwards.
    """
    with ExitStack() as stack:
        for file, content in reversed([*contents.items()]):  # ExitStack renames the files in reverse order
            _write_temporary(stack, file.resolve(), content, is_secret=file in secret)


def _write_temporary(stack: ExitStack, file: Path, content: bytes, *, is_secret: bool) -> None:
    is_certificate = file.suffix == ".pem" and not is_secret
    output = stack.enter_context(replacing(file, mode=0o644 if is_certificate else 0o600, unique=True))
    if file.exists():
        old = file.stat()
        mode = stat.S_IMODE(old.st_mode)
        if is_secret and mode & stat.S_IRWXO:
            mode &= stat.S_IRWXU
        try:
            os.chown(output.fileno(), old.st_uid, old.st_gid)
            os.chmod(output.fileno(), mode)
        except OSError as error:
            error.filename = str(file)  # report the file's name instead of its descriptor number
            raise
    output.write(content)
    # Flush now, so that a full disk raises an error before any file is renamed.
    output.flush()
    os.fsync(output.fileno())


@contextmanager
def locked(file: Path) -> Iterator[None]:
    """Wait until no other command changes the file, and keep others from changing it.  A missing file is made, for its owner only.

    The lock is on the file itself.  `write` puts another file in its place, so a command that has waited may have locked the old
    file.  It then locks the new one.
    """
    while True:
        is_new = not file.exists()
        with open(os.open(file, os.O_RDWR | os.O_CREAT, 0o600)) as mine:
            fcntl.flock(mine, fcntl.LOCK_EX)
            if not file.exists() or not os.path.samestat(file.stat(), os.fstat(mine.fileno())):
                continue
            try:
                yield
            finally:
                if is_new and not file.stat().st_size:  # the command has failed before it wrote to the new file
                    file.unlink()
            return
