"""Tasks that wait in order of their logical dates, as those of a backfill should."""

import threading
from datetime import UTC, datetime
from typing import Any

import pytest
from airflow.sdk import DAG, task
from coord_airflow.operators.lock import AcquireLockOperator, ReleaseLockOperator
from coord_airflow.operators.semaphore import AcquireSemaphoreOperator, ReleaseSemaphoreOperator
from coord_airflow.sensors.lock import LockSensor

import coord_core
from tests.coord_airflow.conftest import serialize
from tests.coord_airflow.lock_tasks import task_context
from tests.support.tiers import slow
from tests.support.waiting import until

FIRST, SECOND = datetime(2026, 3, 1, tzinfo=UTC), datetime(2026, 3, 2, tzinfo=UTC)


def section(**options: Any) -> DAG:
    with DAG("ordered", schedule=None) as dag:
        if "limit" in options:
            taken: Any = AcquireSemaphoreOperator(task_id="lock", semaphore="/orders", **options)
            given: Any = ReleaseSemaphoreOperator(task_id="unlock", held=taken.output)
        else:
            taken = AcquireLockOperator(task_id="lock", lock="/orders", **options)
            given = ReleaseLockOperator(task_id="unlock", held=taken.output)

        @task
        def work() -> None: ...

        taken >> work() >> given.as_teardown(setups=taken)
    return dag


@pytest.mark.more
@pytest.mark.parametrize(
    "options",
    [
        {},
        slow({"deferrable": True}),
        slow({"mode": "reschedule", "poke_interval": 0.1}),
        {"limit": 1},
        slow({"limit": 1, "deferrable": True}),
    ],
    ids=str,
)
def test_logical_date_determines_the_place_in_the_queue(client: coord_core.Client, options: dict[str, Any]):
    """The run that arrives last is first in the queue if it has the oldest date."""
    kind: Any = client.semaphore if "limit" in options else client.lock
    limit = [1] if "limit" in options else []
    blocker, later = kind("/orders", *limit), kind("/orders", *limit, order=SECOND)
    blocker.acquire()
    has_place = options.get("mode") != "reschedule"
    seen: list[Any] = []

    def wait() -> None:
        with later:
            pass

    def release_blocker() -> None:
        until(lambda: len(blocker.waiters()) == 1 + has_place, "the DAG waits", timeout_s=60)
        seen.extend(party.order for party in blocker.waiters())
        blocker.release()

    threads = [threading.Thread(target=wait), threading.Thread(target=release_blocker)]
    threads[0].start()
    until(blocker.waiters, "another client waits", timeout_s=60)
    threads[1].start()
    dag = section(order="{{ logical_date }}", **options)
    serialize(dag)
    done = dag.test(logical_date=FIRST)
    for thread in threads:
        thread.join()
    assert {str(each.state) for each in done.get_task_instances()} == {"success"}
    assert seen == [*([FIRST.timestamp()] if has_place else []), SECOND.timestamp()]


@pytest.mark.more
def test_a_run_without_a_logical_date_waits_in_order_of_arrival(client: coord_core.Client, run: Any):
    """This is the case when an asset has started the run.  Airflow's templates have no such variable then."""
    dag = section(order="{{ logical_date }}")
    serialize(dag)
    done = dag.test()
    assert {str(each.state) for each in done.get_task_instances()} == {"success"}


@pytest.mark.parametrize(("order", "rank"), [(None, None), ("{{ ds }}", None), (5, "5"), ("{{ 2 * 3 }}", "6"), (FIRST, str(FIRST))])
def test_the_order_can_be_a_number_or_a_date(order: Any, rank: str | None):
    sensor = LockSensor(task_id="lock", lock="/orders", order=order)
    with DAG("plain", schedule=None) as dag:
        dag.add_task(sensor)
    context: Any = {**task_context(), "dag": dag, "dag_run": type("Run", (), {"start_date": None})}
    sensor.pre_execute(context)
    assert sensor._rank == rank


def test_unsortable_order_fails_the_task(client: coord_core.Client):
    sensor = LockSensor(task_id="lock", lock="/orders")
    sensor._rank = "first"
    with pytest.raises(coord_core.InvalidRequest, match="order must be a number, a date or a time, not 'first'"):
        sensor.execute(task_context())
