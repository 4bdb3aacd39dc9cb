"""`AsyncDistributedMessageBus` with its producers and consumers. `blocking.bus` has the blocking forms; the package `bus`
explains how it works.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from types import TracebackType
from typing import Any, NamedTuple

from coord_core.client import arguments
from coord_core.client.arguments import IntLike, Seconds, check_bool, check_int, function, text, timeout_seconds
from coord_core.client.bus.endpoint import BusEndpoint
from coord_core.client.bus.inbox import Inbox
from coord_core.client.bus.link import NotTaken, StationLink
from coord_core.client.bus.listen_address import choose_listen_address
from coord_core.client.bus.registry import BusRegistry
from coord_core.client.core import Core
from coord_core.client.forms import ends, undone_by
from coord_core.client.resources.catalog import made_by
from coord_core.client.resources.group import ANNOUNCE_TIMEOUT_S, AsyncDistributedMembershipGroup
from coord_core.client.resources.handle import Handle, makes_handle
from coord_core.client.runtime.nested_calls import Blocked, Wait, waiting_handlers
from coord_core.client.runtime.running import encode_arguments, result_of
from coord_core.client.tricks.with_statement import INTERRUPTIONS
from coord_core.errors import Busy, CoordError, InvalidRequest, NoHandlers, OutcomeUnknown, SessionClosed, TimedOut, Unavailable
from coord_core.protocol.base import Owner
from coord_core.protocol.bus import MESSAGE_BYTES_MAX, station_of
from coord_core.protocol.streams import Unacknowledged

logger = logging.getLogger("coord.client")

#: How many other addresses an error lists if an address has no consumer.
_LISTED_ADDRESSES_MAX = 5
#: How long closing waits for running handlers.
CLOSE_TIMEOUT_S = 10.0


class BusInstance(NamedTuple):
    """A process that takes messages on a bus, from `DistributedMessageBus.instances`.

        for instance in client.bus("/services").instances():
            print(instance.endpoint, instance.owner.label, instance.consumers)

    Attributes:
        endpoint: Where it listens, as host:port.
        owner: Host, process id and label.
        consumers: The address of each of its consumers.
    """

    endpoint: str
    owner: Owner
    consumers: tuple[str, ...]


class AsyncBusProducer(Handle):
    """Sends messages to the consumers of one address.

        async with client.bus("/services") as bus:
            await bus.consumer("greet", lambda message: f"{message} world!")
            print(await bus.producer("greet").send("hello", timeout=5))

    Made by `AsyncDistributedMessageBus.producer`.

    Attributes:
        address: The address of the consumers.
    """

    address: str

    def __init__(self, path: str, address: str, registry: BusRegistry) -> None:
        super().__init__(registry._client, path)
        self.address = address
        self._registry = registry

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.address} on {self.path}>"

    async def send(self, message: Any, timeout: Seconds | None = None, *, idempotent: bool = False) -> Any:
        """Send a message to one consumer; return its reply.

        If a consumer cannot be reached or is overloaded, the next one gets the message.

        Args:
            message: None, booleans, numbers, text, bytes, lists and dictionaries; at most 1
                MiB. The same applies to the reply.
            timeout: Seconds to wait for the reply; None waits without limit. A handler that has
                started by then goes on.
            idempotent: Handling the message twice does no harm: if the connection to a consumer
                breaks, send it to the next one.

        Raises:
            NoHandlers: The address has no consumer. The message was not handled.
            Unavailable: No consumer can be reached, or the cluster cannot. The message was not
                handled; try again.
            Busy: All consumers are overloaded. The message was not handled; try again later.
            RemoteError: The handler raised an exception; `details["type"]` names its class.
            TimedOut: No reply in time. The message may have been handled.
            OutcomeUnknown: The connection broke. The message may have been handled.
            InvalidRequest: The message cannot be sent: it is too large, or of another type. Or
                all handlers of the address wait for this call, so none could take it.
        """
        self._follow_successor()
        data, left = encode_arguments((message,), MESSAGE_BYTES_MAX, "message"), timeout_seconds(timeout)
        may_repeat = check_bool("idempotent", idempotent)
        deadline = None if left is None else asyncio.get_running_loop().time() + left
        await self._registry.follow(deadline)
        try:
            async with asyncio.timeout_at(deadline):
                with Wait(self._registry.driver()) as wait:
                    return await self._send_to_consumer(data, wait.blocked, idempotent=may_repeat)
        except TimeoutError:
            message = f"no reply in time from {self.address!r} on {self.path}; a consumer may have handled the message"
            raise TimedOut(message) from None

    async def _send_to_consumer(self, data: bytes, blocked: Blocked, *, idempotent: bool) -> Any:
        tried: dict[StationLink, NotTaken | OutcomeUnknown] = {}
        handlers, driver = waiting_handlers(), self._registry.driver()
        driver.blocks.check()
        if driver.work.is_stopping and self._client._may_be_awaited_by_work(driver):
            handlers += (driver.work.mark,)
        while (link := self._registry.directory.next(self.address, tried)) is not None:
            try:
                return result_of(self.address, await link.request(self.address, data, blocked, handlers))
            except NotTaken as refusal:
                tried[link] = refusal
            except OutcomeUnknown as error:
                if not idempotent:
                    raise
                tried[link] = error
        raise self._delivery_error(tried.values())

    def _delivery_error(self, outcomes: Iterable[NotTaken | OutcomeUnknown]) -> CoordError:
        """Return the error for a message that was not handled, or that may have been."""
        refusals = []
        for outcome in outcomes:
            if isinstance(outcome, OutcomeUnknown):
                return outcome
            refusals.append(outcome)
        if any(refusal.reason == "busy" for refusal in refusals):
            return Busy(
                f"all consumers of {self.address!r} on {self.path} are overloaded; try again later, or start more of them",
                limit="waiting",
            )
        if any(refusal.reason == "deadlock" for refusal in refusals):
            return InvalidRequest(
                f"deadlock: all handlers of {self.address!r} on {self.path} wait for this message, so none can take it; "
                "raise the consumer's concurrency, or send to another address",
                field="address",
            )
        unreachable = [refusal.why for refusal in refusals if refusal.reason == "unreachable"]
        if unreachable:
            message = f"no consumer of {self.address!r} on {self.path} can be reached: {'; '.join(unreachable[:3])}"
            return Unavailable(message)
        others = ", ".join(map(repr, sorted(set(self._registry.directory.addresses()) - {self.address})[:_LISTED_ADDRESSES_MAX]))
        hint = f"; there are consumers of {others}" if others else ": start one first"
        message = f"{self.address!r} on {self.path} has no consumer{hint}"
        return NoHandlers(message, path=self.path, address=self.address)


class AsyncBusConsumer:
    """A registered handler, until it or the bus is closed.

        async with client.bus("/services") as bus:
            async with await bus.consumer("greet", lambda message: f"{message} world!"):
                print(await bus.producer("greet").send("hello"))

    Made by `AsyncDistributedMessageBus.consumer`.

    Attributes:
        address: The address whose messages it handles.
        unacknowledged: Which processes on the bus did not know this consumer yet when
            `consumer` returned.
    """

    address: str
    unacknowledged: Sequence[Unacknowledged]

    def __init__(
        self,
        path: str,
        inbox: Inbox,
        unacknowledged: Sequence[Unacknowledged],
        withdraw: Callable[[Inbox, float | None], Awaitable[None]],
    ) -> None:
        self.path = path
        self.address = inbox.address
        self.unacknowledged = unacknowledged
        self._inbox = inbox
        self._remove_consumer = withdraw

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.address} on {self.path}>"

    @ends
    async def close(self, timeout: Seconds = CLOSE_TIMEOUT_S) -> None:
        """Take no more messages.

        Returns when running handlers have finished and all processes on the bus know.

        Messages that wait here go to other consumers. Does nothing if it is closed already.

        Args:
            timeout: Seconds to wait.

        Raises:
            CoordError: As every call does; the consumer is closed all the same.
        """
        await self._remove_consumer(self._inbox, arguments.announce_ms(timeout) / 1000)

    async def __aenter__(self) -> AsyncBusConsumer:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        try:
            await self._remove_consumer(self._inbox, None if isinstance(error, INTERRUPTIONS) else CLOSE_TIMEOUT_S)
        except CoordError as failure:
            if error is None:
                raise
            logger.warning("other processes on the bus %s may not know yet that a consumer is closed: %s", self.path, failure)


@made_by("bus", kind="group")
class AsyncDistributedMessageBus(Handle):
    """A message bus: processes send each other messages directly, and get a reply to each.

        async with client.bus("/services") as bus:
            await bus.consumer("greet", lambda message: f"{message} world!")
            print(await bus.producer("greet").send("hello"))

    The cluster only stores which process consumes which address. Consumers of the same
    address alternate. A message that has no consumer is not stored: use a topic for that.

    Made by `AsyncClient.bus`.
    """

    _KEPT_FOR_SUCCESSOR = ("_closed",)

    def __init__(self, client: Core, path: str, group: AsyncDistributedMembershipGroup) -> None:
        super().__init__(client, path)
        self._group = group
        self._registry = BusRegistry(client, group)
        self._endpoint: BusEndpoint | None = None
        # For each consumer, the function that removes it from the client's `registrations`.
        self._registrations: dict[Inbox, Callable[[], None]] = {}
        self._opening = asyncio.Lock()
        self._closed = False
        self._closing: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path}>"

    async def open(
        self, listen: str = "", *, advertise: str = "", insecure: bool = False, timeout: Seconds = ANNOUNCE_TIMEOUT_S
    ) -> Sequence[Unacknowledged]:
        """Start to take messages, at an address of your choice.

            bus = client.bus("/services")
            await bus.open("127.0.0.1:0")  # processes of this machine only; any free port
            await bus.close()

        The first `consumer` opens the bus if this was not called. A process that only sends
        need not open it.

        Args:
            listen: HOST:PORT at which other processes reach this one. Default: the address from
                which this process reaches the cluster, and any free port.
            advertise: HOST:PORT that others connect to instead, such as that of a port mapping.
            insecure: Allow an address that other machines can reach without TLS. Otherwise it
                uses TLS, so the client's URL must start with `coords://`.
            timeout: Seconds to wait until all processes on the bus know this one.

        Returns:
            The clients that do not know this process yet.

        Raises:
            InvalidRequest: An address is not valid, needs TLS or is in use, or the bus is open
                already.
            InvalidConfig: The certificate cannot be used.
            CoordError: As `AsyncDistributedMembershipGroup.join` does.
        """
        where, known_as = text("listen", listen), text("advertise", advertise)
        wait_s = arguments.announce_ms(timeout) / 1000
        self._client.driver().check_loop()
        async with self._opening:
            if self._closed:
                raise SessionClosed(f"the bus {self.path} was closed: get a new handle with client.bus()")
            work = self._client.driver().work
            if work.is_stopping:
                raise SessionClosed("this client is closing: make a new one")
            if self._endpoint is not None:
                if where or known_as:
                    raise InvalidRequest(
                        f"the bus {self.path} is open already: call open() before the first consumer()", field="listen"
                    )
                return ()
            own_host = await self._client.own_host()
            address = choose_listen_address(where, known_as, own_host, self._client.url, insecure=check_bool("insecure", insecure))
            endpoint = BusEndpoint(address, work, self._full_path)
            await endpoint.listen()
            self._client.bus_endpoints.add(endpoint)
            endpoint.on_closed = partial(self._on_endpoint_closed, self._client, endpoint)
            self._registry.on_unregistered = self._close_endpoint
            try:
                await self._registry.register(endpoint.station, 0)
            except BaseException:
                endpoint.close_now()
                raise
            self._endpoint = endpoint
        return await self._registry.announce(wait_s)

    @undone_by("close")
    async def consumer(
        self,
        address: str,
        handler: Callable[[Any], Any],
        *,
        concurrency: IntLike | None = None,
        timeout: Seconds = ANNOUNCE_TIMEOUT_S,
    ) -> AsyncBusConsumer:
        """Call `handler(message)` for messages to `address`; what it returns is the reply.

            async with client.bus("/services") as bus:
                await bus.consumer("greet", lambda message: f"{message} world!")

        Returns when all processes on the bus know this consumer.

        Args:
            address: Name of your choice. Several consumers of one address alternate.
            handler: Function or coroutine function. An exception is raised at the sender as
                `RemoteError`.
            concurrency: How many messages it handles at a time. None: 64 for a coroutine
                function; 1 for a plain function, which runs on a thread of its own.
            timeout: Seconds to wait until all processes on the bus know this consumer.

        Raises:
            InvalidRequest: An argument is not valid; the message names it.
            LimitExceeded: The addresses of this process's consumers are too long together.
            CoordError: As `AsyncDistributedMembershipGroup.join` does.
        """
        at_once = None if concurrency is None else check_int("concurrency", concurrency, 1)
        wait_s = arguments.announce_ms(timeout) / 1000
        inbox = Inbox(arguments.bus_address(address), function("handler", handler), at_once, self._client.callbacks.hub)
        await self.open(timeout=wait_s)
        endpoint = self._endpoint
        assert endpoint is not None
        try:
            missing = await self._registry.register(endpoint.station, wait_s, partial(endpoint.add, inbox))
        except BaseException:
            endpoint.remove(inbox)  # the inbox must be gone before the next consumer registers
            raise
        if not self._closed:
            self._registrations[inbox] = self._client.registrations.add(f"consumer {inbox.address!r} of the bus {self.path}")
        return AsyncBusConsumer(self.path, inbox, missing, self._remove_consumer)

    @makes_handle
    def producer(self, address: str) -> AsyncBusProducer:
        """Return an object that sends messages to the consumers of `address`.

        Raises:
            InvalidRequest: The address is not valid.
        """
        self._follow_successor()
        return AsyncBusProducer(self.path, arguments.bus_address(address), self._registry)

    async def instances(self) -> Sequence[BusInstance]:
        """Return the processes that take messages, in the order in which they started to.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        found = [(member.owner, station_of(member.metadata)) for member in await self._group.members()]
        return [BusInstance(station.endpoint, owner, station.consumers) for owner, station in found if station is not None]

    @ends
    async def close(self, timeout: Seconds = CLOSE_TIMEOUT_S) -> None:
        """Close the bus for this process, after running handlers have finished.

        From now on it takes only messages for which these handlers wait. When they have
        finished, it sends no more. Messages that wait here go to other consumers. Does nothing
        if the bus is closed already. In a handler, it returns at once, and the bus closes after
        the reply.

        Args:
            timeout: Seconds to wait for running handlers.
        """
        left = timeout_seconds(timeout)
        self._follow_successor()
        is_in_handler = self._endpoint is not None and self._endpoint.runs_any(waiting_handlers())
        closing = self._start_closing(left)
        if closing is not None and not is_in_handler:
            try:
                await asyncio.shield(closing)
            except asyncio.CancelledError:  # closing continues in the background, without waiting for handlers
                closing.cancel()
                raise

    async def __aenter__(self) -> AsyncDistributedMessageBus:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if isinstance(error, INTERRUPTIONS):
            self._follow_successor()
            self._start_closing(CLOSE_TIMEOUT_S)  # handlers finish in the background
        else:
            await self.close()

    # --- helpers ------------------------------------------------------------------------------------------------------------------

    def _start_closing(self, timeout: float | None) -> asyncio.Task[None] | None:
        """Return the task that closes the bus; None if it is closed already."""
        if self._closed:
            return None
        self._client.check_loop()
        self._closed = True
        self._remove_registrations()
        self._closing = asyncio.get_running_loop().create_task(self._close(timeout))
        return self._closing

    async def _close(self, timeout: float | None) -> None:
        try:
            if self._endpoint is not None:
                await self._endpoint.close(timeout)
        finally:
            await self._registry.close()

    async def _remove_consumer(self, inbox: Inbox, timeout: float | None) -> None:
        """Stop accepting messages for a consumer. `timeout`: how long to wait; None: not at all, as the caller was interrupted."""
        self._client.check_loop()
        if inbox in self._registrations:
            self._registrations.pop(inbox)()
        endpoint = self._endpoint
        if endpoint is None or inbox.closed or self._client.is_over():
            return
        endpoint.remove(inbox)
        if timeout is None:
            self._registry.register_soon()
        else:
            await asyncio.gather(self._registry.register(endpoint.station, timeout), inbox.finish(timeout, waiting_handlers()))

    def _remove_registrations(self) -> None:
        for remove in self._registrations.values():
            remove()
        self._registrations.clear()

    def _on_endpoint_closed(self, client: Core, endpoint: BusEndpoint) -> None:
        client.bus_endpoints.discard(endpoint)
        if client.is_over():  # if only the event loop has ended, the client names the consumers in a warning
            self._remove_registrations()

    def _is_in_use(self) -> bool:
        return self._endpoint is not None

    def _close_endpoint(self) -> None:
        """Close the endpoint, because the client is closed or lost for good: other processes cannot find this one any more."""
        if self._endpoint is not None and not self._endpoint.is_closed:
            self._endpoint.close_now()
