"""Keeps a DAG's `default_args` from the tasks that coord adds to it.  They are meant for the user's tasks."""

import contextlib
from collections.abc import Iterator
from typing import Any

#: All added tasks inherit what says where and when a task can run.
TO_RUN = ("owner", "queue", "executor", "executor_config", "run_as_user", "start_date", "end_date", "params")
#: Those of a section also inherit the arguments of coord's locks.  The policy's sensor is in DAGs that know nothing of coord.
FOR_SECTIONS = (*TO_RUN, "coord_conn_id", "hold", "ttl", "handoff_ttl", "on_busy", "order", "permits")


def has_coordinator(queue: str | None) -> bool:
    """Return whether Airflow starts the tasks of this queue in another language than Python."""
    from airflow.sdk import conf  # Airflow loads a policy while it is still being imported itself.

    routes = conf.getjson("sdk", "queue_to_coordinator", fallback={})
    return isinstance(routes, dict) and queue in routes


@contextlib.contextmanager
def inheriting_little(*parents: Any, names: tuple[str, ...]) -> Iterator[None]:
    """Within the `with` statement, these DAGs and task groups have only the arguments with these names."""
    before = [parent.default_args for parent in parents]
    try:
        for parent in parents:
            parent.default_args = {name: value for name, value in parent.default_args.items() if name in names}
            if has_coordinator(parent.default_args.get("queue")):
                del parent.default_args["queue"]
        yield
    finally:
        for parent, arguments in zip(parents, before, strict=True):
            parent.default_args = arguments
