"""The internal names of the client that the plugins and the console may use.  Programs must not: they can change in any release.

Import a public name from `coord_core` instead.  Add a name here only if no public one does the job, and say why.

This module does not load the blocking client.  It does load the async one, so Airflow's DAG files must not import it.
"""

# ruff: noqa: I001 -- sorted by reason

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterable
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from coord_core.client.arguments import path_prefix
from coord_core.protocol.topics import TopicList, TopicListing
from coord_core.protocol.values import ValueConflict, ValueSet, ValueWritten

# The console's HTTP API sends commands for the detached sessions of its callers, and cancels a call when its caller disconnects.
from coord_core.client.runtime.driver import Driver as Driver
from coord_core.client.session.session import CallId as CallId

# The HTTP API fetches from a topic without a subscription, and converts the response as the client does.
from coord_core.client.resources.topic_data import messages as messages

# Celery's event handlers take the same start positions as `subscribe`, and convert them in the same way.
from coord_core.client.resources.topic_data import From as From
from coord_core.client.resources.topic_data import check_start as check_start
from coord_core.client.resources.topic_data import parse_start as parse_start

# The console shows a lock without knowing its kind, and shows and changes its pause.
from coord_core.client.any_lock import fetch_any_lock_state as fetch_any_lock_state
from coord_core.client.any_lock import fetch_pause_left_s as fetch_pause_left_s
from coord_core.client.any_lock import set_pause as set_pause

# Celery's `delay` waits only for a short time, over all of its requests.
from coord_core.client.wait_limit import WaitLimit as WaitLimit

# These classes are public. But importing them from `coord_core` also loads the blocking client, which would slow down the start of
# the console.
from coord_core.client.client import AsyncClient as AsyncClient
from coord_core.client.resources.lock import AsyncDistributedLock as AsyncDistributedLock
from coord_core.client.resources.topic import AsyncDistributedTopic as AsyncDistributedTopic
from coord_core.client.resources.topic_data import TopicMessage as TopicMessage
from coord_core.client.resources.topic_data import TopicListed as TopicListed
from coord_core.client.resources.parking import ParkedKeyStatus as ParkedKeyStatus
from coord_core.client.resources.parking import WaitingPiece as WaitingPiece
from coord_core.client.operators.listing import LockListing as LockListing
from coord_core.client.operators.listing import shows_life as shows_life

if TYPE_CHECKING:
    from coord_core.client.blocking.client import Client
    from coord_core.client.blocking.subscription import Subscription
    from coord_core.client.blocking.topic import DistributedTopic
    from coord_core.client.core import Core
    from coord_core.protocol.topics import TopicFetched


def core_of(client: AsyncClient) -> Core:
    """Return the inside of a client, for queries and commands that have no public method."""
    return client._core


def keep_places_for_hand_off(client: AsyncClient) -> None:
    """Once the current asyncio task is cancelled, let the client's cancelled calls keep their places in queues.

    That task must then hand off the session, or close the client.  It could not protect the calls itself: at its end, `asyncio.run`
    cancels all tasks, also shielded ones.
    """
    task = asyncio.current_task()
    assert task is not None
    client._core.driver().is_leaving = lambda: task.cancelling() > 0


def share_blocks(client: Client, scope: Hashable) -> None:
    """Let the new clients with this `scope` count as one: inside a lost `with lock` of one, the others refuse writes, too."""
    client._inner._core.block_scope = scope


def gather(client: Client, calls: Callable[[AsyncClient], Iterable[Awaitable[Any]]]) -> list[Any]:
    """Send several calls of a blocking client in one batch: see `Bridge.gather`."""
    return client._client.gather(calls)


async def write_value(client: AsyncClient, write: ValueSet) -> int | None:
    """Like `compare_and_set`, with the fields `unless_exist` and `until_taken`.

    They are not public: an older cluster ignores the first, and the second depends on how a plugin names its detached sessions.
    """
    core = client._core
    operation = replace(
        write,
        path=core.full_path(write.path),
        unless_held=write.unless_held and core.full_path(write.unless_held),
        unless_exist=tuple(map(core.full_path, write.unless_exist)),
        until_taken=write.until_taken and replace(write.until_taken, path=core.full_path(write.until_taken.path)),
    )
    result: ValueWritten | ValueConflict = await core.driver().run(operation, operation.path)
    return result.version if isinstance(result, ValueWritten) else None


def run[T](client: Client, call: Callable[[AsyncClient], Coroutine[Any, Any, T]]) -> T:
    """Make one call of the async client inside a blocking client."""
    return client._client.run(lambda: call(client._inner))


def commit_without_rewind(subscription: Subscription[Any]) -> None:
    """Commit now.  If that fails, the subscription repeats no message, as after an automatic commit."""
    subscription._client.run(subscription._inner._commit_without_rewind)


def own_topic[T: AsyncDistributedTopic | DistributedTopic](topic: T) -> T:
    """Return the handle of a plugin's own topic.  Each publish with it makes the topic's age count as chosen, whatever it is.

    So a consumer group that nobody reads cannot make the topic grow, also if the topic is older than machine version 7.
    """
    inner = topic if isinstance(topic, AsyncDistributedTopic) else topic._inner
    inner._chooses_age = True
    return topic


async def fetch_records(topic: AsyncDistributedTopic, start: int, records_max: int) -> TopicFetched:
    """Fetch one batch of a topic's records, with its first and next offset."""
    return await topic._fetch(start, records_max)


async def list_topics(client: AsyncClient, prefix: str, after: str, limit: int) -> tuple[list[TopicListed], bool]:
    """Return one page of topics, after the path `after`, and whether there are more.  The console links to the next page."""
    namespace = client.namespace
    listing: TopicListing = await client._core.driver().ask(TopicList(namespace + path_prefix(prefix), namespace + after, limit))
    return [TopicListed._of(each, namespace) for each in listing.topics], listing.more
