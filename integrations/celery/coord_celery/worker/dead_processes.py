"""Keeps the will of a killed pool process until Celery has reported its task, which can take ten seconds.

The child monitor frees the process's locks at once.  If its will ended with them, and the worker died next, nobody would fail the
task.  That order is common: the kernel kills the largest process first, and a supervisor then kills the rest.
"""

import threading
import time
from functools import partial

from coord_celery.adapter.request import task_of_process
from coord_celery.cluster.cleanup import cleanup
from coord_celery.cluster.paths import lost_path
from coord_celery.pool.shared_state import Slot
from coord_core import Client, errors
from coord_core.client.lost_runs import LostRuns
from coord_core.types import AttachmentId, SessionId

#: For how long Celery may take to notice the death, and then to store the failure, in seconds.
_NOTICE_S_MAX = 600.0
_REPORT_S = 1.0
_POLL_INTERVAL_S = 0.1


def keep_wills(app_name: str | None, client: Client, slot: Slot) -> None:
    """Call it before the attachment of a dead pool process is closed.  It may be repeated.  Raises `CoordError`."""
    if not slot.run_number and task_of_process(slot.pid) is None:
        return
    runs = LostRuns(client, lost_path(app_name))
    session, attachment = SessionId(slot.session), AttachmentId(slot.attachment)
    try:
        runs.keep(attachment)
    except errors.RequestError:  # for example before machine version 7.  The locks must be freed anyway
        return
    withdraw = partial(runs.withdraw_kept, session, attachment)
    threading.Thread(target=_withdraw_when_reported, args=(slot.pid, withdraw), name="coord-dead-process", daemon=True).start()


def _withdraw_when_reported(pid: int, withdraw: partial[int]) -> None:
    deadline_s = time.monotonic() + _NOTICE_S_MAX
    while task_of_process(pid) is not None and time.monotonic() < deadline_s:
        time.sleep(_POLL_INTERVAL_S)
    time.sleep(_REPORT_S)
    cleanup.put(f"the will of pool process {pid}", withdraw)
