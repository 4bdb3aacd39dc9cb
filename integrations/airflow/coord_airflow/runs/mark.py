"""`Mark`: keeps `max_active_runs=1` across deployments.  Airflow keeps it only within one.

The mark of a DAG is a value in the cluster that names the run at work.  It expires unless the run renews it:

    the sensor is about to claim    it takes the mark, or waits while another deployment's run has it
    a task starts                   the same (`coord_airflow.mark_guard`)
    a task works, or is deferred    its process or its trigger renews the mark
    the run has ended               `coord_airflow.runs.run_end` deletes the mark

A second value names the latest scheduled run that has passed its sensor.  It tells a run that comes back whether it is outdated.

Rule: a sensor writes that value while it has the mark, and a task reads it after it has tried to take the mark.  So either the new
run waits for the old run's task, or that task sees the new run.

Rule: the mark is no lock.  It passes at once to another run of the same deployment, and its loss stops no task that is working.
Two deployments can have one name, so Airflow says which runs are its own.
"""

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any

from coord_airflow.hooks.coord import CoordHook
from coord_airflow.intervals import CLAIM_TTL_S
from coord_airflow.runs.states import is_run_of_namesake
from coord_airflow.session import hashed_path
from coord_core.errors import CoordError
from coord_core.text import escape_log

if TYPE_CHECKING:
    from coord_core import AsyncClient

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Prefix of the key of the XCom in which a sensor leaves the mark for the next tasks, and for the end of the run.
MARK = "coord_mark"
#: Seconds for which a mark outlasts its last renewal.  They cover the gap between two tasks, and the restart of a triggerer.
TTL_S = 120.0
#: The same from the sensor to the first task.  A run that has done no work yet loses little if a newer one overtakes it.
FIRST_TTL_S = 30.0
_RENEWAL_INTERVAL_S = 10.0


def needs_mark(dag: Any, run: Any) -> bool:
    """Return whether a run must work alone.  Airflow does not count backfills toward a DAG's `max_active_runs`."""
    return bool(dag.max_active_runs == 1 and run.run_type != "backfill")


@dataclass(frozen=True, slots=True)
class Mark:
    """One run's access to the mark of its DAG.  It has plain values only, because XComs and triggers store it."""

    coord_conn_id: str
    election: str
    #: The run, as in `LeaderCheck`.
    claimant: str
    #: The label of the sensor's task.  It shows whether Airflow's database is a copy.
    label: str
    #: The Unix time at which the latest interval was due when the run passed its sensor.  None: the run is not scheduled.
    latest_due: float | None = None

    def plain(self) -> dict[str, Any]:
        return asdict(self)

    def call[T](self, function: Callable[[AsyncClient], Awaitable[T]]) -> T:
        """Call `function` with a new client, in a thread that has no event loop."""
        hook = CoordHook(self.coord_conn_id)
        hook._load_connection()  # Airflow must not be called from within our event loop

        async def with_client() -> T:
            async with await hook.aopen(label=self.label) as client:
                return await function(client)

        return asyncio.run(with_client())

    async def holder(self, client: AsyncClient) -> str | None:
        """Return the claimant that has the mark.  Raises `Unavailable`."""
        found = await client.value(self._path).get()
        return None if found is None else found.value.decode()

    async def take(self, client: AsyncClient, context: Any = None, *, for_sensor: bool = False) -> str | None:
        """Take or renew the mark.  If another deployment has it, return that claimant.  Raises the errors of every write.

        `context`: of the task that starts.  Without it, only the name tells the deployments apart.
        """
        value, has_tried = client.value(self._path), False
        while True:
            found = await value.get()
            holder = None if found is None else found.value.decode()
            if holder is not None and await self._is_foreign(holder, context):
                return holder
            is_renewal = holder == self.claimant
            if is_renewal and has_tried:
                return None  # A parallel task has just renewed it.
            version, has_tried = 0 if found is None else found.version, True
            if await value.compare_and_set(
                version, self.claimant.encode(), FIRST_TTL_S if for_sensor and not is_renewal else TTL_S
            ):
                return None

    async def release(self, client: AsyncClient) -> None:
        """Delete the mark if this run has it.  Raises the errors of every write."""
        value = client.value(self._path)
        while (found := await value.get()) is not None and found.value.decode() == self.claimant:
            if await value.delete(found.version):
                return

    async def keep(self, hook: CoordHook, *, at_once: bool = False) -> None:
        """Renew the mark until cancelled, whatever happens to the cluster."""
        last_problem = None
        await asyncio.sleep(0 if at_once else _RENEWAL_INTERVAL_S)
        while True:
            try:
                async with await hook.aopen(label=self.label) as client:
                    holder = await self.take(client)
                problem = None if holder is None else f"{describe(holder)} has it"
            except CoordError as error:
                problem = str(error)
            if problem is not None and last_problem is None:
                logger.warning("cannot renew the mark of this run, so another deployment can work at the same time: %s", problem)
            last_problem = problem
            await asyncio.sleep(_RENEWAL_INTERVAL_S)

    async def record_interval(self, client: AsyncClient, due: float) -> Mark:
        """Record that a run that was `due` (Unix time) has passed its sensor, and return the mark for its tasks."""
        value = client.value(self._latest_path)
        while True:
            found = await value.get()
            if found is not None and (latest_due := json.loads(found.value)[0]) >= due:
                return replace(self, latest_due=latest_due)  # The sensor has let this run follow that one.
            latest = json.dumps([due, self.claimant]).encode()
            if await value.compare_and_set(0 if found is None else found.version, latest, CLAIM_TTL_S):
                return replace(self, latest_due=due)

    async def later_run(self, client: AsyncClient, context: Any) -> str | None:
        """Return the claimant of a later interval that another deployment has started since this run passed its sensor."""
        found = await client.value(self._latest_path).get()
        if found is None or self.latest_due is None:
            return None
        due, claimant = json.loads(found.value)
        return claimant if due > self.latest_due and await self._is_foreign(claimant, context) else None

    @property
    def _path(self) -> str:
        return hashed_path("mark", self.election.strip("/"), json.loads(self.claimant)[1])

    @property
    def _latest_path(self) -> str:
        return f"{self._path}/latest"

    async def _is_foreign(self, claimant: str, context: Any) -> bool:
        if claimant == self.claimant:
            return False
        deployment, _, run_id = json.loads(claimant)
        return deployment != json.loads(self.claimant)[0] or (context is not None and await is_run_of_namesake(context, run_id))


def describe(claimant: str) -> str:
    deployment, dag_id, run_id, *_ = json.loads(claimant)
    return f"{deployment}: {dag_id} {run_id}"


def why_waiting(holder: str) -> str:
    return f"the DAG has max_active_runs=1, and another deployment's run is at work ({describe(holder)}); waiting"
