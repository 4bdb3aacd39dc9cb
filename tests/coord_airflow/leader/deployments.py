"""A DAG with a `LeaderSensor`, and candidates for its election."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from airflow.sdk import DAG, task
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.sensors.leader import LeaderSensor

import coord_core
from coord_core.client.operators import airflow_claims
from tests.coord_airflow.leader.sensors import Sensor

WAIT_MODES = pytest.mark.parametrize("how", [{}, {"deferrable": True}], ids=["default", "deferrable"])


def nightly(dag_id: str, **options: Any) -> DAG:
    """Return a DAG whose task runs if the sensor lets it."""
    with DAG(dag_id, schedule=None) as dag:

        @task
        def work() -> None:
            pass

        LeaderSensor(task_id="leads", election="/leader", **options) >> work()
    return dag


@pytest.fixture
def campaign(client: coord_core.Client) -> Iterator[Callable[..., coord_core.Candidacy]]:
    """Become a candidate as the agent of a deployment does.  The first one leads."""
    with contextlib.ExitStack() as agents:

        def campaign(deployment: str, ttl: float = 300) -> coord_core.Candidacy:
            agent = agents.enter_context(CoordHook().open(ttl=ttl, label=deployment))
            return agent.election("/leader").enter()

        yield campaign


def free(sensor: Sensor) -> None:
    async def call() -> None:
        async with await CoordHook().aopen() as client:
            assert await airflow_claims.free_claim(client, sensor.sensor.claim)

    asyncio.run(call())


@pytest.fixture
def eu(campaign: Any) -> coord_core.Candidacy:
    """The leader.  When it resigns, "us" takes over."""
    leader = campaign("eu")
    campaign("us")
    return leader
