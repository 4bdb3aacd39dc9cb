"""`TopicSensor`: waits for a message in a topic."""

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from airflow.sdk import BaseSensorOperator, Context, PokeReturnValue, conf

from coord_airflow.hooks.coord import CoordHook
from coord_airflow.mapping import partial_with_path
from coord_airflow.sensors.base import defer_until
from coord_airflow.templates import optional_text, path_template, template, text
from coord_core.errors import InvalidRequest, LostError, NotFound, NotHolder, OutcomeUnknown, RetryableError
from coord_core.text import escaped

if TYPE_CHECKING:
    from coord_airflow.triggers.topic import TopicTrigger
    from coord_core import Client, DistributedTopic

#: Messages per request.
_BATCH_SIZE = 1_000


class TopicSensor(BaseSensorOperator):
    """Waits for the first message of a topic that matches.

        TopicSensor(task_id="wait", topic="/loaded", key="orders", contains="{{ ds }}", deferrable=True)

    Returns the offset of the message; `CoordHook().read(topic, offset)` reads it.

    `key`: key that the message must have.
    `contains`: text that the message must contain; not a regular expression.
    `start`: offset of the first message to check, or "earliest".

    `group`: a consumer group, used instead of `start`.  Each message lets only one sensor of the group continue, and the next
    sensor starts behind it.  Messages in between that do not match are skipped for the whole group.  If a sensor is killed just
    after it found its message, that message is used up.

    Raises `AirflowSensorTimeout` after `timeout`, and `InvalidRequest` if `start` is beyond the topic's end.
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
        # Offset of the first unchecked message, and the topic's unique number, which changes if the topic is created again.
        self._next = self._number = 0

    def pre_execute(self, context: Context) -> None:
        super().pre_execute(context)
        self.topic = text("topic", self.topic)
        self.group = optional_text("group", self.group)
        self.key = optional_text("key", self.key)
        self.contains = optional_text("contains", self.contains)

    def execute(self, context: Context) -> Any:
        if not self.deferrable:
            return super().execute(context)
        return self._find_or_defer(time.time() + self.timeout)

    def execute_complete(self, context: Context, event: dict[str, Any]) -> int:
        """Search again: another sensor of the group may have taken the message."""
        self._next = event["offset"]
        return self._find_or_defer(event["deadline"])

    def poke(self, context: Context) -> PokeReturnValue:
        found = self._find_message()
        return PokeReturnValue(found is not None, found)

    def _find_or_defer(self, deadline: float) -> int:
        found = self._find_message()
        if found is None:
            defer_until(self, deadline, self._create_trigger(deadline))
        return found

    def _create_trigger(self, deadline: float) -> TopicTrigger:
        from coord_airflow.triggers.topic import TopicTrigger

        return TopicTrigger(
            topic=self.topic,
            start=self._next,
            number=self._number,
            group=self.group,
            key=self.key,
            contains=self.contains,
            deadline=deadline,
            coord_conn_id=self.coord_conn_id,
        )

    def _find_message(self) -> int | None:
        """Return the offset of the message, or None if there is none yet or the cluster did not answer."""
        hook = CoordHook(self.coord_conn_id)
        try:
            with hook.open(label=self.task_id) as client:
                return self._find_message_with(client)
        except (RetryableError, OutcomeUnknown, LostError, NotHolder) as error:
            self.log.warning("%s; trying again", error)
            return None

    def _find_message_with(self, client: Client) -> int | None:
        topic = client.topic(self.topic)
        if self.group is None:
            return self._search_topic(topic, _parse_offset(self.start))
        try:
            claim = topic.claim(self.group)
        except NotFound:
            return None
        if claim is None:
            self.log.info("another consumer is using the group %s; waiting", escaped(self.group))
            return None
        # Closing the client lets another consumer read for the group.
        found = self._search_topic(topic, claim.committed or 0)
        if found is not None:
            topic.commit(self.group, found + 1)
        return found

    def _search_topic(self, topic: DistributedTopic, start: int) -> int | None:
        from coord_airflow.triggers.topic import matches

        status = topic.info()
        if status is None:
            return None
        is_another_topic = self._number not in (0, status.number) or self._next > status.end
        if is_another_topic:  # the offsets of a topic that was deleted and created again start at 0
            self._next = 0
        self._number = status.number
        self._next = max(self._next, start)
        while messages := topic.read(self._next, _BATCH_SIZE):
            for message in messages:
                if matches(message, self.key, self.contains):
                    return message.offset
            self._next = messages[-1].offset + 1
        return None


def _parse_offset(start: Any) -> int:
    try:
        return 0 if start == "earliest" else int(start)
    except TypeError, ValueError:
        raise InvalidRequest(f"start must be an offset or 'earliest', not {start!r:.80}", field="start") from None
