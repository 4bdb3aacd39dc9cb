"""Keeps a DAG's `default_args` from the tasks that coord adds to it.  They are meant for the user's tasks."""

import contextlib
from collections.abc import Iterator
from typing import Any

#: The added tasks inherit only what says where and when a task can run, and the arguments of coord's own locks.
INHERITED = {
    *("owner", "queue", "executor", "executor_config", "run_as_user", "start_date", "end_date"),
    *("coord_conn_id", "hold", "ttl", "handoff_ttl", "on_busy", "order"),
}


@contextlib.contextmanager
def inheriting_little(*parents: Any) -> Iterator[None]:
    """Within the `with` statement, these DAGs and task groups have only the `INHERITED` arguments."""
    before = [parent.default_args for parent in parents]
    try:
        for parent in parents:
            parent.default_args = {name: value for name, value in parent.default_args.items() if name in INHERITED}
        yield
    finally:
        for parent, arguments in zip(parents, before, strict=True):
            parent.default_args = arguments
