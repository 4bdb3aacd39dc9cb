"""`TopicSensor`: waits for a message in a topic."""

import time
from bisect import bisect_right
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from airflow.sdk import Context, PokeReturnValue, conf

from coord_airflow.hooks.coord import CoordHook
from coord_airflow.mapping import partial_with_path
from coord_airflow.sensors.base import Rescheduled, defer_until
from coord_airflow.sensors.topic_group import TEMPORARY_ERRORS, SensorGroup
from coord_airflow.session import hashed_path
from coord_airflow.templates import optional_text, path_template, template, text
from coord_core.errors import InvalidRequest, OutcomeUnknown

if TYPE_CHECKING:
    from coord_airflow.triggers.topic import TopicTrigger
    from coord_core import Client, DistributedTopic, TopicStatus

#: Messages per request.
_BATCH_SIZE = 1_000
#: The key in Airflow's task state store.
_POSITION = "coord_topic_position"


class _Position(NamedTuple):
    """Where a search continues."""

    #: The number of the topic.  A topic that is created again has another one, and its offsets start at 0.
    number: int = 0
    #: The first message that was not checked.
    offset: int = 0
    #: How often the group had moved back.  That makes earlier messages free again.
    rewinds: int = 0


class TopicSensor(Rescheduled):
    """Waits for the first message of a topic that matches.

        TopicSensor(task_id="wait", topic="/loaded", key="orders", contains="{{ ds }}")

    Returns the offset of the message; `CoordHook().read(topic, offset)` reads it.

    `key`: key that the message must have.
    `contains`: text that the message must contain; not a regular expression.
    `start`: offset of the first message to check, or "earliest".

    `group`: a consumer group, used instead of `start`.  Each message lets only one sensor of the group continue.  A retried or
    cleared sensor finds its message again.  Messages that do not match stay for the group's other sensors.

    `mode`: by default, the sensor is rescheduled, so it has no worker slot between two checks.
    `deferrable`: wait in the triggerer, which notices a message at once.

    Raises `AirflowSensorTimeout` after `timeout`, `InvalidRequest` if `start` is beyond the topic's end, and `NotFound` if the
    message that it has found for its group has been deleted since.
    """

    template_fields: Sequence[str] = ("topic", "start", "group", "key", "contains")
    partial = partial_with_path("topic")

    def __init__(
        self,
        *,
        topic: str,
        start: int | str = "earliest",
        group: str | None = None,
        key: str | None = None,
        contains: str | None = None,
        coord_conn_id: str = CoordHook.default_conn_name,
        deferrable: bool = conf.getboolean("operators", "default_deferrable", fallback=False),
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        self.topic = path_template("topic", topic, self)
        self.start = template("start", start, self)
        self.group = template("group", group, self)
        self.key = template("key", key, self)
        self.contains = template("contains", contains, self)
        self.coord_conn_id = coord_conn_id
        self.deferrable = deferrable
        self._position = _Position()

    def pre_execute(self, context: Context) -> None:
        super().pre_execute(context)
        self.topic = text("topic", self.topic)
        self.group = optional_text("group", self.group)
        self.key = optional_text("key", self.key)
        self.contains = optional_text("contains", self.contains)

    def execute(self, context: Context) -> Any:
        if self.deferrable:
            return self._find_or_defer(context, time.time() + self.timeout)
        return super().execute(context)

    def execute_complete(self, context: Context, event: dict[str, Any]) -> int:
        """Search again: another sensor of the group may have taken the message."""
        self._load_position(context)
        if event.get("number") == self._position.number:
            self._position = self._position._replace(offset=event["offset"])
        return self._find_or_defer(context, event["deadline"])

    def poke(self, context: Context) -> PokeReturnValue:
        if self.reschedule:
            self._load_position(context)
        before = self._position
        found = self._find_message(context)
        if found is None and self.reschedule and self._position != before:
            self._store_position(context)
        return PokeReturnValue(found is not None, found)

    def _find_or_defer(self, context: Context, deadline: float) -> int:
        found = self._find_message(context)
        if found is None:
            self._store_position(context)
            defer_until(self, deadline, self._create_trigger(deadline))
        return found

    def _create_trigger(self, deadline: float) -> TopicTrigger:
        from coord_airflow.triggers.topic import TopicTrigger

        return TopicTrigger(
            topic=self.topic,
            start=self._position.offset,
            number=self._position.number,
            group=self.group,
            key=self.key,
            contains=self.contains,
            deadline=deadline,
            coord_conn_id=self.coord_conn_id,
        )

    # --- the position, between two processes --------------------------------------------------------------------------------------

    def _search_id(self, context: Context) -> str:
        """Return what a position is valid for.  Each process renders the arguments again."""
        return hashed_path(
            str(context["ti"].id), self.coord_conn_id, self.topic, str(self.start), self.group, self.key, self.contains
        )

    def _load_position(self, context: Context) -> None:
        stored: Any = context["task_state_store"].get(_POSITION) if "task_state_store" in context else None
        if stored is not None and stored["search"] == self._search_id(context):
            self._position = _Position(*stored["position"])

    def _store_position(self, context: Context) -> None:
        if "task_state_store" in context:
            context["task_state_store"].set(_POSITION, {"search": self._search_id(context), "position": list(self._position)})

    # --- searching ----------------------------------------------------------------------------------------------------------------

    def _find_message(self, context: Context) -> int | None:
        """Return the offset of the message, or None if there is none yet or the cluster did not answer."""
        hook = CoordHook(self.coord_conn_id)
        while True:
            try:
                with hook.open(label=self.task_id) as client:
                    if self.group is None:
                        return self._find_in_topic(client.topic(self.topic))
                    return self._find_in_group(client, self.group, context)
            except TEMPORARY_ERRORS as error:
                self.log.warning("%s; trying again", error)
                if not isinstance(error, OutcomeUnknown):  # Otherwise the sensor may have taken its message.
                    return None

    def _find_in_topic(self, topic: DistributedTopic) -> int | None:
        start, status = _parse_offset(self.start), topic.info()
        return None if status is None else self._search(topic, status, [(start, status.end)])

    def _find_in_group(self, client: Client, name: str, context: Context) -> int | None:
        from coord_airflow.triggers.topic import matches

        group = SensorGroup(client, self.topic, name, context)
        status, own = group.claim(), group.own_message()
        if own is not None and matches(own, self.key, self.contains):
            self.log.info("this task has found the message %d before", own.offset)
            return own.offset
        if status is None:
            return None
        found = self._search(client.topic(self.topic), status, group.free_ranges(status), group.record.rewinds)
        if found is not None:
            group.take(found, status)
        return found

    def _search(self, topic: DistributedTopic, status: TopicStatus, ranges: list[tuple[int, int]], rewinds: int = 0) -> int | None:
        """Return the offset of the first message that matches, in these ranges and from the position on."""
        from coord_airflow.triggers.topic import matches

        position = self._position
        if (position.number, position.rewinds) != (status.number, rewinds) or position.offset > status.end:
            position = _Position(status.number, 0, rewinds)
        starts = [start for start, _ in ranges]
        self._position = position._replace(offset=max(position.offset, starts[0]))
        while messages := topic.read(self._position.offset, _BATCH_SIZE):
            if messages[0].topic_number != status.number:
                return None  # The next check searches the new topic.
            for message in messages:
                if message.offset >= status.end:
                    return None
                if message.offset < ranges[bisect_right(starts, message.offset) - 1][1] and matches(
                    message, self.key, self.contains
                ):
                    return message.offset
                self._position = position._replace(offset=message.offset + 1)
        return None


def _parse_offset(start: Any) -> int:
    try:
        return 0 if start == "earliest" else int(start)
    except TypeError, ValueError:
        raise InvalidRequest(f"start must be an offset or 'earliest', not {start!r:.80}", field="start") from None
