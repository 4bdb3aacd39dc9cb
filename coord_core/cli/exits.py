"""The exit codes of `coord`, and which error has which code.  Scripts may rely on them.

A command run by `coord lock` or `coord dev` keeps its own exit code, or gets 128 + the number of the signal that killed it.
"""

import enum

from coord_core import errors


class Exit(enum.IntEnum):
    OK = 0
    FAILED = 1
    USAGE = 2
    #: No node answers, or the nodes that answer have no quorum.
    UNAVAILABLE = 3
    AUTH = 4
    NOT_FOUND = 5
    CONFLICT = 6
    #: Refused because it could do harm; `--force` overrides this.
    UNSAFE = 7
    #: The cluster works, but has a warning.  Only `coord status --check` uses it.
    DEGRADED = 8
    #: EX_DATAERR of sysexits.h: the node must not use its data directory any more; starting it again does not help.
    UNUSABLE_DATA = 65
    #: EX_IOERR of sysexits.h: the command of `lock --once-per` has succeeded, but that may not be recorded.
    NOT_RECORDED = 74
    #: EX_TEMPFAIL of sysexits.h: another process has the lock, or the data directory of a node under systemd; try again later.
    NOT_ACQUIRED = 75
    #: The lease ended while the command ran.  The number is that of EX_PROTOCOL, which shells do not use.
    LEASE_LOST = 76
    #: As in a shell: the command was found, but cannot be executed.
    CANNOT_EXECUTE = 126
    COMMAND_NOT_FOUND = 127
    INTERRUPTED = 130


#: The exit code of each error class.  The first match decides, so a subclass comes before its base class.
_EXIT_CODE_BY_ERROR: tuple[tuple[type[errors.CoordError], Exit], ...] = (
    (errors.Busy, Exit.FAILED),
    (errors.RetryableError, Exit.UNAVAILABLE),
    (errors.AuthenticationFailed, Exit.AUTH),
    (errors.PermissionDenied, Exit.AUTH),
    (errors.LostError, Exit.LEASE_LOST),
    (errors.InvalidUrl, Exit.USAGE),
    (errors.InvalidConfig, Exit.USAGE),
    (errors.InvalidRequest, Exit.USAGE),
    (errors.NotFound, Exit.NOT_FOUND),
    (errors.WrongType, Exit.CONFLICT),
    (errors.NotHolder, Exit.CONFLICT),
    (errors.WrongCluster, Exit.CONFLICT),
    (errors.DataDirInUse, Exit.CONFLICT),
    (errors.Unsafe, Exit.UNSAFE),
    (errors.StorageCorrupt, Exit.UNUSABLE_DATA),
    (errors.NodeSuspect, Exit.UNUSABLE_DATA),
    (errors.NodeRemoved, Exit.UNUSABLE_DATA),
)

#: Advice on what to do next, for errors whose message has none.
_HINTS: tuple[tuple[type[errors.CoordError], str], ...] = (
    (errors.Unavailable, "`coord doctor` finds out why"),
    (errors.NotLeader, "try again: the cluster is electing a leader"),
    (errors.Busy, "wait a moment and try again"),
    (errors.PermissionDenied, "use a token that may do this; docs/access.md lists what each role may do"),
    (errors.InvalidUrl, "a URL looks like coord://host1:7400,host2:7400/namespace"),
)


def exit_of(error: errors.CoordError) -> Exit:
    """Return the exit code for `error`; `FAILED` if there is no specific one."""
    if error.details.get("certificate"):
        return Exit.AUTH
    for kind, code in _EXIT_CODE_BY_ERROR:
        if isinstance(error, kind):
            return code
    return Exit.FAILED


def hint_of(error: errors.CoordError) -> str:
    """Return what the user can do about `error`; empty if its message says so already."""
    if error.details.get("part") == "options":
        return ""  # give no hint about the URL: the message names the invalid option, which may come from a flag
    if error.details.get("certificate"):
        return ""  # the error message already says what to do
    if "COORD_ADMIN_URL" in error.message:
        return ""
    for kind, hint in _HINTS:
        if isinstance(error, kind):
            return "" if "try again" in hint and "try again" in error.message else hint
    return ""


class CommandFailed(Exception):
    """Ends `coord` with the exit code `code` and prints `message`, one line, on stderr.  An empty message prints nothing."""

    def __init__(self, code: int, message: str = "") -> None:
        super().__init__(message)
        self.code = code
        self.message = message
