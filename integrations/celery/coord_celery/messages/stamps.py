"""Marks the signatures of a canvas as the steps of an execution, and reads that from messages.

The marks are Celery's stamps, so retries inherit them.  `Signature.stamp` is not used: it misses the parts of `chunks`, and
cannot leave out the tasks that follow a workflow.

Rule: only tasks are marked, never the chain, group or chord around them.  These pass their options on to tasks that follow.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from celery.utils.functional import maybe_list

from coord_celery.errors import CoordUnavailable, LockLost
from coord_core import Client, errors

#: The stamp that names the workflow execution of a task (`WorkflowExecution.stamp`).  "": the task comes after a workflow, and
#: belongs to none.
WORKFLOW_STAMP = "coord_workflow"

#: The *step id*, which the publisher adds to the message of each task in a workflow.  Copies of the message have the same one.
STEP_STAMP = "coord_step"

#: The publisher's proof that the cluster has a record of the step (`workflows/pending.py`).  "" or missing: it may have none.
RECEIPT_STAMP = "coord_receipt"

#: JSON: the `id` of the workflow's call, when it has `started`, and the headers that a beat has given it.  Only for operators.
CALL_STAMP = "coord_call"

#: The keyword arguments that hold the members of a chain, a group or a chord, by `subtask_type`.
_MEMBER_FIELDS = {"chain": ("tasks",), "group": ("tasks",), "chord": ("header", "body")}
#: The options that hold the signatures of subsequent tasks.
_FOLLOWER_OPTIONS = ("link", "link_error", "chord", "chain")
#: Celery's tasks that have a signature in their argument `task`.  Some of them ignore their own options.
_MAP_TASKS = ("celery.map", "celery.starmap", "celery.chunks")
#: Celery's task that polls the result backend until the header of a chord has ended.  Its second argument is the chord's body.
CHORD_UNLOCK = "celery.chord_unlock"


@dataclass(frozen=True, slots=True)
class WorkflowExecution:
    """One call of a workflow that has got the lock."""

    #: A random id, so that a workflow whose message is delivered twice has two distinct executions.
    id: str
    #: The number of the detached session that has the lock, and the fencing token.
    session: int
    token: int
    hold_s: float
    #: The path of the lock.
    path: str

    def stamp(self) -> str:
        return f"{self.id} {self.session} {self.token} {self.hold_s} {self.path}"

    @classmethod
    def parse(cls, stamp: Any) -> WorkflowExecution:
        """Raises `ValueError` if the stamp is damaged."""
        id, session, token, hold_s, path = str(stamp).split(" ", 4)
        return cls(id, int(session), int(token), float(hold_s), path)

    def check(self, client: Client) -> None:
        """Raise `LockLost` if the execution has lost its lock, or is losing it to an operator; `CoordUnavailable` in an outage."""
        try:
            client.lock(self.path).check(self.token)
        except errors.LockLost as error:
            raise LockLost(self.path, None, str(error)) from None
        except errors.RetryableError as error:
            raise CoordUnavailable(self.path, None, str(error)) from error


def stamp_in(fields: Mapping[str, Any], name: str = WORKFLOW_STAMP) -> Any:
    """Return a stamp of a message; None if it has none.  `fields`: its headers, or the fields of its request."""
    stamps = fields.get("stamps")
    if not isinstance(stamps, dict):
        return None
    return stamps.get(name)


def call_in(fields: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the content of a step's `CALL_STAMP`; None if the message is no step, or a stored step of release 0.4."""
    if not stamp_in(fields):
        return None
    stamp = stamp_in(fields, CALL_STAMP)
    if not isinstance(stamp, str):
        return None

    try:
        call: dict[str, Any] = json.loads(stamp)
        is_valid = "id" in call and 0 < call["started"] < 2**53
    except ValueError, TypeError, KeyError, RecursionError:
        return None
    return call if is_valid else None


def stamp_of_call(name: str, args: Any, kwargs: Any, options: Mapping[str, Any]) -> str | None:
    """Return the stamp of the execution that a call is a step of; None or "" if there is none."""
    wraps_signature = name == CHORD_UNLOCK or name in _MAP_TASKS
    if WORKFLOW_STAMP in options or not wraps_signature:
        return options.get(WORKFLOW_STAMP)

    args = args or ()
    kwargs = kwargs or {}
    if name == CHORD_UNLOCK and len(args) > 1:
        wrapped = args[1]
    else:
        wrapped = kwargs.get("task")

    for task in tasks_of(wrapped):
        stamp: str | None = task["options"].get(WORKFLOW_STAMP)
        if stamp:
            return stamp
    return None


def with_stamps(options: Mapping[str, Any], stamps: Mapping[str, str]) -> dict[str, Any]:
    """Return the options of a signature or of a call with these stamps added."""
    old_names = options.get("stamped_headers") or ()
    unique_names = list(dict.fromkeys([*old_names, *stamps]))
    return {**options, **stamps, "stamped_headers": unique_names}


def mark(signatures: Any, stamp: str, call: str | None = None) -> list[dict[str, Any]]:
    """Give the stamps of an execution and its call to all unstamped tasks in and after these signatures.  Return their options."""
    stamps = {WORKFLOW_STAMP: stamp}
    if call:
        stamps[CALL_STAMP] = call

    marked = [task["options"] for task in tasks_of(signatures) if WORKFLOW_STAMP not in task["options"]]
    for options in marked:
        if stamp:
            options.update(with_stamps(options, stamps))
        else:
            options[WORKFLOW_STAMP] = ""
    return marked


def unmark(marked: list[dict[str, Any]]) -> None:
    """Undo `mark`."""
    for options in marked:
        options.pop(WORKFLOW_STAMP, None)
        options.pop(CALL_STAMP, None)
        names = options.pop("stamped_headers", ())
        other_names = [name for name in names if name not in (WORKFLOW_STAMP, CALL_STAMP)]
        if other_names:
            options["stamped_headers"] = other_names


def tasks_of(signatures: Any) -> Iterator[dict[str, Any]]:
    """Yield the signatures of all tasks in and after a signature, or a list of them."""
    stack = [signatures]
    visited = {}  # by `id`; it keeps the objects alive, so that no id is reused
    while stack:
        item = stack.pop()
        if item is None or isinstance(item, str):
            continue
        if id(item) in visited:  # the members of a frozen chord share its body
            continue
        visited[id(item)] = item
        if not isinstance(item, dict):
            stack.extend(item)
            continue

        options = item.setdefault("options", {})
        kwargs = item.get("kwargs") or {}
        stack.extend(options.get(name) for name in _FOLLOWER_OPTIONS)
        if item.get("subtask_type") in _MEMBER_FIELDS:
            stack.extend(kwargs.get(name) for name in _MEMBER_FIELDS[item["subtask_type"]])
            continue
        if item.get("task") in _MAP_TASKS:
            stack.append(kwargs.get("task"))
        yield item


def plain_copy(canvas: Any) -> Any:
    """Return a signature, or a list of them, as plain dicts and lists.  Generators are read, and arguments are not copied."""
    if canvas is None or isinstance(canvas, str):
        return canvas
    if not isinstance(canvas, dict):
        return [plain_copy(member) for member in canvas]
    if canvas.get("task") == "celery.chunks" and hasattr(canvas, "group"):
        return plain_copy(canvas.group())  # as a single task, `chunks` would end before its chunks have run, and have no result
    return _copy_signature(canvas)


def _copy_signature(signature: dict[str, Any]) -> dict[str, Any]:
    kind = signature.get("subtask_type", "")
    options = dict(signature.get("options") or {})
    kwargs = dict(signature.get("kwargs") or {})
    for name in _FOLLOWER_OPTIONS:
        if name in options:
            options[name] = plain_copy(options[name])
    for name in _MEMBER_FIELDS.get(kind, ()):
        kwargs[name] = plain_copy(kwargs.get(name))

    if kind == "group":
        kwargs["tasks"] = _flatten_groups(kwargs["tasks"])
    if signature.get("task") in _MAP_TASKS:
        kwargs["task"] = plain_copy(kwargs["task"])
        kwargs["it"] = list(kwargs["it"])
        # The signature's class would set `route_name`, but the class is lost when the signature is sent in a message.
        options.setdefault("route_name", kwargs["task"]["task"])

    args = list(signature.get("args") or ())
    return {**signature, "args": args, "kwargs": kwargs, "options": options}


def _flatten_groups(members: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Replace inner groups by their members.  Celery would flatten them, too, but in a chord it reverses their members."""
    flattened = []
    for member in members:
        if member.get("subtask_type") == "group":
            flattened.extend(member["kwargs"]["tasks"])
        else:
            flattened.append(member)
    return flattened


def last_of(canvas: dict[str, Any]) -> dict[str, Any] | None:
    """Return the task or the group that gives a plain canvas its result; None for an empty chain or a chord without a body."""
    kind = canvas.get("subtask_type")
    kwargs = canvas["kwargs"]
    if kind == "chord":
        last = kwargs["body"]
    elif kind == "chain":
        last = next(reversed(kwargs["tasks"]), None)
    else:
        return canvas

    if not last:
        return None
    return last_of(last)


def give_arguments(canvas: dict[str, Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Add arguments to those of the first tasks of a plain canvas, as `canvas.delay(*args, **kwargs)` does."""
    if canvas.get("immutable"):
        return

    kind = canvas.get("subtask_type")
    args = (*args, *canvas["args"])
    if kind not in _MEMBER_FIELDS:
        canvas.update(args=list(args), kwargs=canvas["kwargs"] | kwargs)
        return

    canvas["args"] = []
    first_field = _MEMBER_FIELDS[kind][0]  # for a chord, its header
    members = maybe_list(canvas["kwargs"][first_field]) or []
    if kind == "chain":
        members = members[:1]
    for member in members:
        give_arguments(member, args, kwargs)
