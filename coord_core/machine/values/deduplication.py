"""Remembers messages that were published with `once`, and where they are.

An id takes 48 bytes: a hash of its path, the time until which it is remembered, and the place of its message.  So a cluster can
remember millions of ids, and they don't count against the limits of values.

In the first version, each id is a value at its path.  Programs can still read, write and delete it there: `values` asks this file
for paths that it does not find.

The ids are in buckets, chosen by the hash.  Each bucket is bound to an internal name.  In a bucket, the ids are in the order in
which they end, and one timer removes them.
"""

from bisect import bisect_right
from collections.abc import Mapping
from functools import partial
from hashlib import blake2b
from struct import Struct
from typing import Any, ClassVar

import msgspec

from coord_core.machine.base import failures
from coord_core.machine.base.bounds import PUBLISHED_ONCE_MAX
from coord_core.machine.base.context import Context
from coord_core.machine.base.names import Named
from coord_core.machine.base.resources import OperationHandler, QueryHandler, StateOf, WithoutHolders
from coord_core.machine.base.snapshot_format import decode
from coord_core.machine.base.timers import Timer, TimerRow
from coord_core.protocol.results import Failed
from coord_core.protocol.values import ValueState
from coord_core.types import TopicNumber

#: The binary layout of a deduplication id: hash of the path, expiry time, index of the publishing entry, topic number, offset.
_PACKED_ID = Struct(">16sQQQQ")
_ID_BYTES = _PACKED_ID.size

#: Expiry is rounded up by at most 1/1,024 of the duration.  So ids expire in batches, and an idle cluster does not write an entry
#: for each.
_EXPIRY_STEPS = 1_024

#: The number of hash buckets.  At PUBLISHED_ONCE_MAX, a bucket has 250 ids, and copying them takes a microsecond.
_BUCKETS = 16_384

#: Encodes the location of a message (topic number and offset) as it is stored in a value.
encode_place = msgspec.msgpack.Encoder().encode
decode_place = msgspec.msgpack.Decoder(tuple[int, int]).decode


class Bucket(Named):
    __slots__ = ("ids", "timer")

    kind: ClassVar[str] = "once"

    def __init__(self, ids: bytes = b"") -> None:
        #: The packed ids, concatenated in order of expiry.
        self.ids = ids
        #: Fires when the first id expires.
        self.timer: Timer | None = None

    def __len__(self) -> int:
        return len(self.ids) // _ID_BYTES

    def ends_by(self, time_ms: int) -> int:
        """Return how many ids have expired at this time."""
        return bisect_right(range(len(self)), time_ms, key=self.end_ms)

    def end_ms(self, number: int) -> int:
        return int.from_bytes(self.ids[number * _ID_BYTES + 16 : number * _ID_BYTES + 24], "big")

    def number_of(self, key: bytes) -> int | None:
        at = self.ids.find(key)
        while at >= 0 and at % _ID_BYTES:
            at = self.ids.find(key, at + 1)
        return None if at < 0 else at // _ID_BYTES

    def insert(self, number: int, item: bytes) -> None:
        self.ids = self.ids[: number * _ID_BYTES] + item + self.ids[number * _ID_BYTES :]

    def remove(self, begin: int, end: int) -> None:
        self.ids = self.ids[: begin * _ID_BYTES] + self.ids[end * _ID_BYTES :]


class BucketRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A bucket in a snapshot."""

    name: str
    ids: bytes
    timer: TimerRow


_decode = msgspec.msgpack.Decoder(list[BucketRow]).decode


class PublishedOnce(WithoutHolders):
    __slots__ = ("_entry", "_names", "_timers", "count")

    named = Bucket
    operations: Mapping[type[Any], OperationHandler] = {}
    queries: Mapping[type[Any], QueryHandler] = {}
    watched: Mapping[str, StateOf] = {}

    def __init__(self, context: Context) -> None:
        self._entry = context.entry
        self._names = context.names
        self._timers = context.timers
        #: The total number of deduplication ids.
        self.count = 0

    def find(self, path: str) -> ValueState | None:
        """Return the value that the first version has at the path: the message's revision and place.  None: no such id."""
        if not self.count:
            return None
        key, name = _hash_and_bucket(path)
        bucket = self._names.look_up(name)
        number = bucket.number_of(key) if isinstance(bucket, Bucket) else None
        if number is None:
            return None
        assert isinstance(bucket, Bucket)
        _, _, revision, topic, offset = _PACKED_ID.unpack_from(bucket.ids, number * _ID_BYTES)
        return ValueState(revision, encode_place((topic, offset)))

    def add(self, path: str, topic: TopicNumber, offset: int, keep_ms: int) -> Failed | None:
        """Remember the message that this entry publishes; return the failure, if any."""
        if self.count >= PUBLISHED_ONCE_MAX:
            return failures.over_limit("messages published `once` and remembered", PUBLISHED_ONCE_MAX, self.count + 1)
        key, name = _hash_and_bucket(path)
        bucket = self._names.look_up(name)
        if bucket is None:
            bucket = Bucket()
            failure = self._names.bind(name, bucket)
            if failure is not None:
                return failure
        assert isinstance(bucket, Bucket)
        self._names.will_change(name, bucket)
        end_ms = self._entry.time_ms + keep_ms
        end_ms += -end_ms % max(1, keep_ms // _EXPIRY_STEPS)
        bucket.insert(bucket.ends_by(end_ms), _PACKED_ID.pack(key, end_ms, self._entry.index, topic, offset))
        self.count += 1
        self._schedule_or_remove(name, bucket)
        return None

    def forget(self, path: str) -> None:
        """Forget a message that `find` has found."""
        key, name = _hash_and_bucket(path)
        bucket = self._names.get_for_update(name)
        assert isinstance(bucket, Bucket)
        number = bucket.number_of(key)
        assert number is not None, "it was found in this entry"
        self._remove_ids(name, bucket, number, number + 1)

    def _on_expiry(self, name: str, bucket: Bucket) -> None:
        self._names.get_for_update(name)
        bucket.timer = None
        self._remove_ids(name, bucket, 0, bucket.ends_by(self._entry.time_ms))

    def _remove_ids(self, name: str, bucket: Bucket, begin: int, end: int) -> None:
        bucket.remove(begin, end)
        self.count -= end - begin
        self._schedule_or_remove(name, bucket)

    def _schedule_or_remove(self, name: str, bucket: Bucket) -> None:
        """Set the timer of a bucket that has changed, or remove the bucket if it is empty."""
        due_ms = bucket.end_ms(0) if bucket.ids else None
        if bucket.timer is not None and bucket.timer.deadline_ms != due_ms:
            self._timers.cancel(bucket.timer)
            bucket.timer = None
        if due_ms is None:
            self._names.drop(name)
        elif bucket.timer is None:
            bucket.timer = self._timers.set(due_ms, partial(self._on_expiry, name, bucket))

    # --- the `Resource` interface -------------------------------------------------------------------------------------------------

    def state(self) -> list[Any]:
        return [msgspec.to_builtins(self.row(name, bucket)[0]) for name, bucket in self.all()]

    def check(self) -> None:
        assert self.count == sum(len(bucket) for _, bucket in self.all())
        for name, bucket in self.all():
            ends = [bucket.end_ms(number) for number in range(len(bucket))]
            assert ends == sorted(ends), f"{name} is not in order"
            assert bucket.timer is not None
            assert bucket.timer.deadline_ms == ends[0]

    def row(self, path: str, bucket: Bucket) -> tuple[BucketRow, int]:
        assert bucket.timer is not None, "an id has an end"
        return BucketRow(path, bucket.ids, bucket.timer.row()), len(path) + len(bucket.ids)

    def restore(self, rows: msgspec.Raw) -> int:
        found: list[BucketRow] = decode(_decode, rows)
        for row in found:
            bucket = Bucket(row.ids)
            bucket.timer = self._timers.restore(row.timer, partial(self._on_expiry, row.name, bucket))
            self._names.restore(row.name, bucket)
            self.count += len(bucket)
        return len(found)

    def all(self) -> list[tuple[str, Bucket]]:
        """Return every bucket with its name, in order of names."""
        return self._names.of_type(Bucket)


def _hash_and_bucket(path: str) -> tuple[bytes, str]:
    """Return the hash of a path, and the name of its bucket."""
    key = blake2b(path.encode(errors="surrogatepass"), digest_size=16).digest()
    return key, f"once:{int.from_bytes(key[:2], 'big') % _BUCKETS}"
