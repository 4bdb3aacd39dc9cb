"""Releases the locks of a DAG run that has ended, however it ended.

Usually a teardown has released them.  But Airflow starts none after a `dagrun_timeout`, a user can mark it, and a branch can skip
it.  Tasks store their run's locks and waiting sessions in XComs, and the process that ends the run reads these.

Rule: this runs in the scheduler, within its transaction.  There it only reads one table; a thread talks to the cluster.  If that
fails, the locks are free when their leases end.
"""

import contextlib
import json
import logging
import threading
import time
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import coord_core
from coord_airflow.hold_limit import is_dag_test
from coord_airflow.holding import HELD, WAITS, handle_of, name_of
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.runs.agreement import is_end_remembered, remember_end
from coord_airflow.runs.lease import end_leases
from coord_airflow.session import QUARANTINE_S, TaskSession
from coord_core.errors import LostError, OutcomeUnknown, RetryableError, Superseded
from coord_core.text import escape_log

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Number of tries while the cluster does not answer, and the seconds between them.
_TRIES, _RETRY_DELAY_S = 10, 2.0


def release_locks(run: Any) -> None:
    """Release the locks of `run`, a `DagRun` row of Airflow's database."""
    from sqlalchemy import select
    from sqlalchemy.orm import object_session

    from coord_airflow.compat import XComModel, create_session

    if run.state not in ("success", "failed"):  # A run whose state a user has set by hand still runs its teardown tasks.
        return
    is_ours = XComModel.key.startswith(HELD, autoescape=True) | (XComModel.key == WAITS)
    own = object_session(run)  # In `dag.test()`, the run has no SQLAlchemy session, so this is None.
    with create_session(scoped=False) if own is None else contextlib.nullcontext(own) as database:
        values = list(database.scalars(select(XComModel.value).where(XComModel.dag_run_id == run.id, is_ours)))
    if values and is_dag_test(run):  # the process of `dag.test()` exits next, so a thread would not finish
        _release_run_locks(values)
    elif values:
        # Trigger the lazy import before the thread starts, because the scheduler may fork while the thread runs.
        _ = coord_core.Client
        threading.Thread(target=_release_run_locks, args=(values,), name="coord-run-end", daemon=True).start()


def _release_run_locks(values: list[Any]) -> None:
    named = [_decode_xcom(value) for value in values]
    holders = {held["session"]["name"] for held in named if "token" in held}
    for held in (each for each in named if "token" in each or each["session"]["name"] not in holders):
        for left in reversed(range(_TRIES)):
            try:
                _release_or_leave_queue(held)
                break
            except Exception as error:  # noqa: BLE001 -- the other locks are still to be released
                if not left or not isinstance(error, RetryableError | OutcomeUnknown | LostError):
                    logger.warning("a lock of a DAG run that has ended stays held until its lease ends: %r", error)
                    break
                time.sleep(_RETRY_DELAY_S)


def _release_or_leave_queue(held: Mapping[str, Any]) -> None:
    """Release one lock, or leave one queue."""
    hook, session, waits = CoordHook(held["coord_conn_id"]), TaskSession(**held["session"]), "token" not in held
    with hook.open() as observer:
        if not waits:
            # Permits that are released already become free after a safety delay.
            if not handle_of(observer, held).is_held(held["token"]) or ("semaphore" in held and is_end_remembered(observer, held)):
                return None
            end_leases(observer, held, QUARANTINE_S)  # Airflow may still have to end processes of the run.
        # The TTL is short: if a task of the run releases the lock at this moment, the lock may stay closed for as long.
        client = hook.open(ttl=QUARANTINE_S, label=session.label, detached=session.detached())
        try:
            client.wait_connected(hook._url.timeout_ms / 1000)
            if waits:
                return client.close()
            remember_end(observer, held)
            client.hand_off(QUARANTINE_S)
        except Superseded:
            client.close()  # This releases no lock.  It tells the cluster that it need not wait for this process's lease.
            raise
        finally:
            client.abandon()
    logger.info("%s has ended without releasing %s: it is free in %g s", session.label, name_of(held), QUARANTINE_S)
    return None


def _decode_xcom(value: Any) -> Any:
    """Return the value of an XCom.  Its backend may store it elsewhere."""
    from airflow.sdk.execution_time.xcom import XCom

    if isinstance(value, str) and value.startswith(("{", '"')):
        value = json.loads(value)
    return value if isinstance(value, Mapping) else XCom.deserialize_value(SimpleNamespace(value=value))
