"""Marks the signatures of a canvas as the steps of a run, and reads that from messages.

The marks are Celery's stamps, so retries inherit them, and workers of all releases pass them on.  `Signature.stamp` is not used: it
misses the parts of `chunks`, and cannot leave out the tasks that follow a workflow.

Rule: only tasks are marked, never the chain, group or chord around them.  These pass their options on to tasks that follow.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from celery.utils.functional import maybe_list

from coord_celery.errors import CoordUnavailable, LockLost
from coord_core import Client, errors

#: The stamp that names the workflow run of a task (`WorkflowRun.stamp`).  "": the task comes after a workflow, and belongs to none.
RUN_STAMP = "coord_workflow"

#: A number that the publisher adds to the message of each task in a workflow.  Copies of the message have the same number.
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
class WorkflowRun:
    """One call of a workflow that has got the lock."""

    #: A random id, so that a workflow whose message is delivered twice has two distinct runs.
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
    def parse(cls, stamp: Any) -> "WorkflowRun":
        """Raises `ValueError` if the stamp is damaged."""
        id, session, token, hold_s, path = str(stamp).split(" ", 4)
        return cls(id, int(session), int(token), float(hold_s), path)

    def check(self, client: Client) -> None:
        """Raise `LockLost` if the run has lost its lock, or an operator is taking it away; `CoordUnavailable` without an answer."""
        try:
            client.lock(self.path).check(self.token)
        except errors.LockLost as error:
            raise LockLost(self.path, None, str(error)) from None
        except errors.RetryableError as error:
            raise CoordUnavailable(self.path, None, str(error)) from error


def stamp_in(facts: Mapping[str, Any], name: str = RUN_STAMP) -> Any:
    """Return a stamp of a message; None if it has none.  `facts`: its headers, or the fields of its request."""
    stamps = facts.get("stamps")
    return stamps.get(name) if isinstance(stamps, dict) else None


def call_in(facts: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the content of a step's `CALL_STAMP`; None if the message is no step, or a worker of release 0.4 has started it."""
    if not (stamp_in(facts) and isinstance(stamp := stamp_in(facts, CALL_STAMP), str)):
        return None
    try:
        call: dict[str, Any] = json.loads(stamp)
        return call if "id" in call and 0 < call["started"] < 2**53 else None
    except (ValueError, TypeError, KeyError, RecursionError):
        return None


def stamp_of_call(name: str, args: Any, kwargs: Any, options: Mapping[str, Any]) -> str | None:
    """Return the stamp of the run that a call is a step of; None or "" if there is none."""
    if RUN_STAMP in options or not (name == CHORD_UNLOCK or name in _MAP_TASKS):
        return options.get(RUN_STAMP)
    inner = args[1] if name == CHORD_UNLOCK and len(args or ()) > 1 else (kwargs or {}).get("task")
    return next((stamp for task in tasks_of(inner) if (stamp := task["options"].get(RUN_STAMP))), None)


def with_stamps(options: Mapping[str, Any], stamps: Mapping[str, str]) -> dict[str, Any]:
    """Return the options of a signature or of a call with these stamps added."""
    names = dict.fromkeys([*(options.get("stamped_headers") or ()), *stamps])
    return {**options, **stamps, "stamped_headers": list(names)}


def mark(signatures: Any, stamp: str, call: str | None = None) -> list[dict[str, Any]]:
    """Give the stamps of a run and its call to all tasks in and after these signatures that have none.  Return their options."""
    stamps = {RUN_STAMP: stamp, CALL_STAMP: call} if call else {RUN_STAMP: stamp}
    marked = [task["options"] for task in tasks_of(signatures) if RUN_STAMP not in task["options"]]
    for options in marked:
        options.update(with_stamps(options, stamps) if stamp else {RUN_STAMP: ""})
    return marked


def unmark(marked: list[dict[str, Any]]) -> None:
    """Undo `mark`."""
    for options in marked:
        options.pop(RUN_STAMP, None)
        options.pop(CALL_STAMP, None)
        if names := [name for name in options.pop("stamped_headers", ()) if name not in (RUN_STAMP, CALL_STAMP)]:
            options["stamped_headers"] = names


def tasks_of(signatures: Any) -> Iterator[dict[str, Any]]:
    """Yield the signatures of all tasks in and after a signature, or a list of them."""
    todo, seen = [signatures], {}
    while todo:
        found = todo.pop()
        if found is None or isinstance(found, str) or id(found) in seen:
            continue
        seen[id(found)] = found  # the members of a frozen chord share its body
        if not isinstance(found, dict):
            todo.extend(found)
            continue
        options, kwargs = found.setdefault("options", {}), found.get("kwargs") or {}
        todo.extend(options.get(name) for name in _FOLLOWER_OPTIONS)
        if found.get("subtask_type") in _MEMBER_FIELDS:
            todo.extend(kwargs.get(name) for name in _MEMBER_FIELDS[found["subtask_type"]])
            continue
        if found.get("task") in _MAP_TASKS:
            todo.append(kwargs.get("task"))
        yield found


def plain_copy(found: Any) -> Any:
    """Return a signature, or a list of them, as plain dicts and lists.  Generators are read, and arguments are not copied."""
    if found is None or isinstance(found, str):
        return found
    if not isinstance(found, dict):
        return [plain_copy(each) for each in found]
    if found.get("task") == "celery.chunks" and hasattr(found, "group"):
        return plain_copy(found.group())  # as a single task, `chunks` would end before its chunks have run, and have no result
    options, kwargs = dict(found.get("options") or {}), dict(found.get("kwargs") or {})
    options |= {name: plain_copy(options[name]) for name in _FOLLOWER_OPTIONS if name in options}
    kwargs |= {name: plain_copy(kwargs.get(name)) for name in _MEMBER_FIELDS.get(found.get("subtask_type", ""), ())}
    # Flatten inner groups.  Celery would flatten them, too, but in a chord it reverses their members.
    if found.get("subtask_type") == "group":
        kwargs["tasks"] = [task for member in kwargs["tasks"] for task in _members_of_group(member)]
    if found.get("task") in _MAP_TASKS:
        kwargs |= {"task": plain_copy(kwargs["task"]), "it": list(kwargs["it"])}
        # The signature's class would set `route_name`, but the class is lost when the signature is sent in a message.
        options.setdefault("route_name", kwargs["task"]["task"])
    return {**found, "args": list(found.get("args") or ()), "kwargs": kwargs, "options": options}


def _members_of_group(plain: dict[str, Any]) -> Any:
    return plain["kwargs"]["tasks"] if plain.get("subtask_type") == "group" else [plain]


def last_of(canvas: dict[str, Any]) -> dict[str, Any] | None:
    """Return the task or the group that gives a plain canvas its result; None for an empty chain or a chord without a body."""
    kind, kwargs = canvas.get("subtask_type"), canvas["kwargs"]
    if kind not in ("chain", "chord"):
        return canvas
    last = kwargs["body"] if kind == "chord" else next(reversed(kwargs["tasks"]), None)
    return last and last_of(last)


def give_arguments(canvas: dict[str, Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Add arguments to those of the first tasks of a plain canvas, as `canvas.delay(*args, **kwargs)` does."""
    kind = canvas.get("subtask_type")
    if canvas.get("immutable"):
        return
    args = (*args, *canvas["args"])
    if kind not in _MEMBER_FIELDS:
        canvas.update(args=list(args), kwargs=canvas["kwargs"] | kwargs)
        return
    canvas["args"] = []
    first = maybe_list(canvas["kwargs"][_MEMBER_FIELDS[kind][0]]) or []
    for member in first[:1] if kind == "chain" else first:
        give_arguments(member, args, kwargs)
