"""Reads messages of topics and parking lots for clients, from memory or from the disk.

A fetch is a linearizable read: a majority has confirmed this leader when the fetch found its position, so the messages in the
answer existed.  Messages that retention deletes while the disk reads are left out.  Followers that need the records of a snapshot
get them in the same way.

Limit: FETCHES_MAX reads may wait for the disk.  Over it, a client's fetch is refused with Busy, and a follower asks again.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import count

import msgspec

from coord_core.errors import START_ANEW, StorageCorrupt
from coord_core.machine import Machine
from coord_core.machine.base.wall_clock import WallClock
from coord_core.machine.parking.parking_queries import StoredDelivery
from coord_core.protocol.messages import ServerMessage, Told
from coord_core.protocol.parking import Delivery, ParkedPage, ParkedScan, ParkingFetch, ParkingFetched
from coord_core.protocol.results import Failed
from coord_core.protocol.topics import FETCH_BYTES_MAX, FETCH_RECORDS_MAX, TopicFetch, TopicFetched, TopicRecord
from coord_core.replica.pending_requests import Origin
from coord_core.replica.record_buffer import RecordBuffer
from coord_core.replica.snapshot_transfer import PeerMessage, RecordsAsk, RecordsPart
from coord_core.replica.work import Work
from coord_core.storage.records import take
from coord_core.types import TopicNumber

FETCHES_MAX = 1_024

type RecordsCallback = Callable[[list[TopicRecord]], None]
type _ParkingAnswer = ParkingFetched | ParkedPage


@dataclass(frozen=True, slots=True)
class RecordRead:
    """Read records of a topic from the disk."""

    number: int
    topic: TopicNumber
    offset: int
    records_max: int
    bytes_max: int


_BUSY = Failed("Busy", f"{FETCHES_MAX} reads of messages are waiting for the disk; try again in a moment", {"limit": FETCHES_MAX})


def _backdated(record: TopicRecord, wall_clock: WallClock) -> TopicRecord:
    """Return the record for a client, which takes its age from its timestamp: earlier by the outages since then."""
    missed_ms = wall_clock.missed_ms(record.time_ms)
    return msgspec.structs.replace(record, time_ms=record.time_ms - missed_ms) if missed_ms else record


class _ParkingFetchCollector:
    """Collects the messages of one fetch from a parking lot."""

    def __init__(self, answer: _ParkingAnswer, placed: list[StoredDelivery], reply: Callable[[_ParkingAnswer], None]) -> None:
        self._answer = answer
        self._reply = reply
        self._left = len(placed)
        self._found: dict[int, Delivery] = {}

    def take(self, placed: StoredDelivery, records: list[TopicRecord]) -> None:
        # A message that was deleted meanwhile is left out.
        if records and records[0].offset == placed.offset:
            offset = placed.delivery.offset
            self._found[offset] = msgspec.structs.replace(placed.delivery, message=records[0].payload)
        self._left -= 1
        if not self._left:
            deliveries = tuple(self._found[offset] for offset in sorted(self._found))
            self._reply(msgspec.structs.replace(self._answer, deliveries=deliveries))


class Fetches:
    """The reads of one node."""

    def __init__(self, records: RecordBuffer, work: Work) -> None:
        self._records = records
        self._work = work
        # The outstanding disk reads, by number: the callback that gets the records, and whether a missing record is an error.
        self._waiting: dict[int, tuple[RecordsCallback, bool]] = {}
        # By read number: the client that waits for the read.  Reads for other nodes are not listed.
        self._clients: dict[int, Origin] = {}
        self._numbers = count(1)
        #: The disk reads to start in the next loop iteration.
        self.reads: list[RecordRead] = []
        self.replies: list[tuple[int, ServerMessage]] = []
        self.messages: list[PeerMessage] = []

    # --- requests ----------------------------------------------------------------------------------------------------------------

    def fetch(self, origin: Origin, query: TopicFetch, machine: Machine, now_ms: int, wall_clock: WallClock) -> None:
        """Answer a client's fetch, which a majority has confirmed.  `now_ms`: cluster time."""
        placed = machine.topics.locate(query, now_ms)
        if isinstance(placed, Failed) or placed.next >= placed.end:
            self._reply(origin, placed)
            return

        def on_records(records: list[TopicRecord]) -> None:
            # Messages that were published meanwhile belong to a later fetch.
            known = tuple(_backdated(record, wall_clock) for record in records if record.offset < placed.end)
            following = known[-1].offset + 1 if known else placed.next
            self._reply(origin, msgspec.structs.replace(placed, records=known, next=following))

        if not self._start_disk_read(placed.topic, placed.next, query.records_max, query.bytes_max, on_records, client=origin):
            self._reply(origin, _BUSY)

    def fetch_deliveries(self, origin: Origin, query: ParkingFetch | ParkedScan, machine: Machine) -> None:
        """Answer a confirmed fetch from a parking lot.  Reads each message separately, because they are in several segments."""
        found = machine.parking.locate(query)
        if isinstance(found, Failed):
            self._reply(origin, found)
        elif len(self._waiting) + len(found[1]) > FETCHES_MAX:
            self._reply(origin, _BUSY)
        elif not found[1]:
            self._reply(origin, found[0])
        else:
            gathering = _ParkingFetchCollector(found[0], found[1], partial(self._reply, origin))
            for each in found[1]:
                self._start_disk_read(each.segment, each.offset, 1, FETCH_BYTES_MAX, partial(gathering.take, each), client=origin)

    def serve_follower(self, ask: RecordsAsk, machine: Machine) -> None:
        """Answer a follower that asks for records of a snapshot, without those that the topic does not keep any more.

        The disk may lack even more old records than the machine expects: after a restart, this node may not have reapplied the
        entry that removed them.  The follower will apply it, too.
        """
        kept = machine.logs.get(ask.topic)
        begin = ask.end if kept is None else max(ask.offset, kept.earliest)

        def on_records(records: list[TopicRecord]) -> None:
            if not records and begin < ask.end:
                # The remaining records are so recent that they are in memory only.
                young = [record for record in self._records.recent(ask.topic) if record.offset >= begin]
                records = take(young, FETCH_RECORDS_MAX, FETCH_BYTES_MAX)
            wanted = tuple(record for record in records if begin <= record.offset < ask.end)
            following = wanted[-1].offset + 1 if wanted else ask.end
            part = RecordsPart(
                sender=ask.to,
                to=ask.sender,
                term=ask.term,
                sha256=ask.sha256,
                topic=ask.topic,
                offset=ask.offset,
                records=wanted,
                next=following,
            )
            self.messages.append(part)
            self._work.add(Fetches)

        if begin >= ask.end:
            on_records([])
        else:
            self._start_disk_read(ask.topic, begin, FETCH_RECORDS_MAX, FETCH_BYTES_MAX, on_records, must_be_complete=False)

    def drain(self) -> list[Origin]:
        """Remove and return the clients that wait for the disk: another node leads, and the disk may never answer."""
        askers, self._clients = self._clients, {}
        for number in askers:
            del self._waiting[number]
        return list(dict.fromkeys(askers.values()))

    # --- disk reads ---------------------------------------------------------------------------------------------------------------

    def records_read(self, read: RecordRead, records: list[TopicRecord], machine: Machine) -> None:
        """The disk has answered.  Raises `StorageCorrupt` if records are missing."""
        self._clients.pop(read.number, None)
        waiting = self._waiting.pop(read.number, None)
        if waiting is None:
            # Nobody waits for this read any more: the client was redirected to the next leader.
            return
        on_records, must_be_complete = waiting
        log = machine.logs.get(read.topic)
        if log is not None and must_be_complete:
            begin = max(read.offset, log.earliest)
            # Ignore records that retention has deleted during the disk read.  If no record remains, the client fetches again.
            kept = [record for record in records if record.offset >= begin]
            if kept or not records:
                self._check_no_records_missing(read.topic, begin, log.end, kept)
            records = kept
        on_records(records)

    def _check_no_records_missing(self, topic: TopicNumber, begin: int, end: int, records: list[TopicRecord]) -> None:
        if records:
            is_complete = records[0].offset == begin and records[-1].offset - begin + 1 == len(records)
        else:
            # An empty disk read is valid if the requested records are so new that they are in memory only.
            is_complete = begin >= end or self._records.read(topic, begin, 1, 1) is not None
        if not is_complete:
            message = f"messages of topic {topic} are missing on the disk, from offset {begin} on"
            raise StorageCorrupt(
                f"{message}. This node must not use its data directory any more: move it away and {START_ANEW}.", topic=topic
            )

    def _start_disk_read(
        self,
        topic: TopicNumber,
        offset: int,
        records_max: int,
        bytes_max: int,
        on_records: RecordsCallback,
        *,
        must_be_complete: bool = True,
        client: Origin | None = None,
    ) -> bool:
        """Read records from memory or the disk; False if too many reads wait for the disk.

        `must_be_complete`: all records that the machine has must exist.  `client`: the client that waits for them.
        """
        found = self._records.read(topic, offset, records_max, bytes_max)
        if found is not None:
            on_records(found)
        elif len(self._waiting) >= FETCHES_MAX:
            return False
        else:
            number = next(self._numbers)
            self._waiting[number] = on_records, must_be_complete
            if client is not None:
                self._clients[number] = client
            self.reads.append(RecordRead(number, topic, offset, records_max, bytes_max))
            self._work.add(Fetches)
        return True

    def _reply(self, origin: Origin, answer: TopicFetched | _ParkingAnswer | Failed) -> None:
        self.replies.append((origin.connection, Told(origin.seq, answer)))
        self._work.add(Fetches)
