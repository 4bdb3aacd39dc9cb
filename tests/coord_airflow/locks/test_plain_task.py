"""A lock around the code of one task."""

from typing import Any

from airflow.sdk import DAG, task
from coord_airflow.decorators import locked
from coord_airflow.hooks.coord import CoordHook

import coord_core


def test_task_holds_its_lock_while_it_runs(client: coord_core.Client, run: Any):
    found = []
    with DAG("plain", schedule=None) as dag:

        @task
        def load():
            with CoordHook().lock("/orders") as held:
                found.append((held.token, client.lock("/orders").holder()))
            found.append(client.lock("/orders").holder())

        load()
    assert run(dag).states == {"load": "success"}
    [(token, holder), after] = found
    assert (token, after) == (holder.token, None)
    assert holder.owner.label.startswith("tests: plain.load manual__")


def test_decorator_holds_the_lock_that_its_template_names(client: coord_core.Client, run: Any):
    found = []
    with DAG("decorated", schedule=None, params={"customer": "acme"}) as dag:

        @task
        @locked("/{{ params.customer }}/{{ table }}")
        def load(table, held, ti=None):
            found.append((table, ti.task_id, held.token == client.lock("/acme/orders").holder().token))

        load("orders")
    assert run(dag).states == {"load": "success"}
    assert found == [("orders", "load", True)]
