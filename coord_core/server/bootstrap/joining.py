"""Joins a cluster: sends join requests, and has the connection on which a joining node waits for the response.

A node asks with a connection of role "join".  It gets `Welcome`, and, as soon as it is a member, one frame with a `Bootstrap`: at
once if it is a member already, otherwise when the new cluster (`bootstrapping`) or the entry that adds it (`admission`) is on disk.

The node asks all members that it learns of, because only the leader can accept it, and the leader may change.
"""

import asyncio
import logging
import random
import time
from collections.abc import Callable, Iterable
from typing import Protocol

import msgspec

from coord_core.access.identity import CertificateNames
from coord_core.errors import (
    Busy,
    CoordError,
    ProtocolError,
    RetryableError,
    Unavailable,
    error_from_wire,
)
from coord_core.protocol.members import Member
from coord_core.protocol.messages import CLIENT, JOIN, PeerIdentity, Refused, Welcome, make_hello
from coord_core.server.log_limiter import LogLimiter
from coord_core.server.net.connections import AcceptedConnection
from coord_core.server.net.outgoing import connect_to_node
from coord_core.server.net.peers import ConnectionSettings, is_temporary
from coord_core.server.progress import BLANK, SILENT
from coord_core.storage.api import Bootstrap
from coord_core.wire import codec
from coord_core.wire.frames import encode_frame

logger = logging.getLogger("coord.server")

#: How long a joining node waits for an answer before it connects again.  Without this timeout, it would not notice a connection
#: that the network has silently dropped.
ANSWER_TIMEOUT_S = 5.0
#: How long a node whose address has changed waits for an answer from its old address, to find out whether it is a copy of a running
#: node.  This wait can delay the node's start.
ORIGINAL_TIMEOUT_S = 1.0
#: Maximum delay before a node repeats its join request, at first and later.  The later delay is longer, because the node may wait
#: hours for an operator's approval.
PAUSE_S_MAX, LATER_PAUSE_S_MAX = 0.2, 1.0
#: If a node still cannot join after this time, it repeats its log message as a warning, because the address to join may be wrong.
REPEAT_S = 10.0
#: Maximum number of addresses that are asked at a time.  Further ones are ignored.
ADDRESSES_MAX = 64
#: Maximum number of joining nodes that wait for an answer from this node.  Further ones must try again later.
JOINERS_MAX = 256


_decode_bootstrap = codec.decoder_of(msgspec.msgpack.Decoder(Bootstrap), "what a node begins with")


# --- the connection of a joining node ---------------------------------------------------------------------------------------------


class JoinHandler(Protocol):
    """Handles join requests: first `bootstrapping.EarlyAdmission`, later `admission.Admission`."""

    def disconnected(self, join_request: JoinRequest) -> None: ...


class JoinRequest:
    """An accepted connection of a node that asks to join."""

    def __init__(self, handler: JoinHandler, connection: AcceptedConnection, caller: PeerIdentity) -> None:
        self.caller = caller
        #: The handler that will respond to this request.  It may be replaced.
        self.handler = handler
        self._connection = connection

    def answer(self, bootstrap: Bootstrap) -> None:
        """Send the bootstrap."""
        self._connection.transport.write(encode_frame(msgspec.msgpack.encode(bootstrap)))

    def refuse(self, error: CoordError) -> None:
        self._connection.refuse(error)

    def payloads(self, payloads: list[bytes]) -> None:
        raise ProtocolError("a node that asks to join must not send anything after its Hello")

    def paused(self, paused: bool) -> None:
        """Only one small frame is ever written."""

    def lost(self, by_other_side: bool) -> None:
        self.handler.disconnected(self)


def check_queue(waiting: int) -> None:
    """Raise `Busy` if too many nodes are waiting."""
    if waiting >= JOINERS_MAX:
        raise Busy(f"{JOINERS_MAX} nodes are already waiting to join here; try again in a moment", limit="nodes that join")


# --- sending join requests --------------------------------------------------------------------------------------------------------


class ClusterSearch:
    """Asks all addresses, and all members that are found there, until one answers with a bootstrap."""

    def __init__(
        self,
        settings: ConnectionSettings,
        *,
        final: type[CoordError] = CoordError,
        on_answer: Callable[[], None] = lambda: None,
        is_forming: bool = False,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`final`: the permanent errors that end the search, such as a lost disk or a wrong token.  A member that reports its new
        address stops only if it was removed: another node may have one of the old addresses by now.

        `on_answer` is called when `answers` has changed.  `is_forming`: this node can form a cluster if the search finds none.
        """
        self._settings = settings
        self._final = final
        self._clock = clock
        self._on_answer = on_answer
        self._is_forming = is_forming
        #: By address: the cluster id of the node there, `SILENT` (no response) or `BLANK` (it is in no cluster yet).  None before
        #: this is known, and if that node refuses this one.
        self.answers: dict[str, str | None] = {}
        #: Why the node that forms the cluster waits although it has all founders, in its own words; empty if it does not.
        self.founding_wait = ""
        self._forming_address = ""
        # The task that sends join requests, by address.
        self._tasks: dict[str, asyncio.Task[Bootstrap]] = {}
        # Addresses that are not configured, but were learned from members of a cluster that connected to this node.
        self._callers: set[str] = set()
        self._answer: asyncio.Future[Bootstrap] = asyncio.get_running_loop().create_future()

    def add(self, addresses: Iterable[str]) -> None:
        if self._answer.done():
            return
        for address in addresses:
            if address not in self._tasks and address != self._settings.own.peer_address and len(self._tasks) < ADDRESSES_MAX:
                self.answers[address] = None
                self._tasks[address] = asyncio.ensure_future(self._request_join_with_retries(address))
                self._tasks[address].add_done_callback(self._on_request_done)

    def add_caller(self, caller: str) -> None:
        """Also send join requests to a member of a cluster that has connected to this node as if it were another member.

        It is ignored if its cluster has no node of this name: then another node had the address of this one before.
        """
        if caller not in self._tasks:
            self._callers.add(caller)
            self.add([caller])

    def _record_response(self, address: str, answer: str | None, founding_wait: str = "") -> None:
        self.answers[address] = answer
        if founding_wait and not self.founding_wait:
            logger.warning("node %s is not ready yet: %s", self._settings.own.name, founding_wait)
        if founding_wait or address == self._forming_address:
            self._forming_address, self.founding_wait = address, founding_wait
        self._on_answer()

    @property
    def is_idle(self) -> bool:
        """Whether there is no address to ask."""
        return not self._tasks

    def clusters(self) -> list[str]:
        """Return the addresses of nodes that belong to a cluster."""
        return [address for address, answer in self.answers.items() if answer not in (None, SILENT, BLANK)]

    def unsettled(self) -> list[str]:
        """Return the addresses of nodes that may belong to a cluster."""
        return [address for address, answer in self.answers.items() if answer != BLANK]

    @property
    def is_unanswered(self) -> bool:
        """Whether none of the addresses responds."""
        return all(answer == SILENT for answer in self.answers.values())

    async def found(self) -> Bootstrap:
        """Wait for the first answer.  Raises the first final refusal."""
        try:
            return await self._answer
        finally:
            await self.end()

    async def end(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def _on_request_done(self, task: asyncio.Task[Bootstrap]) -> None:
        """Take the first response or permanent refusal as the result of the search."""
        if task.cancelled() or self._answer.done():
            return
        if (error := task.exception()) is not None:
            self._answer.set_exception(error)
        else:
            self._answer.set_result(task.result())

    async def _request_join_with_retries(self, address: str) -> Bootstrap:
        log_limiter = LogLimiter(REPEAT_S, self._clock)
        began = self._clock()
        while True:
            try:
                return await self._request_join(address)
            except CoordError as error:
                if not isinstance(error, RetryableError) and isinstance(error, self._final):
                    raise
                # Do not log these failures while this node bootstraps a cluster: it logs elsewhere which nodes it waits for.
                is_normal = self._is_forming and self.answers.get(address) in (SILENT, BLANK)
                if not is_normal and not self.founding_wait and log_limiter.should_log(error.message):
                    self._log_join_failure(address, error, is_new=self._clock() - began < REPEAT_S)
            is_new = self._clock() - began < REPEAT_S
            await asyncio.sleep(random.uniform(0.02, PAUSE_S_MAX if is_new else LATER_PAUSE_S_MAX))

    def _log_join_failure(self, address: str, error: CoordError, *, is_new: bool) -> None:
        """Log why a join request failed.  `is_new`: the search has just started, so the other node may not be up yet."""
        own, what = self._settings.own, error.message.removeprefix(address).lstrip(": ")
        level = logging.INFO if is_new and not error.details.get("tls") else logging.WARNING
        if not isinstance(error, RetryableError):
            level = logging.ERROR
        elif level == logging.WARNING and self.is_unanswered and not own.node_id:
            what += ".  If that node is gone, add the addresses of others to join"
        missing = "reported its addresses" if own.node_id else "joined"
        logger.log(level, "node %s has not %s yet, and tries again: %s: %s", own.name, missing, address, what)

    async def _request_join(self, address: str) -> Bootstrap:
        answer: asyncio.Future[Bootstrap] = asyncio.get_running_loop().create_future()
        own = self._settings.own

        def take(payload: bytes) -> None:
            if answer.done():
                return
            try:
                answer.set_result(_decode_join_response(payload, own))
            except CoordError as error:
                answer.set_exception(error)

        try:
            connection, welcome = await connect_to_node(
                address,
                make_hello(JOIN, self._settings.cluster_id, peer=own),
                self._settings.credentials,
                frame_bytes_max=self._settings.limits.client_frame_bytes_max,
                on_payload=take,
                check_names=self._certificate_names_error,
            )
        except CoordError as error:
            self._record_response(address, SILENT if is_temporary(error) else None)
            raise
        if connection.names is not None:
            must_name = self._settings.credentials.nodes_need_names
            if problem := connection.names.mismatch_for(welcome.node, must_name=must_name):
                connection.close()
                raise Unavailable(f"the certificate of node {welcome.node!r} cannot be used: {problem}", tls=True)
        if address in self._callers and own.name not in {member.name for member in welcome.members}:
            connection.close()
            del self.answers[address]
            self._on_answer()
            return await asyncio.shield(self._answer)
        if welcome.cluster_id:
            self._record_response(address, welcome.cluster_id)
        else:
            self._record_response(address, BLANK, welcome.stopped_by)
        self._add_member_addresses(welcome)

        def lost(error: Exception | None) -> None:
            if not answer.done():
                self._record_response(address, SILENT)
                answer.set_exception(Unavailable(f"{address} closed the connection before this node could join"))

        connection.watch(lost)
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                return await answer
        except TimeoutError as error:
            raise Unavailable(_why_waiting(address, welcome)) from error
        finally:
            connection.close()

    def _certificate_names_error(self, names: CertificateNames) -> str:
        """Return an error message if the certificate is not a node's.  The other node's name is not known yet."""
        if names.can_be_nodes(must_name=self._settings.credentials.nodes_need_names):
            return ""
        return "it does not name a node: make a new one there with `coord tls node NAME --renew`"

    def _add_member_addresses(self, welcome: Welcome) -> None:
        self.add(member.peer_address for member in welcome.members if member.peer_address)


async def runs_elsewhere(settings: ConnectionSettings, recorded: Member) -> bool:
    """Return whether another process answers as this node at the client address that the log has.

    It asks as a client.  So the other process does not handle the request as a node's report of new addresses.
    """
    credentials = settings.credentials
    try:
        connection, welcome = await connect_to_node(
            recorded.client_address,
            make_hello(CLIENT),
            credentials,
            timeout_s=ORIGINAL_TIMEOUT_S,
            frame_bytes_max=settings.limits.client_frame_bytes_max,
            on_payload=lambda _: None,
            check_names=lambda names: names.mismatch_for(recorded.name, must_name=credentials.nodes_need_names),
        )
    except CoordError:
        return False
    connection.close()
    is_same_node = welcome.cluster_id == settings.cluster_id and welcome.node == recorded.name
    return is_same_node and welcome.process_id != settings.own.process_id


def _why_waiting(address: str, welcome: Welcome) -> str:
    """Return why a node has not answered yet."""
    if not welcome.cluster_id:
        return f"{address} is not a member of a cluster yet"
    if not welcome.leader:
        return f"{address} belongs to a cluster without a leader, which cannot accept nodes: start more of its nodes"
    return f"{address} has not accepted this node yet.  Only the leader can, at {welcome.leader}: see its log"


def _decode_join_response(payload: bytes, own: PeerIdentity) -> Bootstrap:
    """Return the answer in `payload`.  Raises `ProtocolError`, or the error with which the other side has refused."""
    try:
        bootstrap = _decode_bootstrap(payload)
    except ProtocolError:
        refused = codec.decode_server(payload)
        if isinstance(refused, Refused):
            raise error_from_wire(refused.code, refused.message, {}) from None
        raise
    if bootstrap.identity.name != own.name or bootstrap.identity.incarnation != own.incarnation:
        raise ProtocolError(f"the answer was for {bootstrap.identity.name!r}, but this is {own.name!r}")
    return bootstrap
