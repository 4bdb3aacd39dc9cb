"""The lease that the main process publishes for its children: a session's number with the end of its own lease, or nothing."""

from types import SimpleNamespace
from typing import Any

import pytest
from coord_celery.pool.shared_state import SharedState
from coord_celery.worker.session import WorkerSession

from coord_core import errors
from coord_core.client.session.leader_link import LastConnectError

OLD, NEW = 100, 200


def session_of(view: Any) -> WorkerSession:
    session = WorkerSession(SimpleNamespace(cluster=None), None)  # type: ignore[arg-type]
    session._client = SimpleNamespace(session=view)  # type: ignore[assignment]
    session._session_id = OLD
    return session


def test_lease_is_published_with_its_session():
    assert session_of(SimpleNamespace(session_id=OLD, lease_deadline=1.5)).lease() == (OLD, 1_500_000_000)


def test_a_lost_session_has_no_lease():
    assert session_of(SimpleNamespace(session_id=None, lease_deadline=None)).lease() == (0, 0)


def test_lease_of_a_new_session_is_never_published_under_the_old_session_id():
    """A child of the old session that got the new one's deadline would consider a released lock valid."""

    class Reopening:
        """A session that is lost and reopened between two reads."""

        session_id = OLD

        @property
        def lease_deadline(self) -> float:
            self.session_id = NEW
            return 30.0

    assert session_of(Reopening()).lease() == (0, 0)
    assert session_of(SimpleNamespace(session_id=NEW, lease_deadline=30.0)).lease() == (0, 0)


def test_connection_error_is_logged_once_and_then_rate_limited(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture):
    """Otherwise a wrong access token could fill the disk with log lines over a weekend."""
    troubles = iter(["refused", "refused", "away", "away"])

    def wait_connected(timeout: float) -> None:
        raise errors.Unavailable(next(troubles))

    client = SimpleNamespace(wait_connected=wait_connected, close=lambda: None)
    monkeypatch.setattr("coord_celery.worker.session.Client", lambda cluster: client)
    monkeypatch.setattr("coord_celery.worker.session._RETRY_S", 0.0)
    session = WorkerSession(SimpleNamespace(cluster=None), None)  # type: ignore[arg-type]
    assert [session._open_session() for _ in range(3)] == [None] * 3
    monkeypatch.setattr("coord_celery.worker.session._LOG_INTERVAL_S", 0.0)
    session._open_session()
    assert [record.message.rpartition(": ")[2] for record in caplog.records] == ["refused", "away", "away"]


def test_worker_keeps_its_client_while_the_nodes_report_an_outage(monkeypatch: pytest.MonkeyPatch):
    """A new client would not have backed off."""
    troubles = [errors.Unavailable("no majority", **LastConnectError(by_cluster=True).details)] * 3

    def wait_connected(timeout: float) -> None:
        if troubles:
            raise troubles.pop()

    client = SimpleNamespace(wait_connected=wait_connected)
    monkeypatch.setattr("coord_celery.worker.session.Client", lambda cluster: client)
    assert WorkerSession(SimpleNamespace(cluster=None), None)._open_session() is client


def test_worker_never_reuses_a_session_id_and_records_its_cluster_id(tmp_path):
    """Otherwise it would close the attachment of a former child in a new cluster, where another child has this number."""
    shared_state = SharedState.create(tmp_path, margin_ns=1)
    session = WorkerSession(SimpleNamespace(cluster=None), shared_state)  # type: ignore[arg-type]
    views = [SimpleNamespace(session_id=number, cluster_id=name) for number, name in ((OLD, "old"), (OLD, "new"), (NEW, "new"))]
    assert [session._adopt_session(SimpleNamespace(session=view)) for view in views] == [True, False, True]
    assert (shared_state.is_of_cluster("old"), shared_state.is_of_cluster("new")) == (False, True)
