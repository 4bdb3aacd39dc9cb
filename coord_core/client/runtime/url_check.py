"""Detects a URL with nodes of two clusters, before the client sends a request to one of them.

Otherwise each client would use the cluster that it reaches first, and two programs could hold the same lock.

The node that a client reaches lists its cluster's members.  Usually these are all addresses of the URL, and there is nothing to
check.  The client greets the others, all at once.  One of them belongs to a second cluster if

- it has another cluster id, or
- it has the same id and another leader, and a majority confirms each of the two leaders: one cluster is a copy of the other.

An address that does not answer soon, or refuses the client, proves nothing, and is ignored.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress

from coord_core.client.runtime.direct_request import DirectRequest
from coord_core.client.runtime.tls import NodeTls
from coord_core.client.session.leader_link import leads
from coord_core.client.session.settings import SessionConfig
from coord_core.client.token import Token
from coord_core.client.url import shown_address
from coord_core.errors import CoordError, WrongCluster
from coord_core.protocol.messages import Ask, Told, Welcome
from coord_core.protocol.queries import SessionInfo, SessionState
from coord_core.types import SessionId

logger = logging.getLogger("coord.client")

#: How long a client waits for the TCP connect to another address.  A running machine accepts at once.
ACCEPT_S_MAX = 0.25
#: How long the whole check may delay the client.
CHECK_S_MAX = 1.0
#: After `CHECK_S_MAX`, the client uses the cluster that it has reached, and the check continues for up to this time.  If the check
#: then finds a second cluster in the URL, an error is logged.
LATE_S_MAX = 5.0


class UrlCheck:
    """The checks of one client, one at a time."""

    def __init__(self, config: SessionConfig, tokens: Callable[[], Sequence[Token]], tls: NodeTls | None) -> None:
        self._seeds = tuple(dict.fromkeys(config.seeds))
        self._is_cluster_given = bool(config.cluster_id)
        self._tokens = tokens
        self._tls = tls
        # The members' addresses, as listed by the last leader for which the check found no second cluster in the URL.
        self._members: frozenset[str] = frozenset()
        # Whether the cluster ids of the URL's nodes were compared. This part of the check needs no leader.
        self._is_id_checked = False
        self._task: asyncio.Task[None] | None = None

    @property
    def has_passed(self) -> bool:
        """Whether the client was let through to a leader."""
        return bool(self._members)

    def start(self, address: str, welcome: Welcome, then: Callable[[WrongCluster | None], None]) -> bool:
        """A node has answered.  If the URL must be checked, return True, and call `then` later, with the error if there is one.

        A node that names another leader needs no check, because the client goes there.  Nor does a leader that is a known member.
        """
        if leads(welcome, address):
            is_due = welcome.leader not in self._members
        else:
            is_due = not welcome.leader and not self._is_id_checked
        members = _member_addresses(welcome)
        others = [seed for seed in self._seeds if seed != address and seed not in members] if is_due else []
        if not others or len(self._seeds) < 2:
            self._record_check_passed(address, welcome, is_checked=is_due)
            return False
        self.cancel()
        self._task = asyncio.get_running_loop().create_task(self._check_other_addresses(address, welcome, others, then))
        return True

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def _record_check_passed(self, address: str, welcome: Welcome, *, is_checked: bool = True) -> None:
        self._is_id_checked |= is_checked
        if leads(welcome, address):
            self._members = _member_addresses(welcome) | {welcome.leader}

    async def _check_other_addresses(
        self, address: str, welcome: Welcome, others: list[str], then: Callable[[WrongCluster | None], None]
    ) -> None:
        asked = {other: DirectRequest(other, self._tokens(), self._tls) for other in others}
        tasks = {other: asyncio.ensure_future(self._compare_clusters(address, welcome, other, asked[other])) for other in others}
        try:
            await asyncio.wait(tasks.values(), timeout=ACCEPT_S_MAX)
            if slow := [task for other, task in tasks.items() if asked[other].is_accepted and not task.done()]:
                await asyncio.wait(slow, timeout=CHECK_S_MAX - ACCEPT_S_MAX)
            conflict = next((task.result() for task in tasks.values() if task.done() and task.result()), None)
            if conflict is None:
                self._record_check_passed(address, welcome)
            then(conflict)
            if conflict is None and (late := next(filter(None, await asyncio.gather(*tasks.values())), None)):
                logger.error("%s.  This client has found that too late, and uses the first one", late.message)
        finally:
            for task in tasks.values():
                task.cancel()

    async def _compare_clusters(self, address: str, welcome: Welcome, other: str, request: DirectRequest) -> WrongCluster | None:
        """Return the error if the node at `other` belongs to a second cluster."""
        with suppress(CoordError, OSError, ValueError):  # OSError includes TimeoutError
            async with asyncio.timeout(LATE_S_MAX):
                theirs = await request.welcome()
                if theirs.cluster_id != welcome.cluster_id:
                    # A node of another cluster is no error if the client knows its own cluster's id: the client will refuse that
                    # node.
                    return None if self._is_cluster_given or self.has_passed else two_clusters(address, other, is_copy=False)
                if leads(welcome, address) and await self._has_own_leader(address, welcome, other, theirs):
                    return two_clusters(address, other, is_copy=True)
        return None

    async def _has_own_leader(self, address: str, welcome: Welcome, other: str, theirs: Welcome) -> bool:
        """Return whether a node with the same cluster id has another leader, while the node at `address` leads, too."""
        if not leads(theirs, other):
            if not theirs.leader or theirs.leader in _member_addresses(welcome):
                return False
            other = theirs.leader
            theirs = await DirectRequest(other, self._tokens(), self._tls).welcome()
        if theirs.cluster_id != welcome.cluster_id or _is_same_process(welcome, theirs):
            return False
        # Confirm the leadership of `other` first, and then that of `address`. The node at `address` claimed to lead earlier, so
        # after a failover within one cluster it would fail the second check. If both checks succeed in this order, there are two
        # clusters.
        return await self._is_confirmed_leader(other, theirs) and await self._is_confirmed_leader(address, welcome)

    async def _is_confirmed_leader(self, address: str, welcome: Welcome) -> bool:
        """Return whether the node answers a linearizable read.  A deposed leader may claim to lead, but cannot do that."""
        request = DirectRequest(address, self._tokens(), self._tls)
        answer = await request.ask(Ask(1, SessionInfo(SessionId(1))), None)
        if request.welcomed is None or not _is_same_process(welcome, request.welcomed):
            return False  # a load balancer has routed this request to a different node
        return isinstance(answer, Told) and isinstance(answer.answer, SessionState)


def _member_addresses(welcome: Welcome) -> frozenset[str]:
    return frozenset(member.client_address for member in welcome.members)


def _is_same_process(one: Welcome, other: Welcome) -> bool:
    """Return whether two leaders are the same process.  A standby of a database has no process id."""
    if one.process_id or other.process_id:
        return one.process_id == other.process_id
    return (one.node, one.leader) == (other.node, other.leader)


def two_clusters(one: str, other: str, *, is_copy: bool) -> WrongCluster:
    """Return the error for a URL that leads to nodes at these two addresses."""
    which = "two clusters, of which one is a copy of the other" if is_copy else "two different clusters"
    return WrongCluster(
        f"the URL has nodes of {which}: {shown_address(one)} and {shown_address(other)}.  Programs with this URL would not see "
        "each other's locks.  Remove the addresses of one cluster from the URL; `coord status` shows the nodes",
        address=other,
    )
