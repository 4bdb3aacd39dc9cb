"""`SharedStorage` in an etcd: ownership of the storage, and the owner's operations.

Settings and rights that it needs:

- etcd 3.4 or newer, with its JSON gateway, which is on by default.
- `--auto-compaction-retention`, about 10 minutes: every write takes space in the quota until the next compaction.
- If users are enabled, one with `readwrite` on the prefix: `etcdctl role grant-permission coord readwrite /coord/ --prefix=true`.

etcd's leases are not used, so no clock of the etcd matters.  Each acknowledged write is on a majority of its members.
"""

import logging
import secrets
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

import msgspec

from coord_core.errors import CoordError, Fenced, InvalidConfig, LostTail, StorageFailed, Unavailable
from coord_core.protocol.messages import DatabaseProblem
from coord_core.protocol.topics import TopicRecord
from coord_core.storage.api import Batch, Bootstrap, Restored
from coord_core.storage.disk_space import DiskSpace
from coord_core.storage.engine.etcd import keys as values
from coord_core.storage.engine.etcd.client import (
    OUT_OF_RANGE,
    PERMISSION_DENIED,
    EtcdClient,
    EtcdLink,
    NoSpace,
    Refusal,
    is_at,
    put,
    read,
)
from coord_core.storage.engine.etcd.health import ADVICE, LOST, EtcdHistory, Health
from coord_core.storage.engine.etcd.keys import Founding, Keys, OwnerKey
from coord_core.storage.engine.etcd.reader import EtcdReader
from coord_core.storage.engine.etcd.records import read_records
from coord_core.storage.engine.etcd.url import EtcdOptions
from coord_core.storage.engine.etcd.writer import EtcdWriter
from coord_core.storage.engine.loading import corrupt, follow, load, load_snapshot
from coord_core.storage.engine.owner_calls import Attempts, OwnerCalls
from coord_core.storage.engine.password_source import PasswordSource
from coord_core.storage.engine.problems import Problems
from coord_core.storage.engine.rows import empty_log, seal
from coord_core.storage.log_rows import DamagedRow
from coord_core.storage.shared import FollowedEntries, FollowedSnapshot, LogPosition, Ownership
from coord_core.storage.snapshots import Chunk, Staging, chunk_crc
from coord_core.types import LogIndex, TopicNumber

logger = logging.getLogger("coord.server")


#: The number of expired topic record rows that the active node deletes at a time.
IDLE_ROWS = 64

#: Request timeout.  After it, the member counts as lost, and the request goes to the next one.
_REQUEST_TIMEOUT_S = 2.0
#: The request timeout for reading and writing heartbeats, which show standby nodes that the active node is alive.
_HEARTBEAT_TIMEOUT_S = 1.0
#: A write that timed out on all members may be too large for the timeout.  So the timeout doubles each time, up to this factor.
_TIMEOUT_FACTOR_MAX = 16


class EtcdStorage(OwnerCalls):
    """A cluster's storage in an etcd that several nodes can reach."""

    def __init__(self, options: EtcdOptions, passwords: PasswordSource | None = None) -> None:
        """Raises `InvalidConfig` if the etcd refuses this user or allows no new cluster, and `Unavailable` if it is unreachable."""
        self._options, self._keys = options, Keys(options.prefix)
        client = EtcdClient(options, passwords)
        self._health = Health(self._keys)
        # One connection for each thread: the writer, the reader, and the threads that read and write heartbeats.
        self._link = EtcdLink(client, _REQUEST_TIMEOUT_S, self._health.check)
        self._reader = EtcdLink(client, _REQUEST_TIMEOUT_S)
        self._observer = EtcdLink(client, _HEARTBEAT_TIMEOUT_S)
        self._beater = EtcdLink(client, _HEARTBEAT_TIMEOUT_S, self._health.check)
        #: The takeover counter of this node's latest takeover; 0 if it has never been the active node.
        self._epoch = 0
        self._beat = 0
        # Whether this node is replacing the stored cluster with a new one (`renew`).  The old history stays stored until that is
        # complete.
        self._renews = False
        self._writer: EtcdWriter | None = None
        self._closing = threading.Event()
        self._problems = Problems()
        try:
            has_cluster = bool(self._try_once(self._read_ownership).cluster_id)
            self._problems.at_start(self._find_problems(), lambda: has_cluster)
        except CoordError as error:
            self.close()
            if isinstance(error.__cause__, Refusal):
                raise InvalidConfig(error.message, faults=[error.message]) from error
            raise

    # --- for every node ----------------------------------------------------------------------------------------------------------

    @property
    def problems(self) -> tuple[DatabaseProblem, ...]:
        return self._problems.found

    def check_settings(self) -> None:
        self._problems.update(self._find_problems())

    def _find_problems(self) -> list[DatabaseProblem]:
        return self._try_once(lambda: self._observer.run(self._health.find_problems))

    def observe(self) -> Ownership:
        return self._try_once(self._read_ownership)

    def _read_ownership(self) -> Ownership:
        # Use a plain read, because some versions of etcd refuse every transaction when the quota is used up.
        found = {each.key: each for each in self._observer.range(*self._keys.state).kvs}
        owner, beat, founding = (found.get(key) for key in (self._keys.owner, self._keys.beat, self._keys.founding))
        number = int(beat.value) if beat else 0
        cluster_id = msgspec.msgpack.decode(founding.value, type=Founding).cluster_id if founding else ""
        if owner is None:
            return Ownership(beat=number, cluster_id=cluster_id)
        value = msgspec.json.decode(owner.value, type=OwnerKey)
        return Ownership(owner.mod_revision, value.name, value.address, number, cluster_id)

    def take(self, seen: Ownership, name: str, address: str) -> bool:
        owner, attempt = self._keys.owner, secrets.token_hex(8)
        value = msgspec.json.encode(OwnerKey(name, address, attempt))
        self._health.known = None
        answer = self._try_once(lambda: self._link.txn([is_at(owner, seen.epoch)], [put(owner, value)], [read(owner)]))
        epoch = answer.header.revision
        if not answer.succeeded:
            # An earlier attempt may have succeeded although its response was lost.
            found = [each for each in answer.found(0) if each.value == value]
            if not found:
                return False
            epoch = found[0].mod_revision
        self._epoch, self._beat, self._renews = epoch, seen.beat, False
        self._writer, self._failure = None, None
        return True

    def beat(self) -> None:
        if not self._epoch:
            return
        keys, known = self._keys, self._health.known
        self._beat += 1  # increment even if the response times out: the write may have succeeded
        changes = [put(keys.beat, b"%d" % self._beat)]
        if known is not None and not self._renews:
            changes.append(put(keys.history, values.encode(known)))
        if self._try_once(lambda: self._beater.txn([is_at(keys.owner, self._epoch)], changes)).succeeded:
            self._try_once(lambda: self._beater.run(self._health.check))

    def read_snapshot(self) -> FollowedSnapshot | None:
        found = self._try_once(lambda: load_snapshot(self._current_reader(), has_chunks=True))
        return None if found is None else FollowedSnapshot(found[0], found[1].as_position())

    def follow(self, after: LogPosition) -> FollowedEntries | None:
        return self._try_once(lambda: follow(self._current_reader(), after))

    def _current_reader(self) -> EtcdReader:
        """Return a reader that is pinned to the current revision."""
        return EtcdReader(self._link, self._keys, self._link.range(self._keys.owner, keys_only=True).header.revision)

    # --- for the owner -----------------------------------------------------------------------------------------------------------

    def load(self) -> Restored | None:
        return self._load_state(None)

    def load_after(self, position: LogPosition) -> Restored | None:
        try:
            return self._load_state(position)
        except LostTail:
            return None  # the caller falls back to `load`, which raises the error

    def load_remains(self) -> Restored | None:
        self._renews = True
        return self._load_state(None)

    def _load_state(self, after: LogPosition | None) -> Restored | None:
        self._check_usable()
        self._try_once(self._verify_history)
        reader = EtcdReader(self._link, self._keys)
        loaded = self._try_once(lambda: load(reader, after))
        if loaded is None:
            return None
        restored = replace(loaded.restored, held=self._try_once(reader.held))
        self._writer = EtcdWriter(self._link, self._keys, self._epoch, replace(loaded, restored=restored))
        return restored

    def _verify_history(self) -> None:
        """Check that the etcd continues the history in which the last owner wrote."""
        keys = self._keys
        now = self._link.run(self._health.poll)
        answer = self._link.txn([is_at(keys.owner, self._epoch)], [read(keys.history)], [read(keys.owner)])
        if not answer.succeeded:
            raise Fenced("another node has taken over the storage in the etcd")
        stored = answer.found(0)
        if stored and not self._renews and not now.follows(msgspec.msgpack.decode(stored[0].value, type=EtcdHistory)):
            raise LostTail("the etcd was restored from a backup, and acknowledged writes may be missing")
        self._health.known = now

    def form(self, bootstrap: Bootstrap) -> None:
        self._check_usable()
        keys, founding = self._keys, Founding.of(bootstrap)
        end = empty_log(bootstrap, founding.data)
        row = seal(end, self._epoch, end.hard_state, end.records_index, end.last_index + 1, end.last_index, b"")

        def work() -> bool:
            if self._health.known is None:  # `load` was not called before
                self._verify_history()
            if self._link.range(keys.founding, keys_only=True).kvs:
                return False
            compare = [is_at(keys.owner, self._epoch), is_at(keys.founding, 0)]
            changes = [
                put(keys.founding, values.encode(founding)),
                put(keys.row(row), values.log_value(row, 0)),
                put(keys.history, values.encode(self._health.known)),
            ]
            answer = self._link.txn(compare, changes, [read(keys.owner, keys_only=True), read(keys.founding)])
            if not answer.succeeded and [each.mod_revision for each in answer.found(0)] != [self._epoch]:
                raise Fenced("another node has taken over the storage in the etcd")
            # If the same value is stored, an earlier attempt succeeded and its response was lost.
            return answer.succeeded or [each.value for each in answer.found(1)] == [values.encode(founding)]

        if not self._try_once(work):
            raise StorageFailed("the etcd holds a cluster already, so no other one is formed there")
        self.load()

    def renew(self, bootstrap: Bootstrap, batch: Batch) -> None:
        self._check_usable()
        writer, history = self._require_writer(), self._health.known
        also = [put(self._keys.founding, values.encode(Founding.of(bootstrap))), put(self._keys.history, values.encode(history))]
        with self._remembering_fatal_errors():
            self._health.wrote(self._retry_until_done(lambda: writer.write(batch, also)))
        self._writer, self._renews = None, False

    def write(self, batch: Batch) -> None:
        self._check_usable()
        writer = self._require_writer()
        with self._remembering_fatal_errors():
            try:
                if batch.is_empty:
                    self._retry_until_done(writer.confirm)
                else:
                    self._health.wrote(self._retry_until_done(lambda: writer.write(batch)))
                    # A busy node gets no idle time for cleanup, so writes also delete obsolete rows: twice as many as they add.
                    if writer.has_leftovers and (batch.stage or 2 * writer.added_rows >= IDLE_ROWS):
                        self._retry_until_done(lambda: writer.clean_up(IDLE_ROWS))
            except LostTail:
                self._record_lost_writes()
                raise

    def _record_lost_writes(self) -> None:
        """Record in the etcd that writes were lost, because the next owner may not detect it by itself."""
        self._health.known = None
        with suppress(CoordError):
            self._try_once(
                lambda: self._link.txn([is_at(self._keys.owner, self._epoch)], [put(self._keys.history, values.encode(LOST))])
            )

    def read_chunk(self, staging: Staging, seq: int) -> Chunk | None:
        self._check_usable()
        with self._remembering_fatal_errors():
            value = self._retry_until_done(lambda: EtcdReader(self._link, self._keys).get(self._keys.chunk(staging, seq)))
            if value is None or staging in self._require_writer().leftovers:
                return None
            crc, data = values.read_data_value(value)
            if chunk_crc(seq, data) != crc:
                raise corrupt(f"chunk {seq} of staging {staging} is damaged: its checksum does not fit")
        return Chunk(staging, seq, crc, data)

    def read_records(self, topic: TopicNumber, offset: int, records_max: int, bytes_max: int) -> Sequence[TopicRecord]:
        self._check_usable()

        def work() -> Sequence[TopicRecord]:
            try:
                found = read_records(EtcdReader(self._reader, self._keys), topic, offset, records_max, bytes_max)
            except DamagedRow as damage:
                raise corrupt(f"a row of records of topic {topic} {damage}") from damage
            # Check ownership after the read.  That proves that no other node had taken over and deleted records before they were
            # read.
            owners = self._reader.range(self._keys.owner, keys_only=True).kvs
            if self._epoch and [each.mod_revision for each in owners] != [self._epoch]:
                raise Fenced("another node has taken over the storage in the etcd")
            return found

        with self._remembering_fatal_errors():
            return self._retry_until_done(work, self._reader)

    def last_index(self) -> LogIndex:
        self._check_usable()
        return self._require_writer().end.last_index

    def idle(self) -> float | None:
        """Delete data that is not needed any more, a little at a time.  See `storage_thread.Housekeeping`."""
        self._check_usable()
        writer = self._writer
        if writer is None or not writer.has_leftovers:
            return None
        with self._remembering_fatal_errors():
            self._retry_until_done(lambda: writer.clean_up(IDLE_ROWS))
        return 0.0

    def size_bytes(self) -> int:
        return 0

    def measure_space(self) -> DiskSpace:
        """Return the free space in the etcd's quota, as of the last beat.  See `storage_thread.MeasuresDiskSpace`."""
        return self._health.space

    def close(self) -> None:
        """End all calls and close the connections.  Idempotent."""
        self._closing.set()
        self._failure = StorageFailed("the storage is closed")
        for link in (self._link, self._reader, self._observer, self._beater):
            link.close()

    # --- internals ----------------------------------------------------------------------------------------------------------------

    def _try_once[T](self, work: Callable[[], T]) -> T:
        """Do the work.  Raises `Unavailable` if the etcd cannot do it at the moment."""
        self._check_open()
        try:
            return work()
        except Refusal as refusal:
            why = self._explain_refusal(refusal)
            if refusal.code != OUT_OF_RANGE:  # a compaction has overtaken a read, and the next one will succeed
                self._problems.refused(why)
            raise Unavailable(why) from refusal
        except NoSpace as error:
            self._health.mark_full()
            raise Unavailable(f"the etcd has used up its quota, and refuses all writes. {ADVICE}") from error

    def _retry_until_done[T](self, work: Callable[[], T], link: EtcdLink | None = None) -> T:
        """Retry `work` until the etcd has done it.  `link`: the connection that it uses, if not the writer's."""
        link = link or self._link
        attempts = Attempts("etcd", self._closing)
        while True:
            try:
                found = self._try_once(work)
            except Unavailable as error:
                link.timeout_factor = min(2 * link.timeout_factor, _TIMEOUT_FACTOR_MAX)
                attempts.failed(error)
            else:
                link.timeout_factor = 1
                attempts.succeeded()
                return found

    def _explain_refusal(self, refusal: Refusal) -> str:
        """Return the cause of a refusal and how to fix it."""
        prefix, user = self._options.prefix, self._options.user
        if refusal.code == PERMISSION_DENIED:
            return (
                f"the etcd does not let user {user!r} read and write the keys below {prefix}. Run: "
                f"etcdctl role grant-permission ROLE readwrite {prefix} --prefix=true"
            )
        if "user name is empty" in refusal.message:
            return "the etcd asks for a user: write etcd://user:password@host:2379"
        if "request is too large" in refusal.message:
            return "the etcd takes smaller requests than by default: start its members without --max-request-bytes"
        return f"the etcd refuses a request: {refusal.message}"

    def _require_writer(self) -> EtcdWriter:
        if self._writer is None:
            raise StorageFailed("no cluster was loaded or formed")
        return self._writer

    def _check_open(self) -> None:
        if self._closing.is_set():
            raise StorageFailed("the storage is closed")
