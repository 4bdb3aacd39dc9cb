"""Helpers for tests of lock tasks: a minimal task context, and the modes in which a task waits."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

Probe = Callable[[], Any]


def task_context(**other: Any) -> Any:
    """Return the context of a task without a DAG run."""
    ti = {"dag_id": "d", "run_id": "r", "task_id": "t", "map_index": -1, "try_number": 1, "id": "a", "xcom_push": lambda *_: None}
    ti |= {"loop": None, "get_first_reschedule_date": lambda _: None}
    return {"ti": SimpleNamespace(**{**ti, **other})}


WAIT_MODES = pytest.mark.parametrize("options", [{}, {"deferrable": True}], ids=["default", "deferrable"])
