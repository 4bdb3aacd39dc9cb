"""What the cluster keeps of a run that is lost with its worker: the parts of its will.  Reading them needs no Celery app.

Any client with the role `use` can write a will.  So show its texts as text, and check its signature before you act on it.

Rule: new fields go to the end and have a default, because workers and consoles of different releases read each other's wills.
"""

import hashlib

import msgspec

from coord_core.protocol.lost_runs import TEXT_BYTES_MAX, Will


class Summary(msgspec.Struct, frozen=True, array_like=True):
    """The part for reports.  It has no arguments but those in the key, and its texts may be truncated."""

    task: str
    task_id: str
    key: str
    #: The name of the worker, such as "celery@web1".
    worker: str
    #: The text of its `Project`.
    project: str
    #: When the run has started, as a Unix time on the worker's clock.
    started: float = 0
    #: Whether the broker delivers the message again.  Then the task does not fail.
    is_redelivered: bool = False
    #: How often the task had been retried, and how often coord had repeated this message.
    retries: int = 0
    repeats: int = 0


class Note(msgspec.Struct, frozen=True, array_like=True):
    """The part for the worker that fails the task."""

    #: These two are not truncated.
    task: str
    task_id: str
    #: Whether `task_id` is the text of a `UUID` object.  A caller waits for a result whose id has the same type.
    is_uuid: bool = False
    #: Whether a failure is stored in the result backend.
    stores_result: bool = True
    #: Whether that is another backend than the app's.  Then only a worker that has the task can find it.
    has_own_backend: bool = False
    #: The caller's queue with `rpc://`.
    reply_to: str = ""
    #: When the broker drops the message instead of delivering it again, as a Unix time.  0: never.
    expires: float = 0
    #: The id of the message if the broker may deliver it again much later, although the task fails.  That copy must not run.
    message_id: str = ""
    #: The chord, chain and errbacks of the call (`followers.py`).  They can have arguments, so never show them.
    followers: bytes = b""
    #: Whether the call had followers that did not fit into the note.
    lacks_followers: bool = False
    #: Whether it runs in a pool process.  A step is killed there before its worker's session ends.
    is_in_pool_process: bool = False


class SignedNote(msgspec.Struct, frozen=True, array_like=True):
    """A note as the cluster stores it."""

    content: bytes
    signature: bytes = b""


def signed_values(namespace: str, place: str, summary: bytes, content: bytes) -> tuple[str | bytes, ...]:
    """Return what the signature of a note covers."""
    return "lost run", f"{namespace}{place}", summary, content


def subject_of(task_name: str, key: str) -> str:
    """Return the subject of a will: it is the same for all runs of a task with one key."""
    return bounded(f"{task_name} {key}")


def bounded(text: str) -> str:
    """Return a text that can be the id or the subject of a will."""
    raw = text.encode(errors="backslashreplace")
    if 0 < len(raw) <= TEXT_BYTES_MAX:
        return raw.decode()
    return hashlib.sha256(raw).hexdigest()


def read_summary(will: Will) -> Summary | None:
    """Return the summary without verifying it; None if it cannot be read."""
    return decode(will.summary, Summary)


def decode[T: (Summary, Note, SignedNote)](encoded: bytes, kind: type[T]) -> T | None:
    """Return a part of a will; None if it cannot be read."""
    try:
        return msgspec.msgpack.decode(encoded, type=kind)
    except msgspec.MsgspecError, UnicodeError, RecursionError:
        return None
