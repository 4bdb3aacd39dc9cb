"""The record of a key's newest call, for `on_duplicate="replace"`.

A call's reservation is deleted when the call starts.  If the broker then delivers a message again, only this record shows whether
that message was replaced, or was interrupted while it ran.  `running/replacing.py` says when workers write it.
The record lasts for an hour after `until`, or after it is written.

Rule: a write lowers neither the version nor the expiry.
"""

import time

import msgspec
from msgspec.structs import replace

from coord_celery.cluster.paths import newest_call_path
from coord_celery.reservations.reservation import CLOCKS_S
from coord_celery.throttled_log import ThrottledLog
from coord_core import Client, Versioned, errors

_throttled_log = ThrottledLog()


class NewestCall(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of the record.  The defaults stand for a missing one."""

    task_id: str = ""
    #: The reservation version in the call's message.  Messages with a lower one are replaced.
    version: int = 0
    #: When the reservations of this call and of the replaced ones end, in seconds of the wall clock.
    until: float = 0
    #: Whether the call is to run again.  It has no reservation, so a newer call learns only here that it replaces one.
    is_interrupted: bool = False


def read(client: Client, reservation_path: str) -> NewestCall:
    return _decode(client.value(newest_call_path(reservation_path)).get())


def record(client: Client, reservation_path: str, call: NewestCall) -> None:
    """Store the call, unless a newer one is stored.

    Only warns if the cluster has no room: tasks must still start then, because that deletes their reservations.
    """
    value = client.value(newest_call_path(reservation_path))
    while True:
        stored = value.get()
        known = _decode(stored)
        wanted = replace(call, until=max(call.until, known.until))
        if known == wanted or known.version > wanted.version:
            return

        expected = 0 if stored is None else stored.version
        ttl = max(0.0, wanted.until - time.time()) + CLOCKS_S
        try:
            if value.compare_and_set(expected, msgspec.json.encode(wanted), ttl=ttl):
                return
        except errors.LimitExceeded as error:
            _throttled_log.warning("calls that task %s has replaced can run if the broker redelivers them: %s", call.task_id, error)
            return


def _decode(stored: Versioned | None) -> NewestCall:
    if stored is None:
        return NewestCall()
    try:
        return msgspec.json.decode(stored.value, type=NewestCall)
    except msgspec.MsgspecError:
        return NewestCall()
