"""Finds DAGs that are paused in this deployment, but not in another one.  A takeover would stop them without any error.

Each scheduler publishes which of its DAGs with a `LeaderSensor` are not paused, as a value with a TTL.  It logs those that another
deployment has published and that are paused here, and the status page lists them.  It does not matter who leads: so the warning
stays after a takeover, when no deployment runs these DAGs.

Rule: a thread does all of this, and holds no connection to Airflow's database while it waits for the cluster.  It contacts the
cluster only if a DAG has a `LeaderSensor`.
"""

import asyncio
import logging
import math
import threading
import time
import zlib
from collections.abc import Collection, Mapping, Sequence
from typing import Any
from urllib.parse import quote, unquote

from coord_airflow import internals
from coord_airflow.hooks.coord import CoordHook
from coord_core.client.for_plugins import AsyncClient
from coord_core.errors import failure_reason
from coord_core.protocol.base import VALUE_BYTES_MAX
from coord_core.text import escape_log

logger = logging.getLogger(__name__)
escape_log(__name__)

#: Below this path, each deployment has the ids of its unpaused DAGs: one a line, compressed with zlib.
_UNPAUSED = "/airflow/unpaused/"
#: Seconds between two checks, and for which a list outlasts its deployment's schedulers.
_CHECK_INTERVAL_S, _LIST_TTL_S = 30.0, 900.0
#: Seconds after which the same warning is logged again.
_REPEAT_S = 3600.0
#: Maximum numbers of lists that are read, of bytes in one after decompression, and of DAGs that a warning names.
_LISTS_MAX, _LIST_BYTES_MAX, _LOGGED_MAX = 20, 8 * 2**20, 200
#: A serialized task does not name its base classes.  These template fields identify a `LeaderSensor` or a subclass.
_SENSOR_FIELDS = {"election", "member"}


class PauseCheck:
    """The check in a scheduler."""

    def __init__(self, deployment: str) -> None:
        self._deployment = deployment
        # For each DAG: the hash of its latest version, and whether that has a `LeaderSensor`.
        self._has_sensor: dict[str, tuple[str, bool]] = {}
        # The last warning, and when it was logged, by `time.monotonic`.
        self._warning, self._warned_at_s = "", -math.inf

    def start(self) -> None:
        threading.Thread(target=self._check_forever, name="coord-pauses", daemon=True).start()

    def check(self) -> None:
        """Publish, compare and log once.  Raises nothing."""
        try:
            warning = self._compare()
        except Exception as error:  # noqa: BLE001 -- the next check may succeed
            warning = f"cannot check for DAGs that are paused only here: {type(error).__name__}: {failure_reason(error)}"
        if warning and (warning != self._warning or time.monotonic() >= self._warned_at_s + _REPEAT_S):
            logger.warning("%s", warning)
            self._warned_at_s = time.monotonic()
        elif self._warning and not warning:
            logger.info("no DAG is paused only in %s", self._deployment)
        self._warning = warning

    def _check_forever(self) -> None:
        while True:
            time.sleep(_CHECK_INTERVAL_S)
            self.check()

    def _compare(self) -> str:
        """Return the warning, or "" if there is none."""
        elected = self._dags_with_sensor()
        if not elected:
            return ""
        paused = internals.paused_dags()
        hook = CoordHook()
        hook._load_connection()  # Airflow's async connections to its database must not be used in this thread's event loop.
        found = paused_only_here(paused, asyncio.run(self._exchange_lists(hook, sorted(elected - paused))))
        if not found:
            return ""
        others = ", ".join(sorted({name for names in found.values() for name in names}))
        more = f" and {len(found) - _LOGGED_MAX} more" if len(found) > _LOGGED_MAX else ""
        return (
            f"these DAGs are paused in {self._deployment} but not in {others}, so they do not run while {self._deployment} leads:"
            f" {', '.join(list(found)[:_LOGGED_MAX])}{more}. Unpause them here, or pause them in every deployment"
        )

    def _dags_with_sensor(self) -> set[str]:
        """Read only the versions that are new since the last check."""
        hashes = internals.dag_hashes()
        self._has_sensor = {dag_id: known for dag_id, known in self._has_sensor.items() if hashes.get(dag_id) == known[0]}
        for dag_id in hashes.keys() - self._has_sensor.keys():
            self._has_sensor[dag_id] = hashes[dag_id], any(map(_is_sensor, internals.serialized_tasks(dag_id)))
        return {dag_id for dag_id, (_, has_sensor) in self._has_sensor.items() if has_sensor}

    async def _exchange_lists(self, hook: CoordHook, unpaused: Sequence[str]) -> dict[str, set[str]]:
        async with await hook.aopen(label=f"{self._deployment}: scheduler") as client:
            await client.value(_UNPAUSED + quote(self._deployment, safe="")).set(_encode(unpaused), _LIST_TTL_S)
            return await read_unpaused_elsewhere(client, self._deployment)


async def read_unpaused_elsewhere(client: AsyncClient, deployment: str) -> dict[str, set[str]]:
    """Return the unpaused DAGs of each other deployment."""
    listing = await client.list_locks(_UNPAUSED, limit=_LISTS_MAX, kinds=("value",))
    names = [row.path.removeprefix(client.namespace + _UNPAUSED) for row in listing.rows]
    names = [name for name in names if unquote(name) != deployment]
    values = await asyncio.gather(*(client.value(_UNPAUSED + name).get() for name in names))
    return {unquote(name): _decode(found.value) for name, found in zip(names, values, strict=True) if found}


def paused_only_here(paused: Collection[str], elsewhere: Mapping[str, Collection[str]]) -> dict[str, list[str]]:
    """Return those of the paused DAGs that other deployments have unpaused, in order, each with these deployments."""
    found = {dag_id: [name for name, unpaused in elsewhere.items() if dag_id in unpaused] for dag_id in sorted(paused)}
    return {dag_id: names for dag_id, names in found.items() if names}


def _is_sensor(task: Mapping[str, Any]) -> bool:
    """Return whether the task is a `LeaderSensor` for which a deployment must lead."""
    scope = task.get("partial_kwargs", task).get("scope")
    return _SENSOR_FIELDS.issubset(task.get("template_fields", ())) and scope not in ("dag_run", "task")


def _encode(dag_ids: Sequence[str]) -> bytes:
    """Leave out the last DAGs if the list does not fit into a value.  That takes tens of thousands of DAGs with usual ids."""
    while len(value := zlib.compress("\n".join(dag_ids).encode())) > VALUE_BYTES_MAX:
        dag_ids = dag_ids[: len(dag_ids) * 9 // 10]
    return value


def _decode(value: bytes) -> set[str]:
    try:
        return set(zlib.decompressobj().decompress(value, _LIST_BYTES_MAX).decode(errors="replace").splitlines())
    except zlib.error:  # another program has written the value
        return set()
