"""`CoordHook`: calls to the cluster of an Airflow connection from within one task.  `connection` reads the connection's fields.

Rule: a hook reads the connection once.  Code that runs when a task is killed must find it there, because a call to Airflow at that
moment may never return.
"""

from __future__ import annotations  # public signatures have types that only type checkers import

import contextlib
import math
import secrets
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Literal

from airflow.sdk import BaseHook, get_current_context
from airflow.sdk.exceptions import AirflowSkipException

import coord_core
from coord_airflow.holding import held_by_another, locks_of_task
from coord_airflow.hooks.connection import parse_connection, url_of
from coord_airflow.session import Seconds, duration, label_of, one_of
from coord_core.errors import CoordError, InvalidRequest, NotFound, OutcomeUnknown, RetryableError, TimedOut
from coord_core.text import escaped

if TYPE_CHECKING:
    from coord_core import AsyncClient, Client, Detached, DistributedLock, Grant, TopicMessage
    from coord_core.client.arguments import Order
    from coord_core.client.url import ClientUrl
    from coord_core.protocol.elections import Candidate

__all__ = ["CoordHook", "url_of"]

_TEST_TIMEOUT_S = 5.0
#: Seconds between two tries to take a lock without a place in its queue.
_RETRY_DELAY_S = 1.0


class CoordHook(BaseHook):
    """Calls the cluster of an Airflow connection from within a task.

        with CoordHook().lock("/warehouse/orders") as held:
            load(fencing_token=held.token)

        CoordHook().publish("/loaded", b"orders")

    `coord_conn_id`: the connection.  Creating a hook neither reads the connection nor contacts the cluster.
    """

    #: Whether the hook publishes only to the provider's own topics, whose age the provider chooses.
    _owns_topics = False

    conn_name_attr = "coord_conn_id"
    default_conn_name = "coord_default"
    conn_type = "coord"
    hook_name = "coord"

    def __init__(self, coord_conn_id: str = default_conn_name, *, logger_name: str | None = None) -> None:
        super().__init__(logger_name=logger_name)
        self.coord_conn_id = coord_conn_id
        self._parsed_url: ClientUrl | None = None
        self._client: Client | None = None
        #: A context manager that `lock` enters while it waits.  `@locked` sets it to interrupt the wait.
        self._while_waiting: Callable[..., contextlib.AbstractContextManager[None]] = lambda *_: contextlib.nullcontext()

    @property
    def _url(self) -> ClientUrl:
        return self._load_connection()

    def _load_connection(self) -> ClientUrl:
        """Return the cluster's URL.  Only the first call asks Airflow for the connection.

        Raises `AirflowNotFoundException` or, if a field of the connection is wrong, `InvalidUrl`.
        """
        if self._parsed_url is None:
            self._parsed_url = parse_connection(self.get_connection(self.coord_conn_id))
        return self._parsed_url

    async def _aurl(self) -> ClientUrl:
        """`_url` for triggers: does not block the event loop."""
        if self._parsed_url is None:
            self._parsed_url = parse_connection(await self.aget_connection(self.coord_conn_id))
        return self._parsed_url

    def get_conn(self) -> Client:
        """Return this hook's client, which offers everything that the cluster can do.

            CoordHook().get_conn().rate_limiter("/api/geocoder", rate=5).try_acquire()

        The client stays open until `close`, or until the process ends.
        """
        if self._client is None:
            self._client = self._open_for_task()
        return self._client

    def _open_for_task(self, ttl: Seconds | None = None, label: str = "") -> Client:
        """Return a new client that refuses writes inside a lost `lock` block of any hook with this connection."""
        from coord_core.client.for_plugins import share_blocks

        client = self.open(ttl=ttl, label=label)
        share_blocks(client, self.coord_conn_id)
        return client

    def open(self, *, ttl: Seconds | None = None, label: str = "", detached: Detached | None = None) -> Client:
        """Return a new client with its own session.

            with CoordHook().open(label="geocoder") as client:
                ...

        The caller closes it.  `ttl`: in seconds.  None: that of the connection.
        """
        return coord_core.Client(_with_ttl(self._url, ttl), label=label, detached=detached)

    async def aopen(self, *, ttl: Seconds | None = None, label: str = "", detached: Detached | None = None) -> AsyncClient:
        """`open` for triggers."""
        return coord_core.AsyncClient(_with_ttl(await self._aurl(), ttl), label=label, detached=detached)

    def close(self) -> None:
        """Close the client of `get_conn`."""
        client, self._client = self._client, None
        if client is not None:
            client.close()

    @contextlib.contextmanager
    def lock(
        self,
        name: str,
        ttl: Seconds | None = None,
        *,
        timeout: Seconds | None = None,
        label: str = "",
        on_busy: Literal["wait", "skip"] = "wait",
        order: Order | None = None,
    ) -> Iterator[Grant]:
        """Wait for a lock and hold it while the `with` block runs.

            with CoordHook().lock("/warehouse/orders", timeout=600) as held:
                rows = transform()
                held.check()  # raises LockLost if the lock was lost
                write(rows, fencing_token=held.token)

        The lock is renewed in the background.  If the task has to wait, its log says why.

        `ttl`: seconds until the lock is free after the task's process is killed.  None: that of the connection.
        `timeout`: seconds to wait for the lock.  None: no limit, also while the cluster does not answer.
        `label`: text that `coord locks show` prints next to the holder.  Default: the deployment, the task and its run.
        `on_busy`: "wait" for the lock, or "skip" the task if another one has the lock.  A holder with the same `label` counts as an
        earlier try of this task, and the task waits for it.  It never skips because the cluster does not answer: then it waits.
        `order`: a number, a date or a time.  Of the waiting tasks that have one, the smallest gets the lock first.

        Raises `TimedOut` if the lock was not free in time.  If the lock is lost, coord calls the task's `on_kill`, stops the block
        and the processes that it has started, and raises `LockLost`.  These processes also end if the task is killed.
        """
        with self._lock(name, ttl, timeout=timeout, label=label, on_busy=on_busy, order=order) as (grant, _):
            yield grant

    @contextlib.contextmanager
    def _lock(
        self,
        name: str,
        ttl: Seconds | None,
        *,
        timeout: Seconds | None,
        label: str,
        on_busy: str,
        order: Order | None,
        is_whole_task: bool = False,
    ) -> Iterator[tuple[Grant, Callable[[], contextlib.AbstractContextManager[None]]]]:
        """`lock`.  It also yields a context manager for the time in which the block is suspended, as in a generator."""
        from coord_airflow.stopper import guarding_block

        if (self.coord_conn_id, str(name).strip("/")) in locks_of_task:
            raise InvalidRequest(f"this task would wait for ever for {name}: its section has that lock already", field="name")
        with self._open_for_task(ttl, label or _current_task_label()) as client:
            handle = client.lock(name, order=order)
            if one_of("on_busy", on_busy, "wait", "skip") == "skip":
                grant = self._acquire_or_skip(handle, timeout, label)
            else:
                with self._while_waiting(client, handle):
                    grant = self._acquire_and_log_wait(handle, timeout)
            if grant is None:
                raise TimedOut(f"the lock {name} was not free within {timeout} s")
            self.log.info("took %s, with token %d", escaped(name), grant.token)
            with grant, guarding_block(client, grant, is_whole_task=is_whole_task) as body:
                yield grant, body.paused
            self.log.info("released %s", escaped(name))

    def _acquire_and_log_wait(self, lock: DistributedLock, timeout: Seconds | None) -> Grant | None:
        """Return None after `timeout`.  If the first try fails, log why the task waits."""
        from coord_core.client.arguments import acquire_wait_ms

        wait_ms = acquire_wait_ms(timeout)
        if wait_ms == 0:
            return lock.acquire(0)
        deadline_s = time.monotonic() + (math.inf if wait_ms is None else wait_ms / 1000)
        try:
            if grant := lock.acquire(0):
                return grant
            self.log.info("%s; waiting", escaped(held_by_another(lock, "") or f"{lock.path} is not free yet"))
        except (RetryableError, OutcomeUnknown) as error:
            if time.monotonic() >= deadline_s:
                raise
            self.log.warning("cannot take %s yet: %s; waiting", escaped(lock.path), error)
        return lock.acquire(max(0, deadline_s - time.monotonic()))

    def _acquire_or_skip(self, lock: DistributedLock, timeout: Seconds | None, label: str) -> Grant | None:
        """Return None after `timeout`.  Raises `AirflowSkipException` if another task has the lock."""
        deadline_s = math.inf if timeout is None else time.monotonic() + duration("timeout", timeout)
        while True:
            try:
                grant = lock.acquire(timeout=0)
                busy = None if grant else held_by_another(lock, label)
            except (RetryableError, OutcomeUnknown) as error:
                self.log.warning("%s; trying again", error)
                grant = busy = None
            if busy is not None:
                raise AirflowSkipException(escaped(busy))
            left_s = deadline_s - time.monotonic()
            if grant is not None or left_s <= 0:
                return grant
            time.sleep(min(_RETRY_DELAY_S, left_s))

    def leader(self, election: str) -> Candidate | None:
        """Return the leader of an election, or None if there is none.  The read is linearizable.

            leader = CoordHook().leader("/airflow/leader")
            print(leader.owner.label, leader.epoch)

        Raises `Unavailable`.
        """
        return self.get_conn().election(election).leader()

    def check(self, lock: str, token: int) -> None:
        """Return if the lock is held with `token` by any process, and no operator is taking it away; or raise `LockLost`.

            CoordHook().check("/warehouse/orders", token)

        Raises `Unavailable` if the cluster does not answer: then the lock may or may not be held.
        """
        self.get_conn().lock(lock).check(token)

    def publish(
        self,
        topic: str,
        value: bytes,
        *,
        key: str | bytes | None = None,
        headers: Mapping[str, str | bytes] | None = None,
        once: str | None = None,
        fence: tuple[str, int] | None = None,
    ) -> int:
        """Publish a message to a topic.  Returns its offset once it is durable.

            offset = CoordHook().publish("/loaded", b"orders", key="2026-01-01")

        `once`: a path that identifies the message; later calls with the same path publish nothing and return the first offset.
        `fence`: a lock or an election, and its token or epoch; publish only while that is still valid.

        Raises `StaleToken` if `fence` is no longer valid and `Unavailable` if the cluster does not answer: nothing was published.
        Raises `OutcomeUnknown` if the message may have been published: call again with the same `once`.
        """
        from coord_core.client.for_plugins import own_topic

        handle = self.get_conn().topic(topic)
        if self._owns_topics:
            handle = own_topic(handle)
        return handle.publish(value, headers, key, once=once, fence=fence).offset

    def read(self, topic: str, start: int, end: int | None = None) -> list[TopicMessage]:
        """Return the messages of a topic from offset `start` up to, not including, `end`.  Without `end`: the message at `start`.

            [message] = CoordHook().read("/loaded", offset)
            print(message.payload)

        Raises `NotFound` if one of the messages was deleted, as by the topic's retention, or is not published yet.  To get those
        that exist, use `get_conn().topic(topic).read(start)`.  Raises `Unavailable`.
        """
        end = start + 1 if end is None else end
        if end <= start:
            return []
        try:
            found = self.get_conn().topic(topic).read(start, end - start)
        except InvalidRequest as error:
            if error.details.get("field") != "from_" or start < 0:
                raise
            raise NotFound(error.message) from error
        messages = [message for message in found if message.offset < end]
        if len(messages) < end - start:
            offsets = {message.offset for message in messages}
            missing = next(offset for offset in range(start, end) if offset not in offsets)
            if found and found[0].offset > missing:
                why = f"was deleted, and the topic now starts at {found[0].offset}: let the topic keep its messages longer"
            else:
                why = "was deleted, or is not published yet"
            raise NotFound(
                f"message {missing} of {topic} {why}.  To read the others, use get_conn().topic({topic!r}).read({start})"
            )
        return messages

    def test_connection(self) -> tuple[bool, str]:
        """Connect, and take a lock that no task uses.  Returns whether that worked, and the names of the nodes or the error."""
        try:
            with self.open(label="Airflow's test of the connection") as client:
                client.wait_connected(_TEST_TIMEOUT_S)
                members = client.members()
                # The lock's name has the same form as the operators' internal locks.  Closing the client releases it.
                if client.lock(f"/airflow/{secrets.token_hex(20)}").acquire(_TEST_TIMEOUT_S) is None:
                    return False, f"connected, but the cluster has not granted a free lock within {_TEST_TIMEOUT_S:g} s"
        except CoordError as error:
            return False, str(error)
        return True, f"connected to a cluster of {len(members)}: {', '.join(member.name for member in members)}"


def _current_task_label() -> str:
    """Return the label of the task that runs in this process, or "" if there is none."""
    try:
        return label_of(get_current_context()["ti"])
    except RuntimeError:
        return ""


def _with_ttl(url: ClientUrl, ttl: Seconds | None) -> ClientUrl:
    return url if ttl is None else replace(url, ttl_ms=round(duration("ttl", ttl) * 1000))
