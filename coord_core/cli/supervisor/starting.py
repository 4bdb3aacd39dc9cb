"""Starts a user's command as it would start without coord.  All commands of `coord` that run one use this module.

The command inherits the environment, open files, limits, umask, and ignored and blocked signals.  SIGPIPE and SIGXFSZ are
exceptions: Python ignores them before any code can look at them, so the command always gets their default.
"""

import contextlib
import errno
import os
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coord_core.cli.exits import CommandFailed, Exit

if TYPE_CHECKING:
    from asyncio.subprocess import Process

#: The number of bytes that Linux reads from a file to find its interpreter.
_HEAD_BYTES = 256


def command_environment(added: Mapping[str, str]) -> dict[str, str]:
    """Return the environment with which this process was started, and `added`."""
    environment = {name: value for name, value in os.environ.items() if name}  # Python refuses to pass on an empty name
    # In the C locale, as under cron, Python sets LC_CTYPE (PEP 538).  That changes what tr, grep and wc do.
    with contextlib.suppress(OSError):  # only Linux has this file
        original = Path("/proc/self/environ").read_bytes().split(b"\0")
        environment.pop("LC_CTYPE", None)
        for variable in original:
            if variable.startswith(b"LC_CTYPE="):
                environment.setdefault("LC_CTYPE", os.fsdecode(variable.partition(b"=")[2]))
    return {**environment, **added}


def command_line(words: Sequence[str]) -> list[str]:
    """Return the words to execute.  A script without `#!` is run by sh, as by execvp(3) and by shells."""
    file = shutil.which(words[0])
    line = None if file is None else _first_line(file)
    if file is None or line is None or line.startswith(b"#!") or b"\0" in line:
        return list(words)
    return ["/bin/sh", "--", file, *words[1:]]


async def start_process(words: Sequence[str], environment: Mapping[str, str], **options: Any) -> Process:
    """Start a command with the whole `environment`.  Raises what `not_started` returns."""
    import asyncio

    try:
        # The files that this process has opened itself are closed by exec.
        return await asyncio.create_subprocess_exec(*command_line(words), env=environment, close_fds=False, **options)
    except OSError as error:
        raise not_started(words[0], error.errno or 0) from None


def not_started(command: str, number: int) -> CommandFailed:
    """Return the error for a command that could not be started with this errno: 127 if a file is missing, otherwise 126."""
    if number == errno.ENOENT:
        return CommandFailed(Exit.COMMAND_NOT_FOUND, f"{command}: {_explain_command_not_found(command)}")
    why = os.strerror(number)
    if number == errno.EACCES and (file := shutil.which(command, os.F_OK)) and not os.access(file, os.X_OK):
        why += f"; try `chmod +x {file}`"
    elif os.sep in command and os.path.isdir(command):
        why = "it is a directory"
    return CommandFailed(Exit.CANNOT_EXECUTE, f"{command}: cannot be executed: {why}")


def _explain_command_not_found(command: str) -> str:
    file = shutil.which(command)
    if file is None:
        if os.sep not in command and os.path.isfile(command):
            return f"command not found in PATH; for the file in this directory, write ./{command}"
        return "command not found.  No shell is used; to use one, write: sh -c '...'"
    line = _first_line(file) or b""
    if not line.startswith(b"#!"):
        return "its interpreter (the dynamic loader) was not found; it may be built for another system"
    interpreter = os.fsdecode(line[2:]).replace("\t", " ").strip(" ").partition(" ")[0]
    advice = ": the file has Windows line ends (CRLF); convert them" if interpreter.endswith("\r") else ""
    return f"the interpreter {interpreter!r} of its #! line was not found{advice}"


def _first_line(file: str) -> bytes | None:
    """Return the first line of a file; None if it is not a regular file, or cannot be read."""
    with contextlib.suppress(OSError):
        if os.path.isfile(file):
            with open(file, "rb") as opened:
                return opened.readline(_HEAD_BYTES).removesuffix(b"\n")
    return None
