"""`SensorGroup`: a consumer group whose messages each let one `TopicSensor` continue.

The group's position cannot say which sensor has which message, or that a sensor has passed messages that another one waits for.
So the cluster has a `Record` for each group, in one value.

Rules:
- A sensor has its message as soon as the record says so.  The commit follows.  If it is missing, the next sensor makes it.
- Only the group's consumer writes the record, so no other client moves the position meanwhile.
"""

import hashlib
import logging
import time
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from airflow.sdk import conf

from coord_airflow.session import for_iteration, hashed_path
from coord_core.errors import LostError, NotFound, NotHolder, OutcomeUnknown, RetryableError
from coord_core.text import escape_log

if TYPE_CHECKING:
    from coord_core import Client, TopicMessage, TopicStatus

logger = logging.getLogger(__name__)
escape_log(__name__)

#: A record has at most this many sensors, and as many gaps.  Then it still fits into a value.
ENTRIES_MAX = 5_000
#: Seconds for which the cluster keeps a record after its last change.
_RECORD_TTL_S = 90 * 24 * 3600
#: Seconds for which a sensor waits for the group, and between its tries.  Another sensor has the group only for one search.
_CLAIM_WAIT_S, _CLAIM_RETRY_DELAY_S = 3.0, 0.1
#: After these, the next check of a sensor may work.
TEMPORARY_ERRORS = (RetryableError, OutcomeUnknown, LostError, NotHolder)


class Taken(NamedTuple):
    #: The offset of the sensor's message, or `~offset` if its topic was deleted.
    offset: int
    #: Identifies the try that has found the message.
    attempt: bytes


class Record(msgspec.Struct):
    #: The number of the topic.
    number: int = 0
    #: The group's position, as a sensor has last seen or set it.
    position: int = 0
    #: Whether that position may not be committed yet.
    is_pending: bool = False
    #: How often the position has moved back.
    rewinds: int = 0
    #: The ranges of offsets before the position that sensors have passed, and that no sensor has taken.  In rising order.
    gaps: list[tuple[int, int]] = []
    #: By sensor, the oldest first.
    taken: dict[bytes, Taken] = {}


class SensorGroup:
    """The group `name` of a topic, for the sensor that runs with `context`.  Closing the client releases the group."""

    def __init__(self, client: Client, topic: str, name: str, context: Any) -> None:
        self._topic, self._name = client.topic(topic), name
        self._value = client.value(hashed_path("topic group", self._topic.path, name))
        ti, deployment = context["ti"], conf.get("coord", "deployment", fallback="")
        task = hashed_path(deployment, ti.dag_id, ti.run_id, ti.task_id, -1 if ti.map_index is None else ti.map_index)
        self._sensor, self._attempt = _digest(for_iteration(task, ti), 8), _digest(str(ti.id), 4)
        self._is_first_try = ti.try_number == 1 and not getattr(context.get("dag_run"), "clear_number", 0)
        self._version = 0
        self.record = Record()

    def claim(self) -> TopicStatus | None:
        """Become the group's consumer, and read `record`.  Return None if there is no topic, or the group has another consumer."""
        status = None
        deadline_s = time.monotonic() + _CLAIM_WAIT_S
        try:
            while (claim := self._topic.claim(self._name)) is None and time.monotonic() < deadline_s:
                time.sleep(_CLAIM_RETRY_DELAY_S)
            if claim is None:
                logger.info("another consumer is using the group %s; waiting", self._name)
            else:
                status = self._topic.info()
        except NotFound:
            pass
        stored = self._value.get()
        self._version, self.record = (
            (stored.version, msgspec.msgpack.decode(stored.value, type=Record)) if stored else (0, Record())
        )
        own = self.record.taken.get(self._sensor)
        # A first try that did not find the message itself is in a new run, with the id of a deleted one.
        is_replaced = own is not None and self._is_first_try and own.attempt != self._attempt
        if is_replaced:
            del self.record.taken[self._sensor]
        if status is not None and (self._follow(status) or is_replaced):
            self._write()
        return status

    def own_message(self) -> TopicMessage | None:
        """Return the message that this sensor has found earlier, if any.  Raises `NotFound` if it was deleted."""
        own = self.record.taken.get(self._sensor)
        if own is None:
            return None
        status = self._topic.info()
        if status is not None and status.number == self.record.number and own.offset >= 0:
            for message in self._topic.read(own.offset, 1):
                if message.offset == own.offset:
                    return message
        raise NotFound(
            f"this task has found the message {max(own.offset, ~own.offset)} of {self._topic.path}, which has been deleted since,"
            " by the topic's retention or with the topic: publish the message again, and start a new run",
            path=self._topic.path,
        )

    def free_ranges(self, status: TopicStatus) -> list[tuple[int, int]]:
        """Return the ranges of the messages that a sensor can take."""
        return [*self.record.gaps, (self.record.position, status.end)]

    def take(self, offset: int, status: TopicStatus) -> None:
        """Give this sensor a message of `free_ranges`."""
        record = self.record
        if offset >= record.position:
            record.gaps.append((record.position, offset))
            record.position, record.is_pending = offset + 1, True
        parts = (part for start, end in record.gaps for part in ((start, min(end, offset)), (max(start, offset + 1), end)))
        record.gaps = [(start, end) for start, end in parts if max(start, status.earliest) < end]
        if len(record.gaps) > ENTRIES_MAX:
            start, end = record.gaps.pop(0)
            logger.warning(
                "no sensor of the group %s will get the messages %d to %d of %s: they have not matched %d sensors."
                "  If a sensor waits for them, give it a group of its own",
                *(self._name, start, end - 1, self._topic.path, ENTRIES_MAX),
            )
        record.taken.pop(self._sensor, None)
        record.taken[self._sensor] = Taken(offset, self._attempt)
        if len(record.taken) > ENTRIES_MAX:
            del record.taken[next(iter(record.taken))]
        self._write()
        if record.is_pending:
            try:
                self._commit()
                self._write()
            except TEMPORARY_ERRORS as error:
                logger.warning("%s; the next sensor of the group %s commits the message", error, self._name)

    def _follow(self, status: TopicStatus) -> bool:
        """Update the record after a new topic, a missing commit, a seek or another consumer.  Return whether it has changed."""
        record = self.record
        committed = next((group.committed for group in status.groups if group.name == self._name), None) or 0
        if record.number != status.number:
            deleted = {sensor: own._replace(offset=min(own.offset, ~own.offset)) for sensor, own in record.taken.items()}
            self.record = Record(status.number, committed, taken=deleted)
        elif record.is_pending:
            self._commit()
        elif committed != record.position:
            record.rewinds += committed < record.position
            record.position = committed
            record.gaps = [(start, min(end, committed)) for start, end in record.gaps if start < committed]
        else:
            return False
        return True

    def _commit(self) -> None:
        self.record.position = self._topic.commit(self._name, self.record.position)
        self.record.is_pending = False

    def _write(self) -> None:
        version = self._value.compare_and_set(self._version, msgspec.msgpack.encode(self.record), _RECORD_TTL_S)
        if version is None:
            raise NotHolder(f"another sensor has taken over the group {self._name}", group=self._name)
        self._version = version


def _digest(text: str, size: int) -> bytes:
    return hashlib.sha256(text.encode()).digest()[:size]
