"""Reads what the cluster stores for beats, and signs added entries.

An entry says which task runs with which arguments, so it is signed (`messages/signing.py`).  Whether it is enabled is not signed,
because `disable` also works for entries of `beat_schedule`.
"""

import logging
from collections.abc import Mapping
from typing import Any

import msgspec

from coord_celery.beat.due_times import EntryProgress, Moment
from coord_celery.beat.settings import BeatSettings, catch_up_error
from coord_celery.beat.sharded_map import Row, to_json
from coord_celery.messages.signing import Keyring
from coord_celery.messages.task_message import CeleryHeaders

logger = logging.getLogger("coord.celery")


#: A definition with one of `_OPTIONAL_FIELDS`, or with a single due time, is stored under this key of its row.
#: Any other definition is in the row itself.
_NESTED_KEY = "entry"
#: The fields that a stored definition has only if they differ from these defaults.
_OPTIONAL_FIELDS = {"timezone": "", "start_ms": None, "end_ms": None, "one_off": False}


def is_definition(row: Row) -> bool:
    """Whether a row has the definition of an added entry; otherwise it only enables or disables one of `beat_schedule`."""
    return "task" in row or _NESTED_KEY in row


def definition_in(row: Row) -> Row:
    """Return the fields of the definition, which may be damaged."""
    found = row.get(_NESTED_KEY, row)
    return found if isinstance(found, dict) else {}


class Definition(msgspec.Struct, frozen=True):
    """What an added entry does."""

    task: str
    #: The kind of the schedule and its text: see `rules`.
    schedule: tuple[str, str]
    args: list[Any]
    kwargs: dict[str, Any]
    options: dict[str, Any]
    #: Name of a time zone; "" for the app's time zone.
    timezone: str = ""
    #: The first and the last moment at which the entry can be due, and whether it runs only once.
    start_ms: Moment | None = None
    end_ms: Moment | None = None
    one_off: bool = False

    @classmethod
    def from_row(cls, row: Row) -> Definition:
        """Raises `ValueError`."""
        found: Definition = _convert(definition_in(row), cls)
        _convert(found.options, _Options)
        if fault := catch_up_error(found.options.get("catch_up", "one")):
            raise ValueError(f"catch_up: {fault}")
        return found

    def row(self) -> Row:
        """Return the fields to store."""
        fields = self._stored_fields()
        return {_NESTED_KEY: fields} if self.schedule[0] == "at" or fields.keys() & {*_OPTIONAL_FIELDS} else fields

    def _stored_fields(self) -> Row:
        """Return the fields without those that have their default, because stored signatures do not cover those."""
        fields = msgspec.structs.asdict(self)
        return {name: value for name, value in fields.items() if name not in _OPTIONAL_FIELDS or value != _OPTIONAL_FIELDS[name]}

    def facts(self, settings: BeatSettings, name: str) -> tuple[str | bytes, ...]:
        """Return the values that the signature covers."""
        return "beat entry", settings.schedule, name, to_json(self._stored_fields())


class _Options(msgspec.Struct, frozen=True):
    """Options of `apply_async` whose types are validated, because a wrong type would crash the workers that get the message."""

    time_limit: float | None = None
    soft_time_limit: float | None = None
    headers: CeleryHeaders | None = None


class Switch(msgspec.Struct, frozen=True):
    """Whether an entry is enabled, and when it was added or enabled."""

    enabled: bool = True
    since_ms: int = 0

    @classmethod
    def from_row(cls, row: Row) -> Switch:
        """Raises `ValueError`."""
        found: Switch = _convert(row, cls)
        return found


def sign(keyring: Keyring, settings: BeatSettings, name: str, definition: Definition) -> Row:
    """Return the field with the signature; none without a key."""
    signature = keyring.sign(*definition.facts(settings, name))
    return {"signature": signature.hex()} if signature else {}


def refusal_reason(keyring: Keyring, settings: BeatSettings, name: str, row: Row, definition: Definition) -> str:
    """Return why an entry must not run; "" if it may."""
    try:
        signature = bytes.fromhex(row.get("signature", ""))
    except ValueError, TypeError:
        signature = b"?"
    return keyring.fault(signature, *definition.facts(settings, name))


def progress_of(name: str, row: Mapping[str, Any]) -> EntryProgress | None:
    """Return the stored progress of an entry; None if it is damaged.  Then its due times count from now."""
    try:
        return EntryProgress.from_row(row)
    except msgspec.ValidationError as error:
        logger.error("beat: the progress of entry %s is ignored, because it cannot be read: %s", name, error)
        return None


def _convert(row: Row, into: Any) -> Any:
    try:
        return msgspec.convert(row, into)
    except msgspec.ValidationError as error:
        raise ValueError(f"it cannot be read: {error}") from error
