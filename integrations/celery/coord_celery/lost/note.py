"""The note of a run: what the cluster keeps of it if it is lost with its worker.  Reading it needs no Celery app.

Rule: new fields go to the end and have a default, because workers and consoles of different releases read each other's notes.
"""

from collections.abc import Callable

import msgspec


class Note(msgspec.Struct, frozen=True, array_like=True):
    """Any client with the role `use` can write one.  Show its texts as text, and check its signature before you act on it."""

    task: str
    task_id: str
    #: The text of the run's key, which may be truncated.
    key: str
    #: The name of the worker, such as "celery@web1".
    worker: str
    #: The text of its `Project`.
    project: str
    #: Whether the broker delivers the message again.  Then the task does not fail.
    is_redelivered: bool = False
    #: How often the task had been retried, and how often coord had repeated this message.
    retries: int = 0
    repeats: int = 0
    #: Whether a failure is stored in the result backend.
    stores_result: bool = True
    #: Whether that is another backend than the app's.  Then only a worker that has the task can find it.
    has_own_backend: bool = False
    #: The caller's queue with `rpc://`.
    reply_to: str = ""
    #: Whether `task_id` is the text of a `UUID` object.  A caller waits for a result whose id has the same type.
    is_uuid: bool = False
    #: When the broker drops the message instead of delivering it again, as a Unix time.  0: never.
    expires: float = 0
    #: The id of the message if the broker may deliver it again much later, although the task fails.  That copy must not run.
    message_id: str = ""
    #: The chord, chain and errbacks of the call (`followers.py`).  They can have arguments, so never show them.
    followers: bytes = b""
    #: Whether the call had followers that did not fit into the note.
    lacks_followers: bool = False


class SignedNote(msgspec.Struct, frozen=True, array_like=True):
    """A note as the cluster stores it.  The signature covers exactly the bytes of `content`."""

    content: bytes
    signature: bytes = b""


_encode = msgspec.msgpack.Encoder().encode


def encode_note(note: Note, sign: Callable[[bytes], bytes] = lambda _: b"") -> bytes:
    content = _encode(note)
    return _encode(SignedNote(content, sign(content)))


def read_signed(stored: bytes) -> tuple[Note, SignedNote] | None:
    """Return the note and what is needed to verify it; None if it cannot be read."""
    try:
        signed = msgspec.msgpack.decode(stored, type=SignedNote)
        return msgspec.msgpack.decode(signed.content, type=Note), signed
    except msgspec.MsgspecError, UnicodeError, RecursionError:
        return None


def read_note(stored: bytes) -> Note | None:
    """Return the note without verifying it; None if it cannot be read."""
    found = read_signed(stored)
    return None if found is None else found[0]
