"""The methods of `CoordHook`."""

import json
import logging
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from airflow.providers_manager import ProvidersManager
from airflow.sdk.exceptions import AirflowSkipException
from airflow.sdk.providers_manager_runtime import ProvidersManagerTaskRuntime
from coord_airflow.holding import held_by_another
from coord_airflow.hooks.coord import CoordHook

import coord_core
from tests.support.waiting import until


def test_lock_is_held_while_the_body_runs(client: coord_core.Client):
    with CoordHook().lock("/orders", ttl=60) as held:
        held.check()
        CoordHook().check("/orders", held.token)
        with pytest.raises(TimeoutError), CoordHook().lock("/orders", timeout=0):
            pass
    with pytest.raises(coord_core.LockLost):
        CoordHook().check("/orders", held.token)


def test_task_that_waits_logs_the_holder(
    client: coord_core.Client, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
):
    def work() -> None:
        with CoordHook().lock("/orders", timeout=60):
            pass

    monkeypatch.setattr(CoordHook, "log", logging.getLogger("hook"))
    with caplog.at_level(logging.INFO, "hook"), ThreadPoolExecutor() as pool:
        with client.lock("/orders", label="the import"):
            waiting = pool.submit(work)
            until(client.lock("/orders").waiters, what="a waiter")
            assert re.search(r"/orders is held by \S+ the import; waiting", caplog.text)
        waiting.result(60)


def test_with_block_raises_lock_lost_at_its_end_if_the_lock_was_broken(client: coord_core.Client):
    with pytest.raises(coord_core.LockLost), CoordHook().lock("/orders") as held:
        client.lock("/orders").break_(held.token, "a test", force=True)


def test_hooks_refuse_writes_inside_a_lost_block(client: coord_core.Client):
    def work() -> None:
        with CoordHook().lock("/orders", ttl=3) as held:
            client.lock("/orders").break_(held.token, "a test", force=True)
            until(lambda: not held.is_held_locally())
            CoordHook().publish("/loaded", b"late")

    with pytest.raises(coord_core.LockLost):
        work()
    assert CoordHook().publish("/loaded", b"after the block") == 0


def test_wait_inside_the_own_block_raises(client: coord_core.Client):
    with CoordHook().lock("/orders"), pytest.raises(coord_core.InvalidRequest, match="itself"), CoordHook().lock("/orders"):
        pass


def test_killed_earlier_try_does_not_cause_a_skip_if_on_busy_is_set_to_skip(
    client: coord_core.Client, monkeypatch: pytest.MonkeyPatch
):
    """The task waits until the session of the try whose worker was killed has ended."""

    def check_and_end_session(lock: coord_core.DistributedLock, label: str) -> str | None:
        busy = held_by_another(lock, label)
        assert client.end_session(lock.holder().session, force=True)
        return busy

    with (
        CoordHook().lock("/orders", label="load"),
        pytest.raises(AirflowSkipException, match=r"/orders is held by .* load"),
        CoordHook().lock("/orders", on_busy="skip"),
    ):
        pass
    killed = CoordHook().open(label="load", ttl=600)
    killed.lock("/orders").acquire()
    killed.abandon()
    monkeypatch.setattr("coord_airflow.hooks.coord.held_by_another", check_and_end_session)
    monkeypatch.setattr("coord_airflow.hooks.coord._RETRY_DELAY_S", 0)
    with CoordHook().lock("/orders", label="load", on_busy="skip"):
        pass


def test_task_is_not_skipped_because_the_cluster_does_not_answer(unused_address: str, monkeypatch: pytest.MonkeyPatch):
    nowhere = {"conn_type": "coord", "host": unused_address, "extra": {"timeout": "100ms"}}
    monkeypatch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps(nowhere))
    with pytest.raises(TimeoutError), CoordHook().lock("/orders", timeout=0.5, on_busy="skip"):
        pass


def test_hook_reads_the_leader_and_publishes(client: coord_core.Client):
    hook = CoordHook()
    assert hook.leader("/site") is None
    with client.election("/site").lead() as leadership:
        leader = hook.leader("/site")
        assert leader is not None
        assert leader.epoch == leadership.epoch
    hook.publish("/loads", b"done")
    assert [message.payload for message in client.topic("/loads").read()] == [b"done"]
    hook.close()


def test_connection_test_reports_success_and_failure(client: coord_core.Client, monkeypatch: pytest.MonkeyPatch):
    is_ok, reported = CoordHook().test_connection()
    assert is_ok, reported
    monkeypatch.setenv("AIRFLOW_CONN_COORD_DEFAULT", '{"conn_type": "coord", "host": "no such host"}')
    is_ok, reported = CoordHook().test_connection()
    assert not is_ok
    assert "host" in reported


def test_airflow_accepts_the_provider_description():
    """Airflow checks the provider's description against its schema, and leaves out the parts that do not match."""
    assert "coord-core" in ProvidersManager().providers
    hook = ProvidersManagerTaskRuntime().hooks["coord"]
    assert hook is not None
    assert hook.hook_class_name == "coord_airflow.hooks.coord.CoordHook"


def test_hook_reads_one_message_or_a_range(client: coord_core.Client):
    for payload in (b"a", b"b", b"c"):
        client.topic("/loads").publish(payload)
    hook = CoordHook()
    for offsets, expected in {(1,): b"b", (0, 2): b"ab", (1, 3): b"bc", (1, 1): b"", (2, 1): b""}.items():
        assert b"".join(message.payload for message in hook.read("/loads", *offsets)) == expected, offsets
    hook.close()


def test_read_raises_for_a_message_that_is_deleted_or_not_published(client: coord_core.Client):
    topic = client.topic("/loads")
    topic.create(max_records=2)
    for payload in (b"a", b"b", b"c"):
        topic.publish(payload)
    until(lambda: topic.read()[0].offset == 1)
    hook = CoordHook()
    for offsets, words in {
        (0,): "starts at 1",
        (0, 3): "starts at 1",
        (1, 9): "message 3",
        (3,): "message 3",
        (4,): "no offset",
    }.items():
        with pytest.raises(coord_core.NotFound, match=words):
            hook.read("/loads", *offsets)
    with pytest.raises(coord_core.NotFound):
        hook.read("/none", 0)
    hook.close()
