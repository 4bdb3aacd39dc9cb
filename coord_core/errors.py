"""Every error of coord, arranged by what the caller can do about it.

    CoordError
    +-- RetryableError          nothing was applied: try again
    |   +-- NotLeader           the node does not lead (the client finds the leader by itself)
    |   +-- Unavailable         no leader, no connection, or no answer in time
    |   +-- Busy                a limit was reached: wait, then try again
    |   +-- NoHandlers          an address of a message bus has no consumer
    |   +-- DiskFull            too few nodes can write to their disks: an operator must act
    +-- OutcomeUnknown          it may or may not have been applied: check before you try again
    |   +-- Unconfirmed         the request is safe to repeat, so this is also an `Unavailable`
    +-- Skipped                 the body of a `with` statement does not run: its work is done, or its lock is held
    +-- TimedOut                the call's own timeout has passed, or its wait was ended; also a `TimeoutError`
    +-- RemoteError             a function called in another process raised an exception
    +-- LostError               what the caller held is gone: stop work that needs it
    |   +-- SessionExpired      the cluster has not heard from the session for its TTL
    |   +-- SessionClosed       the client was closed
    |   +-- AttachmentClosed    the session's owner closed this process's part of it
    |   +-- Superseded          another process, or a later attempt, continues the work
    |   +-- LockLost            the lock is not held any more
    |   +-- LeadershipLost      the process does not lead any more
    |   +-- StaleToken          a later holder's fencing token is known
    |   +-- SubscriptionLost    subscribe again
    +-- RequestError            trying again does not help: change the request or the configuration
    |   +-- InvalidUrl
    |   +-- InvalidConfig
    |   +-- InvalidRequest
    |   +-- StaleRequest
    |   +-- LimitExceeded
    |   +-- NotHolder
    |   +-- NotFound
    |   +-- WrongType
    |   +-- AuthenticationFailed
    |   +-- PermissionDenied    the client's token may not do that
    |   +-- WrongCluster
    |   +-- Unsafe              the change could do harm; it can be forced
    |   +-- UnsupportedVersion
    |   +-- ProtocolError
    |   +-- UsedAfterFork
    +-- NodeError               a node cannot go on: its process stops
        +-- StorageFailed
        +-- StorageCorrupt
        +-- ReleaseTooOld
        +-- NodeSuspect         the node must not run again on its data
        |   +-- StateDiverged   only its state is wrong: it continues with the state of the majority
        +-- DataDirInUse
        +-- NodeRemoved
        +-- Fenced              another node has taken over the shared storage: this one stands by
        +-- LostTail            the database has lost acknowledged writes: the node stands by

A refusal that a program must expect is a result, not an error: `try_acquire` returns None if the lock is busy.

An error's message is for people. Its facts are in `details`, a dict of plain values. Every error can be pickled, so Celery and
multiprocessing can pass it on. On the wire an error is `(code, message, details)`; `code` is the name of the class.
"""

from typing import Any

#: The errors that client programs can get.  The other errors stop a node, or are meant for operators.
__all__ = [
    "AttachmentClosed",
    "AuthenticationFailed",
    "Busy",
    "CoordError",
    "DiskFull",
    "InvalidConfig",
    "InvalidRequest",
    "InvalidUrl",
    "LeadershipLost",
    "LimitExceeded",
    "LockLost",
    "LostError",
    "NoHandlers",
    "NotFound",
    "NotHolder",
    "NotLeader",
    "OutcomeUnknown",
    "PermissionDenied",
    "ProtocolError",
    "RemoteError",
    "RequestError",
    "RetryableError",
    "SessionClosed",
    "SessionExpired",
    "Skipped",
    "StaleRequest",
    "StaleToken",
    "SubscriptionLost",
    "Superseded",
    "TimedOut",
    "Unavailable",
    "UnsupportedVersion",
    "UsedAfterFork",
    "WrongCluster",
    "WrongType",
]


class CoordError(Exception):
    """Base class of all errors of coord.

        try:
            with client.lock("/jobs/nightly") as grant:
                print("fencing token", grant.token)
        except coord_core.RetryableError as error:
            print("nothing was done, try again later:", error)
        except coord_core.LostError as error:
            print("stop, another process may be at it:", error)

    Attributes:
        message: What happened and what to do, for people.
        details: The facts, for programs; a dict of plain values.
        code: The name of the class.
    """

    def __init__(self, message: str, /, **details: Any) -> None:
        super().__init__(message)
        self.message = message
        self.details = details

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (type(self), self.message, self.details)

    @property
    def code(self) -> str:
        return type(self).__name__


def _rebuild(kind: type[CoordError], message: str, details: dict[str, Any]) -> CoordError:
    return kind(message, **details)


class RetryableError(CoordError):
    """Nothing was applied. Try again."""


class NotLeader(RetryableError):
    """The node does not lead. The client finds the leader by itself.

    `details["leader"]`: client address of the leader, if known.
    """


class Unavailable(RetryableError):
    """No leader was reached, or it did not answer in time. Try again.

    The message has the last reason. `details["certificate"]` is set if a node's certificate is not valid.
    """


class Busy(RetryableError):
    """A limit of the cluster or the client was reached. Wait, then try again.

    `details["limit"]` names the limit.
    """


class NoHandlers(RetryableError):
    """The address of a message bus has no consumer. Start one, then send the message again."""


class DiskFull(RetryableError):
    """The cluster accepts no new writes: too many nodes have full disks, or disks that do not answer.

    Free space on the nodes that the message names, or check their disks. Reads and leases still work. While the nodes have their
    reserve, you can also release locks, delete topics, values and waiting work, and lower a retention.
    """


class OutcomeUnknown(CoordError):
    """The request was sent, but its answer did not come. It may or may not have been applied.

    Read the current state before you try again: a later read of this client shows whether it was applied, or raises `Unavailable`.
    A release is sent until the cluster confirms it; do not repeat it.
    """


class Unconfirmed(OutcomeUnknown, Unavailable):
    """An operator's request, or a try for a lock, may or may not have been applied, and can be repeated safely.

    It is also an `Unavailable`, so a program that only tries again needs no other handler.
    """


class Skipped(CoordError):
    """The body of `with lock.if_free()` or `with lock.once_per(...)` does not run. `details["reason"]` is "held" or "done"."""


class TimedOut(CoordError, TimeoutError):
    """The timeout that the caller has given has passed, or `cancel` or `resign` has ended the wait.

    A lock or a leadership is not held. A function that was called in another process may have run. It is also a `TimeoutError`.
    """


class RemoteError(CoordError):
    """A function that was called in another process raised an exception.

    `details["type"]` is the name of its class, `details["message"]` its text.
    """


class LostError(CoordError):
    """Something that the caller held is gone. Stop work that needs it."""


class SessionExpired(LostError):
    """The cluster did not hear from the session for its TTL, and has freed everything that it held.

    Stop work that needs a lock. The next call opens a new session, which holds nothing. A wait for a lock, permits or a leadership
    raises this only if the session held something else, or was shared or detached.
    """


class SessionClosed(LostError):
    """The client was closed, and holds nothing. Make a new client."""


class AttachmentClosed(LostError):
    """The owner of a shared session closed this process's part of it. What this process held is free."""


class Superseded(LostError):
    """Another process, or a later attempt at the same work, uses the detached session. Stop the work.

    `details["by"]`: "process" or "attempt".
    """


class LockLost(LostError):
    """The lock is not held any more, or the lease ended before a node confirmed that it is. Stop work that needs it.

    If an operator broke the lock, `details` has "broken_by" and "reason", as long as the cluster remembers them.
    """


class LeadershipLost(LostError):
    """This process does not lead any more, or the lease ended before a node confirmed that it does. Stop leading."""


class StaleToken(LostError):
    """A store or topic refused a write because it knows a later fencing token, or because the holding has ended.

    Nothing was written. Another process may have taken over: stop.
    """

    @property
    def name(self) -> str:
        """The lock, election or other name to which the token belongs."""
        return str(self.details.get("name", ""))

    @property
    def token(self) -> int:
        """The token that was refused."""
        return int(self.details.get("token", 0))

    @property
    def newest(self) -> int:
        """The greatest token that the store has seen. From a topic: the token that is valid now, 0 if none is."""
        return int(self.details.get("newest", 0))


class SubscriptionLost(LostError):
    """The cluster has ended a subscription. Subscribe again."""


class RequestError(CoordError):
    """The request is wrong. Trying again does not help: change the program or its configuration."""


class InvalidUrl(RequestError, ValueError):
    """The URL is not valid. The message names the part."""


class InvalidConfig(RequestError):
    """The configuration is not valid. `details["faults"]` lists all faults."""


class InvalidRequest(RequestError, ValueError, TypeError):
    """An argument is not valid, or the call is not possible now. `details["field"]` names the argument.

    It is also a `ValueError` and a `TypeError`, which other libraries raise then.
    """


class StaleRequest(RequestError):
    """The cluster received a request that the client had counted as answered. It was not applied."""


class LimitExceeded(RequestError):
    """A size or a number is above its limit. `details` has `limit` and `value`."""


class NotHolder(RequestError):
    """The caller does not hold what it wants to release or change."""


class NotFound(RequestError):
    """There is nothing under this name."""


class WrongType(RequestError):
    """The path belongs to a resource of another type. Use another path.

    `details["type"]` names the type.
    """


class AuthenticationFailed(RequestError):
    """The token was refused or cannot be read. Check the token in the URL or in its file."""


class PermissionDenied(RequestError):
    """The client's token may not do that. Nothing was applied. Use a token with the role and the namespace that the message names.

    `details["token"]` is the name of the token, `details["role"]` the role that the request needs.
    """


class WrongCluster(RequestError):
    """The node belongs to another cluster, or the URL has nodes of two clusters. Check the addresses in the URL."""


class Unsafe(RequestError):
    """The change could do harm and was refused. The message says what to do first, or how to force it."""


class UnsupportedVersion(RequestError):
    """A node does not know the request or the protocol version. Nothing was applied. Upgrade the older side.

    `details["nodes"]`: the nodes to upgrade first, if the cluster knows them.
    """


class ProtocolError(RequestError):
    """The other side does not speak coord's protocol, or sent a damaged message. Check the address and the port."""


class UsedAfterFork(RequestError):
    """A forked child has used what its parent held or waited for, or a client that is closed or has a shared or detached session.

    Make a new handle or client in the child.
    """


#: Advice for a node that must not run again on its data.  It follows a sentence that says to move the directory away.
START_ANEW = (
    "start the node on an empty one with --join ADDRESS --replace (without --init): it rejoins the cluster under a new node id. "
    "If no other node is left, make a new cluster from a backup with `coord recover`"
)


class NodeError(CoordError):
    """A node cannot go on. Its process stops; the message says why."""


class StorageFailed(NodeError):
    """The disk refused a write, so nothing after it is durable. The node stops."""


class StorageCorrupt(NodeError):
    """The data on the disk is not what the node wrote."""


class Fenced(NodeError):
    """Another node has taken over the shared storage. This one stands by."""


class LostTail(NodeError):
    """The database that has the log lost entries that it had acknowledged, because a replica without them took over."""


class ReleaseTooOld(NodeError):
    """The log or a snapshot needs a newer release. Nothing is damaged: start the node with that release."""


class NodeSuspect(NodeError):
    """The node lost data that it had acknowledged, or its state differs from that of a majority.

    It stops, and refuses to start again on the same data directory.
    """


#: Start of the message of `StateDiverged`. It is also stored in data directories, so it must not change.
DIVERGED = "this node's state diverged"
#: Replaces DIVERGED if the node's log must be replaced too, because a majority has lost some of its committed entries.
LOG_DIVERGED = f"{DIVERGED}, and its log"
#: Appended to the reason that is stored in the data directory of a diverged node.
HEALS_WHEN_STARTED = " Start the node again on this directory: it takes over the state of the majority."


class StateDiverged(NodeSuspect):
    """The node's state differs from that of a majority, although the log is the same.

    Log and votes are intact: the node restarts with them and replaces its state with the leader's.
    """


class DataDirInUse(NodeError):
    """Another process uses the data directory."""


class NodeRemoved(NodeError):
    """The node was removed from the cluster. Its process has nothing more to do."""


def _classes_by_name(kind: type[CoordError]) -> dict[str, type[CoordError]]:
    found = {kind.__name__: kind}
    for child in kind.__subclasses__():
        found.update(_classes_by_name(child))
    return found


_BY_CODE = _classes_by_name(CoordError)


def error_from_wire(code: str, message: str, details: dict[str, Any]) -> CoordError:
    """Return the error that `code` names. An unknown code, from a newer server, becomes a plain `CoordError`."""
    return _BY_CODE.get(code, CoordError)(message, **details)


#: How the client starts the message of an `OutcomeUnknown`.
UNANSWERED_TEXT = "the request was sent, but not answered in time; it may or may not have been applied"
SESSION_LOST_TEXT = "the request was sent, but then the session was lost; it may or may not have been applied"


def failure_reason(error: BaseException) -> str:
    """Return why a call has failed, without the statement that its request may have been applied.

    This is for a message about an outcome that is certain.  "The task was not sent: the request was sent" would read
    as a contradiction.
    """
    text = str(error).replace(UNANSWERED_TEXT, "the cluster did not answer in time")
    return text.replace(SESSION_LOST_TEXT, "the session was lost")
