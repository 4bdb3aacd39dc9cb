"""Takes a lock away from a DAG run, and changes the states of its tasks."""

import contextlib
import sqlite3
from typing import Any

import coord_core
from tests.coord_airflow.conftest import HOME


def token(client: coord_core.Client, path: str) -> int | None:
    holder = client.lock(path).holder()
    return None if holder is None else holder.token


def break_lock(client: coord_core.Client, path: str) -> None:
    client.lock(path).break_(token(client, path), "the run should lose it", force=True)


def mark(ti: Any, task_id: str, state: str | None) -> None:
    """Set the state of another task in the run of `ti`."""
    with contextlib.closing(sqlite3.connect(HOME / "airflow.db", timeout=60)) as database, database:
        database.execute("UPDATE task_instance SET state = ? WHERE run_id = ? AND task_id = ?", [state, ti.run_id, task_id])


def left_s(client: coord_core.Client, path: str = "/orders") -> float:
    """Return what is left of the lease of a lock."""
    session = client.lock(path).holder().session
    return next((row.detached.held_ms or 0) / 1000 for row in client.list_sessions().rows if row.session == session)
