"""The blocking forms of the classes in `bus.bus`.

Written by `scripts/blocking.py`: change the async classes instead.
"""

from collections.abc import Callable, Sequence
from typing import Any

from coord_core.client.arguments import IntLike, Seconds
from coord_core.client.blocking.bridge import Blocking, BlockingContext
from coord_core.client.bus.bus import CLOSE_TIMEOUT_S, AsyncBusConsumer, AsyncBusProducer, AsyncDistributedMessageBus, BusInstance
from coord_core.client.resources.group import ANNOUNCE_TIMEOUT_S
from coord_core.protocol.streams import Unacknowledged


class BusProducer(Blocking[AsyncBusProducer]):
    """Sends messages to the consumers of one address.

        with client.bus("/services") as bus:
            bus.consumer("greet", lambda message: f"{message} world!")
            print(bus.producer("greet").send("hello", timeout=5))

    Made by `DistributedMessageBus.producer`.

    Attributes:
        address: The address of the consumers.
    """

    @property
    def address(self) -> str:
        """The address of the consumers."""
        return self._inner.address

    def send(self, message: Any, timeout: Seconds | None = None, *, idempotent: bool = False) -> Any:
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
        return self._client.run(lambda: self._inner.send(message, timeout, idempotent=idempotent))


class BusConsumer(BlockingContext[AsyncBusConsumer]):
    """A registered handler, until it or the bus is closed.

        with client.bus("/services") as bus:
            with bus.consumer("greet", lambda message: f"{message} world!"):
                print(bus.producer("greet").send("hello"))

    Made by `DistributedMessageBus.consumer`.

    Attributes:
        address: The address whose messages it handles.
        unacknowledged: Which processes on the bus did not know this consumer yet when
            `consumer` returned.
    """

    @property
    def address(self) -> str:
        """The address whose messages it handles."""
        return self._inner.address

    @property
    def unacknowledged(self) -> Sequence[Unacknowledged]:
        """Which processes on the bus did not know this consumer yet when `consumer` returned."""
        return self._inner.unacknowledged

    def close(self, timeout: Seconds = CLOSE_TIMEOUT_S) -> None:
        """Take no more messages.

        Returns when running handlers have finished and all processes on the bus know.

        Messages that wait here go to other consumers. Does nothing if it is closed already.

        Args:
            timeout: Seconds to wait.

        Raises:
            CoordError: As every call does; the consumer is closed all the same.
        """
        self._client.end(lambda: self._inner.close(timeout))


class DistributedMessageBus(BlockingContext[AsyncDistributedMessageBus]):
    """A message bus: processes send each other messages directly, and get a reply to each.

        with client.bus("/services") as bus:
            bus.consumer("greet", lambda message: f"{message} world!")
            print(bus.producer("greet").send("hello"))

    The cluster only stores which process consumes which address. Consumers of the same
    address alternate. A message that has no consumer is not stored: use a topic for that.

    Made by `Client.bus`.
    """

    _KEPT_FOR_SUCCESSOR = ("_closed",)

    def open(
        self, listen: str = "", *, advertise: str = "", insecure: bool = False, timeout: Seconds = ANNOUNCE_TIMEOUT_S
    ) -> Sequence[Unacknowledged]:
        """Start to take messages, at an address of your choice.

            bus = client.bus("/services")
            bus.open("127.0.0.1:0")  # processes of this machine only; any free port
            bus.close()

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
            CoordError: As `DistributedMembershipGroup.join` does.
        """
        return self._client.run(lambda: self._inner.open(listen, advertise=advertise, insecure=insecure, timeout=timeout))

    def consumer(
        self,
        address: str,
        handler: Callable[[Any], Any],
        *,
        concurrency: IntLike | None = None,
        timeout: Seconds = ANNOUNCE_TIMEOUT_S,
    ) -> BusConsumer:
        """Call `handler(message)` for messages to `address`; what it returns is the reply.

            with client.bus("/services") as bus:
                bus.consumer("greet", lambda message: f"{message} world!")

        Returns when all processes on the bus know this consumer.

        Args:
            address: Name of your choice. Several consumers of one address alternate.
            handler: Runs on a thread of its own. An exception is raised at the sender as
                `RemoteError`.
            concurrency: How many messages it handles at a time. None: 1.
            timeout: Seconds to wait until all processes on the bus know this consumer.

        Raises:
            InvalidRequest: An argument is not valid; the message names it.
            LimitExceeded: The addresses of this process's consumers are too long together.
            CoordError: As `DistributedMembershipGroup.join` does.
        """
        return self._client.acquire(
            lambda: self._inner.consumer(address, handler, concurrency=concurrency, timeout=timeout),
            AsyncBusConsumer.close,
            lambda inner: BusConsumer(self._client, inner),
        )

    def producer(self, address: str) -> BusProducer:
        """Return an object that sends messages to the consumers of `address`.

        Raises:
            InvalidRequest: The address is not valid.
        """
        return BusProducer(self._client, self._inner.producer(address))

    def instances(self) -> Sequence[BusInstance]:
        """Return the processes that take messages, in the order in which they started to.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(self._inner.instances)

    def close(self, timeout: Seconds = CLOSE_TIMEOUT_S) -> None:
        """Close the bus for this process, after running handlers have finished.

        From now on it takes only messages for which these handlers wait. When they have
        finished, it sends no more. Messages that wait here go to other consumers. Does nothing
        if the bus is closed already. In a handler, it returns at once, and the bus closes after
        the reply.

        Args:
            timeout: Seconds to wait for running handlers.
        """
        self._client.end(lambda: self._inner.close(timeout))
