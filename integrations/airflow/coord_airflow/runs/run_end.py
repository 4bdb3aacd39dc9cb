"""Releases the locks and the mark of a DAG run that has ended, however it ended, and records the outcome in its claims.

Usually a teardown has released them.  But Airflow starts none after a `dagrun_timeout`, a user can mark it, and a branch can skip
it.  Tasks leave hints at their run's locks, waiting sessions, claims and marks in XComs.  The process that ends the run reads them.

Rule: this runs in the scheduler, within its transaction.  There it only reads one table; a thread talks to the cluster.  If that
fails, the locks and the mark are free when they expire, and the outcome stays unknown.
"""

import logging
import threading
import time
from collections.abc import Mapping
from typing import Any

import coord_core
from coord_airflow.hold_limit import is_dag_test
from coord_airflow.holding import CLAIM, HELD, WAITS, handle_of, name_of
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.internals import decode_xcom, stored_xcoms
from coord_airflow.leader_check import record_outcome
from coord_airflow.runs.lapse import forget_work
from coord_airflow.runs.lease import end_leases, is_end_remembered, remember_end
from coord_airflow.runs.mark import MARK, Mark
from coord_airflow.session import QUARANTINE_S, TaskSession, is_foreign
from coord_core.errors import LostError, OutcomeUnknown, RetryableError, Superseded
from coord_core.text import escape_log

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Number of tries while the cluster does not answer, and the seconds between them.
_TRIES, _RETRY_DELAY_S = 30, 2.0


def finish_run(run: Any) -> None:
    """`run`: a `DagRun` row of Airflow's database."""
    # A run whose state a user has set by hand still runs its teardown tasks.
    values = stored_xcoms(run, HELD, WAITS, CLAIM, MARK) if run.state in ("success", "failed") else []
    if values and is_dag_test(run):  # the process of `dag.test()` exits next, so a thread would not finish
        _follow_hints(values, run.state == "success")
    elif values:
        # Trigger the lazy import before the thread starts, because the scheduler may fork while the thread runs.
        _ = coord_core.Client
        threading.Thread(target=_follow_hints, args=(values, run.state == "success"), name="coord-run-end", daemon=True).start()


def _follow_hints(values: list[Any], has_succeeded: bool) -> None:
    ended_at = time.time()
    hints = [hint for hint in map(decode_xcom, values) if not is_foreign(hint.get("session", hint)["label"])]
    holders = {held["session"]["name"] for held in hints if _is_granted(held)}
    for hint in (each for each in hints if "claimant" in each or _is_granted(each) or each["session"]["name"] not in holders):
        for left in reversed(range(_TRIES)):
            try:
                if "claim" in hint:
                    with CoordHook(hint["coord_conn_id"]).open() as client:
                        record_outcome(client, hint, has_succeeded, ended_at)
                elif "claimant" in hint:
                    mark = Mark(**hint)
                    mark.call(mark.release)
                else:
                    _release_or_leave_queue(hint)
                break
            except Exception as error:  # noqa: BLE001 -- the other hints still count
                if not left or not isinstance(error, RetryableError | OutcomeUnknown | LostError):
                    logger.warning("a DAG run has ended, but %s: %r", _consequence(hint), error)
                    break
                time.sleep(_RETRY_DELAY_S)


def _consequence(hint: Mapping[str, Any]) -> str:
    """Return what happens if the cluster does not learn of the run's end."""
    if "claim" in hint:
        return f"{hint['claim']} may get no outcome"
    return "its mark may stay until it expires" if "claimant" in hint else "a lock may stay held until its lease ends"


def _is_granted(hint: Mapping[str, Any]) -> bool:
    return "token" in hint or "epoch" in hint


def _is_held(client: coord_core.Client, held: Mapping[str, Any]) -> bool:
    if "election" not in held:
        return handle_of(client, held).is_held(held["token"])
    leader = client.election(held["election"]).leader()
    return leader is not None and leader.epoch == held["epoch"]


def _release_or_leave_queue(held: Mapping[str, Any]) -> None:
    """Release one lock or leadership, or leave one queue."""
    hook, session, waits = CoordHook(held["coord_conn_id"]), TaskSession(**held["session"]), not _is_granted(held)
    with hook.open() as observer:
        if not waits:
            if "token" in held:
                forget_work(observer, held)
            # Permits and leaderships that are released already become free after a safety delay.
            if not _is_held(observer, held) or ("lock" not in held and is_end_remembered(observer, held)):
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
