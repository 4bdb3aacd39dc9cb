"""Whether a duplicate can wait for the result of the task that has its key.

A call can differ from its task class: it has its own `ignore_result`, or its id is no text.  Celery's `get` waits for a result
whose id has the same type.  The reservation of such a task names the kind.  So does the holder of its lock, after the name of its
machine: "web1+no-result shop@redis1:6379/13".
"""

from enum import StrEnum
from typing import Any
from uuid import UUID

from celery import Task

from coord_celery.config.project import Project
from coord_core import Owner


class ResultKind(StrEnum):
    STORED = "result"
    STORED_UNDER_UUID = "uuid-result"
    NONE = "no-result"

    @classmethod
    def of_class(cls, task: Task) -> ResultKind:
        return cls.NONE if task.ignore_result else cls.STORED

    @classmethod
    def of_call(cls, task: Task, task_id: object, *, ignores_result: bool) -> ResultKind | None:
        """Return the kind of a call's result; None if that is the kind of its class."""
        if ignores_result or not isinstance(task_id, str | UUID):
            kind = cls.NONE
        elif isinstance(task_id, UUID):
            kind = cls.STORED_UNDER_UUID
        else:
            kind = cls.STORED
        return None if kind is cls.of_class(task) else kind

    @classmethod
    def parse(cls, text: Any) -> ResultKind | None:
        return cls(text) if isinstance(text, str) and text in cls else None

    @classmethod
    def of_holder(cls, owner: Owner) -> ResultKind | None:
        machine, _, _ = owner.host.partition(" ")
        return cls.parse(machine.partition("+")[2])

    def host_of_holder(self, project: Project) -> str:
        return project.machine.replace(" ", f"+{self} ", 1)
