"""The driver. `tooz.coordination.get_coordinator` creates it for URLs that start with `coord://` or `coords://`.

| of tooz | of coord |
|---|---|
| member | the client's session: what a process has joined, leads and holds ends with it |
| group | a group, and an entry in the registry |
| leader of a group | the holder of a lock |
| lock | a lock, or a read-write lock while it is shared |
"""

import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime
from typing import Any
from urllib.parse import parse_qs, quote, unquote_plus

from oslo_utils.netutils import SplitResult
from tooz import coordination, utils
from tooz.coordination import Capabilities, Characteristics, CoordinatorResult

import coord_core
from coord_core import Client, DistributedLock, errors
from coord_core.client.url import check_namespace, parse_url
from coord_tooz.errors import translating_errors
from coord_tooz.groups import ToozGroups
from coord_tooz.lock import CoordLock
from coord_tooz.names import decode_id, leader_path, member_label


class CoordDriver(coordination.CoordinationDriverCachedRunWatchers):
    """Coordinates through a coord cluster.

    Calls about groups run on a thread of the driver, in order, as tooz expects. Locks are taken on the caller's thread.
    """

    CHARACTERISTICS = (
        # The client keeps its session alive, however long the program computes.
        Characteristics.NON_TIMEOUT_BASED,
        Characteristics.DISTRIBUTED_ACROSS_THREADS,
        Characteristics.DISTRIBUTED_ACROSS_PROCESSES,
        Characteristics.DISTRIBUTED_ACROSS_HOSTS,
        Characteristics.LINEARIZABLE,
        Characteristics.SERIALIZABLE,
        Characteristics.SEQUENTIAL,
        Characteristics.CAUSAL,
        Characteristics.SAME_VIEW_UNDER_PARTITIONS,
        Characteristics.SAME_VIEW_ACROSS_CLIENTS,
    )

    def __init__(self, member_id: bytes, parsed_url: SplitResult, options: dict[str, Any]) -> None:
        """Raises `ToozError` if the URL, an option or the member id is not valid."""
        super().__init__(utils.to_binary(member_id, "utf-8"), parsed_url, options)
        self._label = member_label(self._member_id)
        with translating_errors():
            self._url = client_url(parsed_url, options)
            self._timeout_s = parse_url(self._url).timeout_ms / 1000
        self._client: Client | None = None
        self._groups: ToozGroups | None = None
        # The leader locks of the groups that this process leads.
        self._leader_locks: dict[bytes, DistributedLock] = {}

    # --- starting and stopping ---------------------------------------------------------------------------------------------------

    def _start(self) -> None:
        # Connect here, not in `__init__`: a service may fork after it creates its coordinator.
        client = coord_core.connect(self._url, label=self._label)
        try:
            with translating_errors():
                client.wait_connected(self._timeout_s)
        except BaseException:
            client.close(timeout=0)
            raise
        self._client, self._groups = client, ToozGroups(client, self._label, self._timeout_s)
        # Not `CoordinationDriverWithExecutor`: its threads take a second to stop.
        self._executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="coord-tooz")

    def _stop(self) -> None:
        self._leader_locks.clear()
        client, self._client, self._groups = self._client, None, None
        if client is not None:
            client.close()
            self._executor.shutdown()

    def heartbeat(self) -> float:
        """Join the groups again that this process has left because its session was lost; return when to call this again.

        The client keeps the session alive by itself, so nothing is lost if nobody calls this. It does not raise if the cluster
        cannot be reached: tooz repeats a call that raises, and `stop` would wait for it.
        """
        self._rejoin_groups(None)
        return self._started_client().session.ttl

    # --- groups ------------------------------------------------------------------------------------------------------------------

    def create_group(self, group_id: bytes) -> CoordinatorResult[None]:
        return self._run_in_executor(self._started_groups().create, _to_bytes(group_id))

    def delete_group(self, group_id: bytes) -> CoordinatorResult[None]:
        return self._run_in_executor(self._started_groups().delete, _to_bytes(group_id))

    def get_groups(self) -> CoordinatorResult[list[bytes]]:
        return self._run_in_executor(self._started_groups().ids)

    def join_group(self, group_id: bytes, capabilities: Capabilities | None = None) -> CoordinatorResult[None]:
        groups = self._started_groups()

        def join() -> None:
            groups.join(_to_bytes(group_id), utils.dumps(capabilities))
            self._joined_groups.add(group_id)

        return self._run_in_executor(join)

    def join_group_create(self, group_id: bytes, capabilities: Capabilities | None = None) -> None:
        """Join a group, and create it first if it does not exist."""
        # Create the group first: tooz's method does so only after a failed join, and retries a second later.
        with suppress(coordination.GroupAlreadyExist):
            self.create_group(group_id).get()
        super().join_group_create(group_id, capabilities)

    def leave_group(self, group_id: bytes) -> CoordinatorResult[None]:
        groups = self._started_groups()

        def leave() -> None:
            groups.leave(_to_bytes(group_id))
            self._joined_groups.discard(group_id)

        return self._run_in_executor(leave)

    def update_capabilities(self, group_id: bytes, capabilities: Capabilities | None) -> CoordinatorResult[None]:
        groups = self._started_groups()
        return self._run_in_executor(lambda: groups.update(_to_bytes(group_id), utils.dumps(capabilities)))

    def get_members(self, group_id: bytes) -> CoordinatorResult[set[bytes]]:
        groups = self._started_groups()
        return self._run_in_executor(lambda: set(groups.members(_to_bytes(group_id))))

    def get_members_with_capabilities(self, group_id: bytes) -> CoordinatorResult[dict[bytes, Capabilities | None]]:
        groups = self._started_groups()
        return self._run_in_executor(
            lambda: {id: utils.loads(member.metadata) for id, member in groups.members(_to_bytes(group_id)).items()}
        )

    def get_member_capabilities(self, group_id: bytes, member_id: bytes) -> CoordinatorResult[Capabilities | None]:
        groups = self._started_groups()
        return self._run_in_executor(lambda: utils.loads(groups.member(_to_bytes(group_id), _to_bytes(member_id)).metadata))

    def get_member_info(self, group_id: bytes, member_id: bytes) -> CoordinatorResult[dict[str, Any]]:
        """Return the member's `capabilities`, and when it joined as `created_at`."""
        groups = self._started_groups()

        def info() -> dict[str, Any]:
            member = groups.member(_to_bytes(group_id), _to_bytes(member_id))
            joined = datetime.fromtimestamp(time.time() - member.since_ms / 1000)  # noqa: DTZ006 - local time, as tooz has it
            return {"capabilities": utils.loads(member.metadata), "created_at": joined}

        return self._run_in_executor(info)

    # --- watching, leading, locks ------------------------------------------------------------------------------------------------

    def run_watchers(self, timeout: float | None = None) -> list[Any]:
        self._rejoin_groups(timeout)
        results = super().run_watchers(timeout)
        self.run_elect_coordinator()
        return results

    def run_elect_coordinator(self) -> None:
        """Lead every group that has a callback for it and no leader, and call the callbacks."""
        for group_id, hooks in list(self._hooks_elected_leader.items()):
            # `hooks` may be empty: `unwatch_elected_as_leader` leaves an empty entry for a group that had no callback.
            if hooks and self._try_to_lead(group_id):
                hooks.run(coordination.LeaderElected(group_id, self._member_id))

    def _try_to_lead(self, group_id: bytes) -> bool:
        """Become the leader if nobody leads; return whether this process has become it."""
        with translating_errors():
            lock = self._started_client().lock(leader_path(group_id))
            # Read the holder first to avoid a write: members poll every few seconds, and there usually is a leader.
            if lock.holder() is not None or lock.try_acquire() is None:
                return False
        self._leader_locks[group_id] = lock
        return True

    def stand_down_group_leader(self, group_id: bytes) -> bool:
        """Let another member lead; return False if this process does not lead, or if no node has confirmed it yet."""
        lock = self._leader_locks.pop(group_id, None)
        if lock is None:
            return False
        with translating_errors():
            try:
                lock.release()
            except errors.LostError, errors.NotHolder, errors.OutcomeUnknown:
                return False
        return True

    def get_leader(self, group_id: bytes) -> CoordinatorResult[Any]:
        """Return the member id of the leader; None if nobody leads."""
        lock = self._started_client().lock(leader_path(group_id))

        def leader() -> bytes | None:
            holder = lock.holder()
            return None if holder is None else decode_id(holder.owner.label)

        return self._run_in_executor(leader)

    def get_lock(self, name: bytes) -> CoordLock:
        return CoordLock(name, self._started_client())

    # --- helpers ------------------------------------------------------------------------------------------------------------------

    def _started_client(self) -> Client:
        if self._client is None:
            raise coordination.ToozError("this coordinator is not started: call start() first")
        return self._client

    def _started_groups(self) -> ToozGroups:
        self._started_client()
        assert self._groups is not None
        return self._groups

    def _rejoin_groups(self, timeout: float | None) -> None:
        self._joined_groups.update(self._run_in_executor(self._started_groups().renew).get(timeout))

    def _run_in_executor[**P, T](self, call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> CoordinatorResult[T]:
        """Run `call` on the driver's thread, after all calls before it."""
        return CoordinatorResult(self._executor.submit(call, *args, **kwargs), translating_errors)


def _to_bytes(id: bytes) -> bytes:
    """Return an id as bytes: tooz lets its callers pass text."""
    return utils.to_binary(id, "utf-8")


def client_url(parsed: SplitResult, options: Mapping[str, Sequence[Any]]) -> str:
    """Return the URL for `coord_core.connect`.

    `options` has those of the URL's query as tooz has decoded them, and the keyword arguments of `get_coordinator`, which take
    precedence. The query stays as it is written, because tooz reads a plus as a space, and a file's name may have one.
    """
    in_url = parse_qs(parsed.query)
    arguments = {name: values for name, values in options.items() if in_url.get(name) != values}
    if "namespace" in arguments:
        check_namespace(str(arguments["namespace"][-1]), "the argument namespace", is_encoded=False)
    query = [item for item in parsed.query.split("&") if item and unquote_plus(item.partition("=")[0]) not in arguments]
    query += [f"{quote(name)}={quote(str(values[-1]))}" for name, values in arguments.items()]
    # Not `geturl`: it drops the empty host of `coord+embedded:///directory`.
    fragment = f"#{parsed.fragment}" if parsed.fragment else ""
    return f"{parsed.scheme}://{parsed.netloc}{parsed.path}{'?' if query else ''}{'&'.join(query)}{fragment}"
