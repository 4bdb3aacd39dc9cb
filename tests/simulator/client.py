"""A client process: the real `ClientSession`, and the code that sends its messages and sets its timers.

This code does what the docstring of `coord_core.client.session.session` demands of its caller.  The requests come from `workloads`.
"""

from collections.abc import Callable, Hashable
from dataclasses import replace

from coord_core.client.runtime.shared_lease import SharedLeaseDeadline, shared_deadline_s
from coord_core.client.session.session import LEASE_POLL_INTERVAL_MS, CallId, ClientSession, Outcome, SessionConfig, SessionState
from coord_core.client.session.subscriptions import Delivery, SubscriptionEnded
from coord_core.protocol.messages import NotSubscribed, Records, Resync, ServerMessage
from coord_core.protocol.revocations import Revocation
from coord_core.protocol.unions import Command, Operation, Query
from coord_core.system import clocks
from coord_core.types import LogIndex, SubscriptionId
from coord_core.wire import codec
from tests.simulator.connection import AbsentNode, Connection
from tests.simulator.host import ClockKind, Host
from tests.simulator.network import Network
from tests.simulator.node import Node
from tests.simulator.process import Process
from tests.simulator.simulator import MILLISECOND, Simulator, Timer, Violation

type Then = Callable[[Outcome], None]
type Sink = Callable[[Delivery], None]

#: If a session asks for an immediate wake-up this many times in a row, a real process would be in a busy loop.
SPINS_MAX = 50


class ClientProcess(Process):
    """One process with one client session.  `parent`: the process that keeps the session alive, if this one is attached to it."""

    def __init__(
        self,
        simulator: Simulator,
        network: Network,
        name: str,
        servers: dict[str, Node],
        config: SessionConfig,
        *,
        drift: float,
        parent: ClientProcess | None = None,
    ) -> None:
        super().__init__(simulator, name, drift=drift)
        if parent is not None:
            self.machine = parent.machine
        self.host: Host = Host(simulator, drift) if parent is None else parent.host
        self._own_clock: clocks.Clock
        #: The deadline of this process's lease, for attached processes to read.  A real program would pass on
        #: `session.lease_deadline`.
        self.published_lease: float | None = None
        self.config = config
        self.session: ClientSession
        self._network = network
        self._servers = servers
        self._parent = parent
        self._connection: Connection | None = None
        self._address = ""
        self._callers: dict[CallId, Then] = {}
        self._sinks: dict[SubscriptionId, Sink] = {}
        self._alarm: Timer | None = None
        self._spins = 0
        #: The session was closed, and has sent its last message.
        self.finished = False
        #: Called when the process starts, and after each event of the session.
        self.on_start: Callable[[], None] = _ignore_event
        self.on_event: Callable[[], None] = _ignore_event
        #: Called when the session is lost, but the process still runs.
        self.on_lost: Callable[[], None] = _ignore_event
        #: For calls that may wait on in the next session: a function that returns the operation to send there.
        self.on_resumed: dict[CallId, Callable[[], Operation]] = {}
        #: Callbacks for when a lock or a leadership is revoked.
        self.on_revocation: list[Callable[[Revocation], None]] = []
        # The pushed records that `stall_pushes` holds back; None: pushes are not stalled.
        self._stalled: list[tuple[Connection, ServerMessage]] | None = None
        #: Called when the process ends.
        self.on_kill: list[Callable[[], None]] = []

    # --- lifecycle ----------------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        super().start()
        self.host.runs(self)
        self._own_clock = clocks.Clock(*map(self.host.clock, ClockKind))
        self._shared_lease = (
            None if self.config.session_id is None else SharedLeaseDeadline(self.config.session_id, self._own_clock)
        )
        self._connection, self._alarm, self.finished = None, None, False
        self._callers, self._sinks, self.on_revocation, self.on_resumed = {}, {}, [], {}
        rng = self.simulator.stream(f"session {self.name} life {self.boot_id}")
        # A client starts with the addresses of the current nodes.
        config = replace(self.config, seeds=tuple(self._servers))
        self.session = ClientSession(config, rng, self.now_ms())
        self._renew_from_parent()
        self.on_start()

    def kill(self) -> None:
        super().kill()
        if self._alarm is not None:
            self._alarm.cancel()
        self._disconnect()
        ended, self.on_kill = self.on_kill, []
        for end in ended:
            end()

    def drop_connection(self) -> None:
        """Close the connection as a firewall or proxy would: both ends see it closed."""
        if self._connection is not None:
            self.log_event("loses its connection")
            connection = self._connection
            connection.close()
            self.arrive(self.connection_lost, connection)

    def stall_pushes(self) -> None:
        """Hold back the records of subscriptions, as a node does for a client that is behind.  All answers still arrive."""
        self.log_event("gets no records")
        self._stalled = self._stalled or []

    def resume_pushes(self) -> None:
        stalled, self._stalled = self._stalled or [], None
        for connection, message in stalled:
            self.arrive(self.answered, connection, message)

    def now_ms(self) -> int:
        return self._own_clock.now_ms()

    # --- the application's calls --------------------------------------------------------------------------------------------------

    def call(self, operation: Operation, then: Then, *, timeout_ms: int | None = None, order: Hashable | None = None) -> CallId:
        call = self.session.call(operation, self.now_ms(), timeout_ms=timeout_ms, order=order)
        self._callers[call] = then
        return call

    def ask(self, query: Query, then: Then) -> CallId:
        call = self.session.ask(query, self.now_ms())
        self._callers[call] = then
        return call

    def expect(self, call: CallId, then: Then) -> None:
        """Pass on the outcome of a call that was made on `session` itself."""
        self._callers[call] = then

    def command(self, command: Command, then: Then) -> CallId:
        call = self.session.command(command, self.now_ms())
        self._callers[call] = then
        return call

    def follow(self, subscription: SubscriptionId, after: LogIndex, sink: Sink, *, only_own: bool = False) -> None:
        self._sinks[subscription] = sink
        self.session.follow(subscription, after, self.now_ms(), only_own=only_own)

    def unfollow(self, subscription: SubscriptionId) -> None:
        if self._sinks.pop(subscription, None) is not None:
            self.session.unfollow(subscription)

    def pending(self) -> int:
        """The number of calls without an outcome."""
        return len(self._callers)

    # --- incoming events ----------------------------------------------------------------------------------------------------------

    def connected(self, connection: Connection) -> None:
        if connection is self._connection:
            self.session.connected(self._address, self.now_ms())

    def connection_failed(self, connection: Connection) -> None:
        if connection is self._connection:
            self._connection = None
            self.session.connection_failed(self._address, self.now_ms())

    def answered(self, connection: Connection, message: ServerMessage) -> None:
        if self._stalled is not None and isinstance(message, Records | Resync | NotSubscribed):
            self._stalled.append((connection, message))
        elif connection is self._connection:
            self._renew_from_parent()
            self.session.received(message, self.now_ms())

    def connection_lost(self, connection: Connection) -> None:
        if connection is self._connection:
            self._connection = None
            self.session.disconnected(self.now_ms())

    def _on_alarm(self) -> None:
        self._alarm = None
        self._renew_from_parent()
        self.session.tick(self.now_ms())

    def _renew_from_parent(self) -> None:
        if self._parent is not None and self._shared_lease is not None:
            deadline_ms = self._shared_lease.own_ms(self._parent.published_lease)
            self.session.update_shared_lease(deadline_ms, self.now_ms(), is_tagged=self._shared_lease.is_tagged)

    def _publish_lease(self) -> None:
        deadline_ms, session_id = self.session.lease_deadline_ms, self.session.session_id
        if deadline_ms is None or session_id is None:
            self.published_lease = None
        else:
            self.published_lease = shared_deadline_s(deadline_ms, session_id, self._own_clock)

    # --- executing effects --------------------------------------------------------------------------------------------------------

    def react(self) -> None:
        if not self.up:
            return
        while self._execute_effects():
            pass
        self._publish_lease()
        if self._sinks and self.session.session_id is None:
            raise Violation(f"{self.name} has no session, and whoever followed {list(self._sinks)} in it was not told")
        self._set_alarm()
        self.on_event()

    def _execute_effects(self) -> bool:
        """Execute the session's effects.  Returns whether a caller got an outcome, and so may have made further calls."""
        effects = self.session.take()
        if effects.disconnect:
            self._disconnect()
        if effects.connect_to is not None:
            self._dial(effects.connect_to)
        for message in effects.send:
            assert self._connection is not None, "a session sends only where it is connected"
            self._connection.send(codec.decode_client(codec.encode(message)))
        for change in effects.states:
            self.log_event(f"is {change.state.value} (session {change.session_id})")
            if change.state is SessionState.LOST:
                self.on_lost()
                for call, request in self.session._calls._open.items():
                    if call in self.on_resumed:
                        request.body = self.on_resumed[call]()
        self.finished = self.finished or effects.finished
        for call, outcome in effects.resolved:
            self.on_resumed.pop(call, None)
            then = self._callers.pop(call, None)
            if then is not None:
                then(outcome)
        for revocation in effects.revocations:
            self.log_event(f"learns that {revocation.path} is revoked, token {revocation.token}")
            for listener in self.on_revocation:
                listener(revocation)
        for subscription, delivery in effects.deliveries:
            ended = isinstance(delivery, SubscriptionEnded)
            sink = self._sinks.pop(subscription, None) if ended else self._sinks.get(subscription)
            if sink is not None:
                sink(delivery)
        return bool(effects.resolved or effects.deliveries) and self.up

    def _dial(self, address: str) -> None:
        self._address = address
        server = self._servers.get(address) or AbsentNode(address)
        self._connection = Connection(self._network, self._network.next_number(), self, server)
        self._connection.dial()

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _set_alarm(self) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm = None
        wakeup_ms = self.session.next_wakeup_ms()
        if self._parent is not None and self.session.over is None:
            look_ms = self.now_ms() + LEASE_POLL_INTERVAL_MS
            wakeup_ms = look_ms if wakeup_ms is None else min(wakeup_ms, look_ms)
        if wakeup_ms is None:
            return
        wait_ms = wakeup_ms - self.now_ms()
        self._spins = self._spins + 1 if wait_ms <= 0 else 0
        if self._spins > SPINS_MAX:
            raise Violation(f"{self.name} spins: its session wants to be woken at {wakeup_ms}, which has passed, again and again")
        self._alarm = self.alarm(max(1, wait_ms) * MILLISECOND, self._on_alarm)


def _ignore_event() -> None:
    """Ignore the event."""
