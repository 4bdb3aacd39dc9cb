"""A node that is not a member of a cluster yet: it forms one, or joins one.  `MemberNode` takes over from it.

If all nodes have the same settings, with `founders` and `join`, a node without data cannot know whether the cluster exists.  So
each asks all others.  Those that are not members yet keep the connection open until they are.  The founder whose name comes first
forms the cluster when all founders have asked it, and every other node that it knows of has answered that it has no cluster.  If
there is a cluster, a founder without data joins it like any other node: as a new member, or with `replace` in its former place.
"""

import asyncio
import logging
import math
import secrets
import time
from collections.abc import Callable
from pathlib import Path

from coord_core.config import LOST_FOUNDER, ServerConfig
from coord_core.errors import CoordError, InvalidConfig, Unavailable, WrongCluster
from coord_core.protocol.messages import CLIENT, Hello, PeerIdentity
from coord_core.server.bootstrap.bootstrapping import EarlyAdmission, Founders, forget_incarnation, not_formed_yet
from coord_core.server.bootstrap.joining import REPEAT_S, ClusterSearch, JoinRequest
from coord_core.server.founding import Founding
from coord_core.server.net.listeners import Listeners
from coord_core.server.net.peers import ConnectionSettings
from coord_core.server.progress import Progress, founder_progress, founding_progress, joiner_progress
from coord_core.server.storage_thread import StorageThread
from coord_core.storage.api import Bootstrap, Restored

logger = logging.getLogger("coord.server")

#: Advice for the log when a node has waited a long time for the other nodes.
START_OTHERS_OR_JOIN = (
    "Start these nodes.  But if they have formed their cluster already, this node was removed from it, or has lost its data: then "
    "start it with --join and the address of a running node, and with --replace if it has lost its data"
)

#: Advice for a node that has lost its disk, if all nodes have the same settings.
REPLACE_IS_ENOUGH = "This node's settings have founders and join, so it needs only --replace, or `replace = true` in its file"


class NewNode:
    """Forms or joins a cluster after `prepare`.  Until then it only refuses connections."""

    def __init__(self, config: ServerConfig, fail: Callable[[BaseException], None], founding: Founding) -> None:
        """`fail` stops the node because of an error."""
        self._config = config
        self._fail = fail
        self._founding = founding
        self._began = time.monotonic()
        # When the wait for the leases of an earlier cluster ends; None before it has started.
        self._forms_at: float | None = None
        self._admission = EarlyAdmission(None)
        # The search for an existing cluster; None before this node forms or joins one.
        self._search: ClusterSearch | None = None
        # A future that exists while this node delays its bootstrap, to see whether members of an existing cluster connect.  If a
        # member connects, the future's result is the error that forbids the bootstrap.
        self._recognised: asyncio.Future[CoordError] | None = None

    async def listen_first(self, listeners: Listeners, seconds: float) -> None:
        """Raise an error if a member of an existing cluster connects to this node as a member.  Then it must not form one."""
        self._recognised = asyncio.get_running_loop().create_future()
        await listeners.serve()
        logger.info("node %s listens for %g s before it forms a new cluster", self._config.name, seconds)
        await asyncio.wait([self._recognised], timeout=seconds)
        if self._recognised.done():
            raise self._recognised.result()
        self._recognised = None

    def prepare(self, own: PeerIdentity) -> None:
        """From now on, the node that forms the cluster accepts the other founders."""
        init, founders = self._config.init, self._config.founders
        if init or (founders and own.name == min(founders)):
            self._admission = EarlyAdmission(Founders(own, founders, others_wait=not init))

    async def become_member(
        self, settings: ConnectionSettings, storage: StorageThread, data_dir: Path, listen_s: float = 0.0
    ) -> Restored:
        """Form or join a cluster, and return the data with which this node starts as a member.

        `listen_s`: how long a sole founder waits for connections from an existing cluster.
        """
        try:
            bootstrap = await self._form_or_join(settings, listen_s)
        except WrongCluster as error:
            if self._config.init or not self._config.founders or self._config.replace:
                raise
            raise WrongCluster(f"{error.message}.  {REPLACE_IS_ENOUGH}") from error
        await storage.run(lambda: storage.storage.form(bootstrap))
        restored = await storage.run(lambda: storage.storage.load())
        assert restored is not None, "the data of a node that has just joined is missing"
        await storage.run(lambda: forget_incarnation(data_dir))
        logger.info(
            "node %s is now a member of cluster %s, with id %d; the members are %s",
            self._config.name,
            bootstrap.identity.cluster_id,
            bootstrap.identity.node_id,
            ", ".join(member.name for member in bootstrap.members),
        )
        listed = {self._config.name, *self._config.founders}
        if self._config.replace and self._config.nodes and (others := sorted({each.name for each in bootstrap.members} - listed)):
            advice = "If this node was meant to take the place of one of them, run `coord members remove NAME`"
            logger.warning("the cluster still has %s, which `nodes` does not list.  %s", ", ".join(others), advice)
        return restored

    async def _form_or_join(self, settings: ConnectionSettings, listen_s: float) -> Bootstrap:
        founders, changed = self._admission.founders, self._admission.changed
        self._search = search = ClusterSearch(settings, on_answer=changed.set, is_forming=founders is not None)
        search.add(self._config.join)
        if founders is None:
            if search.is_idle:
                own = settings.own.peer_address
                problem = f"join has only the address of this node itself ({own}): add the address of another node"
                raise InvalidConfig(problem, faults=[problem])
            return await search.found()
        found = asyncio.ensure_future(search.found())
        formed = asyncio.ensure_future(self._form_cluster(founders, search, listen_s))
        try:
            await asyncio.wait([found, formed], return_when=asyncio.FIRST_COMPLETED)
            return found.result() if found.done() else formed.result()
        finally:
            found.cancel()
            formed.cancel()
            await asyncio.wait([found, formed])

    async def _form_cluster(self, founders: Founders, search: ClusterSearch, listen_s: float) -> Bootstrap:
        """Form a cluster, when no other one exists and the leases of an earlier one have ended."""
        if founders.are_one and not self._config.init and listen_s:
            logger.info("node %s listens for %g s before it forms a new cluster", self._config.name, listen_s)
            await asyncio.sleep(listen_s)
        await self._wait_for_others(founders, search)
        if self._founding.wait_s:
            # An earlier cluster may have worked until its other nodes lost their data, too.
            since = self._began if founders.are_one and search.is_idle else time.monotonic()
            self._forms_at = since + self._founding.wait_s
            logger.warning("node %s is not ready yet: %s.  %s", self._config.name, self._founding.notice, self._advice())
            await asyncio.sleep(self._forms_at - time.monotonic())
            await self._wait_for_others(founders, search)
        return founders.bootstrap(secrets.token_hex(16), self._founding.first_index(time.time()))

    def _advice(self) -> str:
        return f"If this node had data, stop it now and check {self._config.data_dir}.  For tests, --quick-start skips the wait"

    async def _wait_for_others(self, founders: Founders, search: ClusterSearch) -> None:
        """Wait until all founders have connected, and all other nodes have answered that they have no cluster."""
        logged = ""
        while True:
            obstacle, advice = _reason_not_to_form(founders, search)
            if not obstacle:
                return
            if obstacle != logged and None not in search.answers.values():  # log only after all addresses were tried
                logger.info("%s", obstacle)
                logged = obstacle
            self._admission.changed.clear()
            try:
                async with asyncio.timeout(REPEAT_S):
                    await self._admission.changed.wait()
            except TimeoutError:
                if advice:
                    logger.warning("%s.  %s", obstacle, START_OTHERS_OR_JOIN if search.is_idle else advice)

    def missing_founders(self) -> list[str]:
        """Return the founders that this node waits for, to form the cluster; empty if it does not form one."""
        founders = self._admission.founders
        return [] if founders is None else founders.missing()

    def own_wait(self) -> str:
        """Return the notice of the wait if this node forms the cluster, and only that wait is left; otherwise an empty text."""
        search, founders = self._search, self._admission.founders
        if search is None or founders is None or not self._founding.wait_s:
            return ""
        # The other founders connect again every few seconds, so one of them may be missing for a moment.
        is_waiting = self._forms_at is not None and time.monotonic() < self._forms_at
        obstacle, _ = _reason_not_to_form(founders, search)
        return self._founding.notice if is_waiting or not obstacle else ""

    def _wait_notice(self) -> str:
        """Return the notice of the wait, of this node or of the one that forms the cluster; empty if neither waits."""
        search, founders = self._search, self._admission.founders
        if search is None or search.clusters():
            return ""
        if founders is None:
            return search.founding_wait
        if self._forms_at is None:
            return self.own_wait() if search.is_idle else ""
        left_s = self._forms_at - time.monotonic()
        return f"{self._founding.notice}; {math.ceil(left_s)} s are left" if left_s > 0 else ""

    def progress(self) -> Progress | None:
        """Return what this node is doing; None before it forms or joins a cluster."""
        search, founders = self._search, self._admission.founders
        if search is None:
            return None
        if notice := self._wait_notice():
            return founding_progress(notice)
        # A founder waits for the others only once it knows that none of them has a cluster, or refuses it.
        if founders is None or search.clusters() or None in search.answers.values():
            return joiner_progress(search.answers) if search.answers else None
        return founder_progress(founders.missing() or founders.unknown(search.unsettled()))

    # --- incoming connections -----------------------------------------------------------------------------------------------------

    def admission(self) -> EarlyAdmission:
        """Raises `Unavailable` while this node listens before it forms a cluster."""
        if self._recognised is not None:
            raise not_formed_yet()
        return self._admission

    def take_waiting(self) -> list[JoinRequest]:
        """Return the nodes that have asked to join, and forget them: the caller answers them."""
        return self._admission.take_waiting()

    def refusal(self, hello: Hello) -> CoordError:
        """Return why this node refuses a client or a member.

        If a member of an existing cluster connects to the node that is to form one, this node was a member before, and has lost
        its disk.
        """
        founders, caller = self._admission.founders, hello.peer
        if hello.role != CLIENT and caller is not None and hello.cluster_id:
            if self._recognised is not None:
                if not self._recognised.done():
                    self._recognised.set_result(self._lost_disk_error(caller, hello.cluster_id))
                return self._recognised.result()
            if self._config.init and founders is not None and founders.is_founder(caller.name):
                error = self._lost_disk_error(caller, hello.cluster_id)
                self._fail(error)
                return error
            if (search := self._search) is not None and (founders is not None or search.is_unanswered):
                # Try to join through the connecting node too, because the nodes in the `join` setting may all have been replaced.
                search.add_caller(caller.peer_address)
        if self._recognised is not None:
            return not_formed_yet()
        return Unavailable(self._wait_notice() or "this node is not a member of a cluster yet")

    def _lost_disk_error(self, caller: PeerIdentity, cluster_id: str) -> WrongCluster:
        return WrongCluster(
            f"this node ({self._config.name!r}) must not form a new cluster: node {caller.name!r} at {caller.peer_address} says "
            f"that it is a member of cluster {cluster_id}.  So its data directory {self._config.data_dir} was lost, or is not the "
            f"right one.  Use the right directory; if it is lost, {LOST_FOUNDER}"
        )


def _reason_not_to_form(founders: Founders, search: ClusterSearch) -> tuple[str, str]:
    """Return why this node must not form the cluster yet, and what to do if that lasts.  Both are empty if it may."""
    if clusters := search.clusters():
        return f"there is a cluster at {clusters[0]} already: this node asks to join it", ""
    if missing := founders.missing():
        return f"the new cluster waits for {', '.join(missing)} to join", "Start these nodes"
    if unknown := founders.unknown(search.unsettled()):
        what = f"the new cluster waits for {', '.join(unknown)} to answer whether there is a cluster already"
        return what, "Start these nodes, or remove their addresses from join"
    return "", ""
