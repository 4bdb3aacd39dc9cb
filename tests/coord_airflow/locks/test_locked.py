"""`@locked` holds a lock while the function of a TaskFlow task runs."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Annotated, Any

import pytest
from airflow.sdk import DAG, Param, task
from coord_airflow.decorators import locked, without_locks

import coord_core
from tests.coord_airflow.conftest import serialize
from tests.support.waiting import until


def test_task_gets_the_lock_that_its_template_names(client: coord_core.Client, run: Any):
    """`held` may be anywhere among the parameters, and Airflow still fills in its own."""
    with DAG("customers", schedule=None, params={"customer": Param("acme")}) as dag:

        @task(multiple_outputs=True)
        @locked("/warehouse/{{ params.customer }}/{{ table }}")
        def load(held: Any, table: str, ti: Any = None, *, mode: str = "full") -> dict[str, Any]:
            holder: Any = client.lock("/warehouse/acme/orders").holder()
            held.check()
            return {"same": holder.token == held.token, "label": holder.owner.label, "given": [table, ti.task_id, mode]}

        load("orders")
    done = run(dag)
    label = f"tests: customers.load {done.instances['load'].run_id}"
    assert done.result("load") == {"same": True, "label": label, "given": ["orders", "load", "full"]}
    assert client.lock("/warehouse/acme/orders").holder() is None


@pytest.mark.more
def test_each_mapped_task_has_its_own_lock(client: coord_core.Client, run: Any):
    held = []
    with DAG("tables", schedule=None) as dag:

        @task
        @locked("/warehouse/{{ table }}")
        def load(table: str) -> None:
            held.append([name for name in ("orders", "returns") if client.lock(f"/warehouse/{name}").holder()])

        load.expand(table=["orders", "returns"])
    assert run(dag).state == "success"
    assert sorted(held) == [["orders"], ["returns"]]


@pytest.mark.more
def test_oldest_run_gets_the_lock_first(client: coord_core.Client):
    """The template can be rendered even without a logical date."""
    order = []
    with DAG("dates", schedule=None) as dag:

        @task
        @locked("/orders", order="{{ logical_date }}")
        def load() -> None: ...

        load()
    serialize(dag)
    for date in (datetime(2026, 3, 1, tzinfo=UTC), None):
        blocker = client.lock("/orders")
        blocker.acquire()

        def release_blocker(blocker: coord_core.DistributedLock = blocker) -> None:
            until(blocker.waiters, "the task waits", timeout_s=60)
            order.extend(party.order for party in blocker.waiters())
            blocker.release()

        releaser = threading.Thread(target=release_blocker)
        releaser.start()
        assert str(dag.test(logical_date=date).state) == "success"
        releaser.join()
    assert order == [datetime(2026, 3, 1, tzinfo=UTC).timestamp(), None]


@pytest.mark.more
def test_failed_try_releases_the_lock_for_the_next_one(client: coord_core.Client, run: Any):
    tokens = []
    with DAG("retried", schedule=None) as dag:

        @task(retries=1, retry_delay=timedelta(0))
        @locked("/orders", timeout=0)
        def load(held: Any) -> None:
            tokens.append(held.token)
            if len(tokens) == 1:
                raise ValueError("the first try fails")

        load()
    assert run(dag).state == "success"
    assert tokens[0] < tokens[1]


@pytest.mark.more
def test_task_fails_if_the_lock_is_not_free_in_time(client: coord_core.Client, run: Any):
    entered = []
    with DAG("busy", schedule=None) as dag:

        @task
        @locked("/orders", timeout=0)
        def load() -> None:
            entered.append(True)

        load()
    with client.lock("/orders"):
        assert run(dag).states == {"load": "failed"}
    assert not entered


@pytest.mark.more
def test_task_is_skipped_if_the_lock_is_held_and_on_busy_is_set_to_skip(client: coord_core.Client, run: Any):
    with DAG("skipped", schedule=None) as dag:

        @task
        @locked("/orders", on_busy="skip")
        def load() -> None: ...

        @task
        def report() -> None: ...

        load() >> report()
    with client.lock("/orders"):
        assert run(dag).states == {"load": "skipped", "report": "skipped"}
    assert set(run(dag).states.values()) == {"success"}


def test_invalid_on_busy_is_refused_when_the_dag_is_parsed():
    with pytest.raises(ValueError, match="on_busy must be one of wait, skip, not 'fail'"):
        locked("/orders", on_busy="fail")  # type: ignore[arg-type]


@pytest.mark.more
def test_lock_is_held_until_a_generator_or_coroutine_has_ended(client: coord_core.Client, run: Any):
    """Airflow iterates over a generator and awaits a coroutine."""
    found = []
    with DAG("kinds", schedule=None) as dag:

        @task
        @locked("/orders")
        def steps(held: Any) -> Any:
            found.append(client.lock("/orders").is_held(held.token))
            yield "not known to Airflow, which only logs it"
            found.append(client.lock("/orders").is_held(held.token))

        @task
        @locked("/orders")
        async def waits(held: Any) -> None:
            found.append(client.lock("/orders").is_held(held.token))

        steps()
        waits()
    assert run(dag).state == "success"
    assert found == [True] * 3


@pytest.mark.more
def test_sensor_and_branch_tasks_can_be_locked(client: coord_core.Client, run: Any):
    with DAG("others", schedule=None) as dag:

        @task.sensor(poke_interval=0.1)
        @locked("/orders")
        def ready() -> bool:
            return client.lock("/orders").holder() is not None

        @task.branch
        @locked("/orders")
        def choose() -> str:
            return "load"

        @task
        def load() -> None: ...

        ready() >> choose() >> load()
    assert set(run(dag).states.values()) == {"success"}


@pytest.mark.parametrize("kind", ["bash", "virtualenv", "external_python", "branch_virtualenv"])
def test_locked_decorator_rejects_task_types_that_would_run_outside_the_lock(kind: str):
    """`@task.bash` runs the command that the function returns.  The others send the source text of the function elsewhere."""
    options = {"python": sys.executable} if kind == "external_python" else {}
    with pytest.raises(TypeError, match=rf"@locked does not work with @task\.{kind}, .* take the lock with an Acquire"):

        @getattr(task, kind)(**options)
        @locked("/orders")
        def load() -> str:
            return "echo working without the lock"


def test_decorator_above_the_task_is_refused_when_the_dag_is_parsed():
    with pytest.raises(TypeError, match="@locked must stand below @task"):

        @locked("/orders")
        @task
        def load() -> None: ...


def test_annotation_may_name_a_type_that_only_type_checkers_import(client: coord_core.Client, run: Any):
    """Airflow evaluates the annotations of a task's own function, but not those of a function that the task calls."""

    @locked("/warehouse/{{ table }}")
    def write(table: Table, held: Lease) -> bool:  # noqa: F821
        return client.lock("/warehouse/orders").is_held(held.token)

    found = []
    with DAG("annotated", schedule=None) as dag:

        @task
        def load() -> None:
            found.append(write("orders"))

        load()
    assert run(dag).state == "success"
    assert found == [True]


def test_annotation_may_contain_an_f_string(client: coord_core.Client, run: Any):
    length_max, found = 40, []
    with DAG("formatted", schedule=None) as dag:

        @task
        @locked("/warehouse/{{ table }}")
        def load(table: Annotated[str, f"at most {length_max} characters"], held: Any) -> None:
            found.append(client.lock(f"/warehouse/{table}").is_held(held.token))

        load("orders")
    assert (run(dag).state, found) == ("success", [True])


def test_function_can_be_tested_without_airflow_and_without_a_cluster():
    """Airflow keeps the function as the attribute `function` of the task."""

    @task
    @locked("/warehouse/{{ table }}")
    def load(table: str, held: Any = None, *, mode: str = "full") -> tuple[Any, ...]:
        held.check()
        return table, held.token, mode

    with without_locks():
        assert load.function("orders") == ("orders", 0, "full")
    stand_in = SimpleNamespace(token=7, check=lambda: None)
    assert load.function("orders", held=stand_in, mode="new") == ("orders", 7, "new")


def test_function_raises_outside_of_a_task():
    calls = []
    load = locked("/orders")(lambda: calls.append(True))
    with without_locks():
        load()
    with pytest.raises(RuntimeError, match="without_locks"):
        load()
    assert calls == [True]


def test_task_takes_the_lock_in_a_thread_and_also_if_a_test_asks_for_none(client: coord_core.Client, run: Any):
    @locked("/orders")
    def write(held: Any) -> bool:
        return client.lock("/orders").is_held(held.token)

    @task
    def load() -> bool:
        with ThreadPoolExecutor() as pool:
            return pool.submit(write).result()

    with DAG("threaded", schedule=None) as dag:
        load()
    with without_locks():
        assert run(dag).result("load") is True
