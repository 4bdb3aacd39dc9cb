"""`python interval_logger.py URL NAME LOG`: clients that hold resources and log when they do, and operators that revoke them.

It also runs with the previous release, so it uses only public names and imports no other test code.  It ends when its standard
input closes.  Each line of LOG is an event for `held_intervals.read_beliefs`.
"""

import contextlib
import itertools
import json
import os
import random
import sys
import threading
import time
import traceback
from collections.abc import Callable
from typing import Any

import coord_core
from coord_core import Client, CoordError, Detached

#: The TTL of the sessions that operators interfere with.  The others have the long TTL of the URL.
TTL_S = 2
_POLL_INTERVAL_S = 0.01

URL, NAME, LOG = sys.argv[1:]
_SHORT_URL = URL.replace("ttl=60s", f"ttl={TTL_S}s")
_sessions = itertools.count()


def log_event(event: str, path: str, token: int, at: float) -> None:
    with open(LOG, "a") as log:
        log.write(json.dumps({"event": event, "who": NAME, "path": path, "token": token, "at": at}) + "\n")


def log_while_held(path: str, token: int, is_believed: Callable[[], bool]) -> None:
    """Block until the client is no longer the holder.  The logged times lie within that period, even if this thread is paused."""
    if not is_believed():
        return
    last = time.monotonic()
    if not is_believed():
        return
    log_event("start", path, token, last)
    try:
        while True:
            now = time.monotonic()
            if not is_believed():
                return
            last = now
            time.sleep(_POLL_INTERVAL_S)
    finally:
        log_event("end", path, token, last)


def hold(client: Client, path: str) -> None:
    grant = client.lock(path).acquire()
    assert grant is not None
    log_while_held(path, grant.token, grant.is_held_locally)


def lead(client: Client, path: str) -> None:
    with client.election(path).lead() as leadership:
        log_while_held(path, leadership.epoch, leadership.is_leader_locally)


def in_new_session(work: Callable[[Client, str], None], url: str, path: str) -> None:
    detached = Detached(f"/sessions/{NAME}/{next(_sessions)}") if path.endswith("/detached") else None
    with contextlib.suppress(CoordError), Client(url, label=NAME, detached=detached) as client:
        work(client, path)


def transfer(client: Client, path: str) -> None:
    election = client.election(path)
    if leader := election.leader():
        log_event("disturb", path, leader.epoch, time.monotonic())
        election.transfer(epoch=leader.epoch)


def kill(client: Client, path: str) -> None:
    if holder := client.lock(path).holder():
        log_event("disturb", path, holder.token, time.monotonic())
        client.end_session(holder.session)


def break_(client: Client, path: str) -> None:
    if holder := client.lock(path).holder():
        log_event("disturb", path, holder.token, time.monotonic())
        client.lock(path).break_(holder.token, "drill", wait=False)  # as both releases write a forced break


def after_a_pause(disturb: Callable[[Client, str], None], client: Client, path: str) -> None:
    time.sleep(random.uniform(0.2, 1.2))
    with contextlib.suppress(CoordError):  # This can fail, for example if another operator has broken the lock first.
        disturb(client, path)


def repeat_in_thread(work: Callable[..., None], *arguments: Any) -> None:
    def run() -> None:
        try:
            while True:
                work(*arguments)
        except BaseException:  # noqa: BLE001
            traceback.print_exc()
            os._exit(1)

    threading.Thread(target=run, daemon=True).start()


def main() -> None:
    assert _SHORT_URL != URL
    operator = coord_core.connect(URL, label=f"operator {NAME}")
    for work, name in ((hold, "lock"), (hold, "detached"), (lead, "election")):
        repeat_in_thread(in_new_session, work, URL, f"/steady/{NAME}/{name}")
    for work, disturb, path in (
        (lead, transfer, "/transferred"),
        (hold, kill, "/killed"),
        (hold, kill, "/killed/detached"),
        (hold, break_, "/broken"),
    ):
        repeat_in_thread(in_new_session, work, _SHORT_URL, path)
        repeat_in_thread(after_a_pause, disturb, operator, path)
    sys.stdin.read()
    os._exit(0)


if __name__ == "__main__":
    main()
