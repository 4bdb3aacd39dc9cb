"""Makes the calls of a scenario, and writes to the log what the caller sees."""

import contextvars
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any

import celery
from celery.result import EagerResult
from coord_celery import DuplicateTask

from tests.coord_celery.generated.history import History, Log, Result
from tests.coord_celery.generated.scenario import Call, Scenario

#: Set in callers and in a task class's `__call__`, like Flask's app context.
context: contextvars.ContextVar[bool] = contextvars.ContextVar("context")
#: The functions to call at the commit of the present transaction, like Django's `on_commit`.
transaction: contextvars.ContextVar[list[Callable[[], Any]] | None] = contextvars.ContextVar("transaction", default=None)

_KEYS = {
    "str": lambda key: f"café/{key}",
    "int": lambda key: key,
    "tuple": lambda key: (key, "north"),
    "dict": lambda key: {"region": "north", "id": key},
    "datetime": lambda key: datetime(2026, 3, 1 + key, tzinfo=UTC),
    "uuid": lambda key: uuid.UUID(int=key),
    "decimal": lambda key: Decimal(f"{key}.50"),
}


def number_in(args: Any, kwargs: Any) -> int:
    """Return the number of the call that has these arguments."""
    return kwargs["number"] if "number" in kwargs else args[1]


def result_of(state: str, value: Any) -> Result:
    if state == "FAILURE":
        return Result(state, type(value).__name__)
    return Result(state, value if state == "SUCCESS" else None)


@dataclass
class Subject:
    """A task under test: the guarded task of a scenario, or the plain task that it is compared with."""

    scenario: Scenario
    name: str
    directory: Path
    task: Any = None

    def __post_init__(self) -> None:
        self.log = Log(self.directory / f"{self.name}.log")

    def history(self) -> History:
        """Read the whole log, in any thread."""
        return History(self.scenario, Log(self.log.path).read())

    def gate(self, number: int) -> Path:
        return self.directory / f"{self.name}.gate{number}"

    def given_id(self, call: Call) -> str | None:
        label = f"step{call.number}" if call.how == "canvas" else call.id_label
        return label and f"{self.name}-{label}-{self.directory.name}"

    def arguments(self, call: Call) -> tuple[tuple[Any, ...], dict[str, Any]]:
        account = _KEYS[self.scenario.task.key_type](call.key)
        kwargs = {"tenant": "north"} if self.scenario.task.decorator == "takes" else {}
        return ((), {"number": call.number, "account": account, **kwargs}) if call.by_keyword else ((account, call.number), kwargs)

    def send(self, call: Call) -> Any:
        args, kwargs = self.arguments(call)
        options = {"countdown": call.countdown, "expires": call.expires, "task_id": self.given_id(call)}
        options = {name: value for name, value in options.items() if value is not None}
        if call.ignores_result:
            options["ignore_result"] = True
        if call.how == "eager":
            return self.task.apply(args, kwargs)
        if call.how == "send_task":
            return self.task.app.send_task(self.name, args, kwargs, **options)
        return self.task.apply_async(args, kwargs, **options) if options else self.task.delay(*args, **kwargs)

    def send_canvas(self, kind: str, calls: Sequence[Call]) -> Any:
        steps = [self.task.signature(*self.arguments(call), immutable=True, task_id=self.given_id(call)) for call in calls]
        if kind == "link":
            return steps[0].apply_async(link=steps[1])
        if kind == "chord":
            celery.chord(steps[:-1], steps[-1]).delay()
        else:
            getattr(celery, kind)(*steps).delay()
        return None

    def make(self, calls: Sequence[Call], send: Callable[[], Any]) -> Any:
        """Call `send`, and log the calls and their outcome.  Return the result of `send`; None if it raises."""
        for call in calls:
            self.log.write("made", call.number)
        try:
            result = send()
        except Exception as error:  # noqa: BLE001 - the checkers judge it
            self.log_error(calls, error)
            return None
        detail = result_of(result.state, result.result) if isinstance(result, EagerResult) else None
        for call in calls:
            self.log.write("returned", call.number, task_id=self.given_id(call) if result is None else result.id, detail=detail)
        return result

    def log_error(self, calls: Sequence[Call], error: Exception) -> None:
        name = type(error).__name__
        detail = name if name in ("DuplicateTask", "CoordUnavailable") else f"{name}: {error}"
        holder = error.holder_task_id if isinstance(error, DuplicateTask) else None
        for call in calls:
            self.log.write("raised", call.number, task_id=holder, detail=detail)
