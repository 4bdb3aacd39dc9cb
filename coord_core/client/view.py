"""`client.session`: the public view of a session, which any thread may read."""

from collections.abc import Callable
from typing import NoReturn

from coord_core.client.arguments import function
from coord_core.client.runtime.shared_lease import shared_deadline_s
from coord_core.client.session.session import ClientSession, SessionState
from coord_core.client.token import refuse_pickling
from coord_core.errors import LostError
from coord_core.protocol.locks import LockBroken
from coord_core.system import clocks
from coord_core.types import AttachmentId, SessionId


class SessionView:
    """The session of a client, as `client.session`.

        def changed(state):
            if state is coord_core.SessionState.LOST:
                print("everything that this client held is gone")

        stop = client.session.on_state_change(changed)

    Before the first call that needs a session, the state is CONNECTING and the numbers are
    None.
    """

    def __init__(self, ttl_ms: int) -> None:
        self._ttl_ms = ttl_ms
        self._session: ClientSession | None = None
        self._listeners: dict[object, Callable[[SessionState], object]] = {}
        self._break_listeners: dict[object, Callable[[LockBroken], object]] = {}

    def __reduce__(self) -> NoReturn:
        refuse_pickling()

    def __repr__(self) -> str:
        return f"<session {self.session_id} {self.state.value}>"

    @property
    def session_id(self) -> SessionId | None:
        """Number of the session; None while there is none."""
        return None if self._session is None else self._session.session_id

    @property
    def attachment_id(self) -> AttachmentId | None:
        """Number of this process's part of the session; None while there is none."""
        return None if self._session is None else self._session.attachment_id

    @property
    def cluster_id(self) -> str:
        """The id of the cluster; empty before the first node has answered."""
        return "" if self._session is None else self._session.cluster_id

    @property
    def state(self) -> SessionState:
        """What this client may assume about its session; see `SessionState`."""
        return SessionState.CONNECTING if self._session is None else self._session.state

    @property
    def lease_deadline(self) -> float | None:
        """Until when this process may assume that it holds its locks; None without a session.

        In seconds of `coord_core.client.clock`. It moves forward with every keep-alive, and
        back after a pause of the machine that `clock` has not counted: read it again each time.
        Pass it on to an attached process unchanged: its last digits say which session it
        belongs to.
        """
        if self._session is None:
            return None
        # Read the deadline before the id. If the session is replaced between the two reads, the id is None or that of the new
        # session. So a new session's deadline is never paired with the old id.
        deadline_ms, session_id = self._session.lease_deadline_ms, self._session.session_id
        return None if deadline_ms is None or session_id is None else shared_deadline_s(deadline_ms, session_id, clocks.OWN)

    @property
    def ttl(self) -> float:
        """Seconds for which the cluster keeps the session without hearing from this client."""
        return (self._ttl_ms if self._session is None else self._session.ttl_ms) / 1000

    @property
    def loss(self) -> LostError | None:
        """Why the last session was lost, such as "an operator has ended session 4711"; None: none was."""
        return None if self._session is None else self._session.loss

    def on_state_change(self, callback: Callable[[SessionState], object]) -> Callable[[], None]:
        """Call `callback(state)` after every change of the state, in order, on a separate thread.

        Returns:
            A function that stops the calls.
        """
        return _add_listener(self._listeners, function("callback", callback))

    def on_lock_broken(self, callback: Callable[[LockBroken], object]) -> Callable[[], None]:
        """Call `callback(broken)` when an operator has broken a lock that this process holds.

            def stop_work(broken):
                print(broken.path, "is lost, token", broken.token, "reason:", broken.reason)

            stop = client.session.on_lock_broken(stop_work)

        The client learns of it with its next keep-alive. The callback runs on the same thread as
        those of `on_state_change`. `broken.path` includes the namespace. Release the lock when
        the work has stopped: the next holder may wait for that.

        Returns:
            A function that stops the calls.
        """
        return _add_listener(self._break_listeners, function("callback", callback))

    def _bind(self, session: ClientSession | None) -> None:
        """Show this session from now on."""
        self._session = session

    def _why_refused(self) -> str:
        return "" if self._session is None else self._session.why_refused

    def _with_refusal(self, message: str) -> str:
        return message if self._session is None else self._session.with_refusal(message)

    def _state_listeners(self) -> tuple[Callable[[SessionState], object], ...]:
        return tuple(self._listeners.values())

    def _lock_listeners(self) -> tuple[Callable[[LockBroken], object], ...]:
        return tuple(self._break_listeners.values())

    def _share_listeners(self, other: SessionView) -> None:
        """Call the listeners of another view, too."""
        self._listeners, self._break_listeners = other._listeners, other._break_listeners


def _add_listener[T](listeners: dict[object, T], callback: T) -> Callable[[], None]:
    """Add a callback; return a function that removes it."""
    key = object()
    listeners[key] = callback

    def end() -> None:
        listeners.pop(key, None)

    return end
