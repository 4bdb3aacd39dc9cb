"""`TopicPublishOperator`: publishes a message to a topic."""

import json
from collections.abc import Mapping, Sequence
from datetime import date
from functools import partial
from hashlib import sha256
from typing import Any

from airflow.sdk import BaseOperator, Context

from coord_airflow.fence import Fence
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.mapping import partial_with_path
from coord_airflow.templates import optional_text, path_template, template, text
from coord_core.errors import OutcomeUnknown

#: The key in Airflow's task state store.
_FIRST_TRY = "coord_first_try"


class TopicPublishOperator(BaseOperator):
    """Publishes one message to a topic.

        TopicPublishOperator(task_id="publish", topic="/loaded", key="orders", value={"day": "{{ ds }}"})

    Returns the offset of the message; `CoordHook().read(topic, offset)` reads it.  A retry does not publish the message again.  A
    cleared task does.

    `value`: text or bytes; anything else is written as JSON.
    `key`, `headers`: the key and the headers of the message.

    `idempotency_key`: within seven days, only the first message with this key is published, and later calls return its offset.
    That includes cleared tasks, other tasks and other deployments.

    `fence`: the output of a task that took a lock, or of a `LeaderSensor`.  If that lock or leadership is lost when the message
    would be added, the operator publishes nothing and raises `StaleToken`.
    """

    template_fields: Sequence[str] = ("topic", "value", "key", "headers", "idempotency_key", "fence")
    partial = partial_with_path("topic")

    def __init__(
        self,
        *,
        topic: str,
        value: Any,
        key: str | None = None,
        headers: Mapping[str, str] | None = None,
        idempotency_key: str | None = None,
        fence: Any = None,
        coord_conn_id: str = CoordHook.default_conn_name,
        **kwargs: Any,
    ) -> None:
        super().__init__(**kwargs)
        self.topic = path_template("topic", topic, self)
        self.value = template("value", value, self)
        self.key = template("key", key, self)
        self.headers = template("headers", headers, self)
        self.idempotency_key = template("idempotency_key", idempotency_key, self)
        self.fence = template("fence", fence, self)
        self.coord_conn_id = coord_conn_id

    def execute(self, context: Context) -> int:
        topic, key = text("topic", self.topic), _text_or_bytes("key", self.key)
        headers: Any = {
            _text_or_bytes("headers", name): _text_or_bytes("headers", value) for name, value in (self.headers or {}).items()
        }
        name = optional_text("idempotency_key", self.idempotency_key or None) or self._first_try_id(context)
        once = f"/airflow/published/{sha256(name.encode()).hexdigest()}"
        held = None if self.fence is None else Fence(self.fence)
        fence = None if held is None else (held.path, held.token)
        hook = CoordHook(self.coord_conn_id)
        try:
            while True:
                try:
                    return hook.publish(topic, _encode_payload(self.value), key=key, headers=headers, once=once, fence=fence)
                except OutcomeUnknown as error:
                    self.log.warning("%s; publishing again, which does not add the message twice", error)
        finally:
            hook.close()

    def _first_try_id(self, context: Context) -> str:
        """Return the id of this task's first try since it was last cleared.  No other task, run or deployment has that id.

        Only some ways to clear a task discard its state.  But each one raises its `max_tries`, unless `retries` was lowered.
        """
        ti, store = context["ti"], context["task_state_store"]
        limits = [ti.max_tries, self.retries]
        first: Any = store.get(_FIRST_TRY) if ti.try_number > 1 else None
        if first is None or first["limits"] != limits:
            first = {"id": str(ti.id), "limits": limits}
            store.set(_FIRST_TRY, first)
        return str(first["id"])


def _text_or_bytes(argument: str, given: Any) -> str | bytes | None:
    return given if isinstance(given, bytes) else optional_text(argument, given)


def _encode_payload(value: Any) -> bytes:
    if isinstance(value, bytes):
        return value
    if isinstance(value, str | date):
        return str(value).encode()
    # Templates can also give dates in lists and dictionaries.
    return json.dumps(value, ensure_ascii=False, default=partial(text, "value")).encode()
