"""What a task does with the lock of its run if an answer or the lock gets lost."""

import threading
from types import SimpleNamespace

import pytest
from coord_airflow import run_lock
from coord_airflow.guard import SectionGuard
from coord_airflow.run_lock import Retaking, RunLock
from coord_airflow.session import TaskSession

import coord_core
from coord_core.errors import OutcomeUnknown
from coord_core.testing.real_cluster import RealCluster


class Lock:
    """What `Retaking` uses of a `RunLock`.  The output of the run's lock task is here, not in Airflow."""

    taker, ti = SimpleNamespace(task_id="lock"), SimpleNamespace(task_id="load", start_date=None)

    def __init__(self, observer: coord_core.Client) -> None:
        self.observer = observer
        self.held = self.known = None

    def is_held(self, _context) -> bool:
        return self.held is not None and self.observer.lock(self.held["lock"]).is_held(self.held["token"])

    def retaken(self, held, _context) -> None:
        self.held = held

    def sensor(self) -> "Sensor":
        return Sensor()

    def taker_name(self) -> str:
        return "lock"

    def session_name(self) -> str:
        return "/airflow/taker"

    def is_marked(self) -> bool:
        return False

    def hold_s(self) -> float:
        return 60.0


class Sensor:
    """What `Retaking` uses of the task that takes the lock."""

    coord_conn_id, ttl, handoff_ttl, timeout, deferrable = "coord", 10.0, 60.0, 30.0, False
    trigger = None

    def wanted(self):
        return {"lock": "/table"}

    def handle(self, client: coord_core.Client):
        return client.lock("/table")

    def busy(self, _handle, _label):
        return None

    def require_unpaused_dag(self) -> None:
        pass

    outlast_cleared_tasks = require_unpaused_dag


def test_lock_is_kept_if_the_answer_to_a_hand_off_gets_lost(cluster: RealCluster, monkeypatch: pytest.MonkeyPatch):
    url = f"coord://{cluster.address(0)},{cluster.address(1)},{cluster.address(2)}/lost-answer"
    lost = []

    class Client(coord_core.Client):
        def hand_off(self, *arguments, **more) -> None:
            super().hand_off(*arguments, **more)
            if not lost:
                lost.append(True)
                raise OutcomeUnknown("the answer got lost")

    class Hook:
        def __init__(self, _conn_id: str) -> None:
            pass

        def open(self, *, ttl: float, **options) -> coord_core.Client:
            return Client(f"{url}?ttl={ttl:.0f}s", **options)

    monkeypatch.setattr(run_lock, "CoordHook", Hook)
    monkeypatch.setattr(TaskSession, "of", lambda _context, _task: TaskSession("/airflow/load", 1, "x", "load"))
    with coord_core.connect(url) as observer:
        lock = Lock(observer)
        Retaking(lock, {}, may_wait=True, may_defer=False, has_waited=False).run()
        assert lost
        assert lock.is_held({})


def test_task_that_was_deferred_does_not_start_anew_in_a_paused_dag(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    """Airflow forgets where a rescheduled task was to continue, so it would do its work twice."""
    monkeypatch.setattr(Sensor, "coord_conn_id", "coord_default")
    monkeypatch.setattr(Sensor, "require_unpaused_dag", lambda _: pytest.fail("it would be rescheduled"))
    monkeypatch.setattr(TaskSession, "of", lambda _context, _task: TaskSession("/airflow/load", 1, "x", "load"))
    lock = Lock(client)
    Retaking(lock, {}, may_wait=True, may_defer=False, has_waited=False).run()
    assert lock.is_held({})


def test_task_is_told_that_its_run_has_lost_the_lock(cluster: RealCluster, caplog: pytest.LogCaptureFixture):
    """The renewal opens the run's session by its name, which also succeeds if that session has ended."""
    url = f"coord://{cluster.address(0)},{cluster.address(1)},{cluster.address(2)}/lost-lock"
    session = TaskSession("/airflow/lock", 1, "x", "lock")
    with coord_core.Client(url, detached=session.detached()) as client:
        grant = client.lock("/table").acquire()
        client.hand_off(60)
    held = {"lock": "/table", "token": grant.token, "session": session.plain()}

    def connect(ttl: float = 10.0, **options) -> coord_core.Client:
        return coord_core.Client(f"{url}?ttl={ttl:.0f}s", **options)

    hook = SimpleNamespace(open=connect, url=SimpleNamespace(timeout_ms=5000))
    lock = SimpleNamespace(held=held, _hook=hook, _limit=SimpleNamespace(ttl=10.0), hold_s=lambda: 60.0)
    lock.keep = lambda hold_s: RunLock.keep(lock, hold_s)
    lock.keep(60.0)
    with coord_core.connect(url) as operator:
        operator.lock("/table").break_(grant.token, "it hangs")
        with operator.lock("/table"):
            task = SimpleNamespace(_is_over=threading.Event(), _ti=SimpleNamespace(task_id="load"))
            SectionGuard._renew(task, [lock], 0.0, 1.0)
    assert "load works without its lock: the run has lost /table" in caplog.text
