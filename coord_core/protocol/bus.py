"""The message bus: the registry entry of a station, and the messages between two processes.

A *station* is the part of one process in a bus: an address for messages, and its consumers.  Its entry in the registry is the
metadata of a member of the group at the bus's path.  Messages never pass through the cluster.

The caller starts a connection with `BUS_MAGIC`.  Then both sides prove that they know the station's secret, which is only in the
registry: `Greeting`, `Challenge`, `Proof`, `Admitted`.  After that come requests and their answers, in any order.
"""

import msgspec

BUS_MAGIC = b"coordbus"
BUS_VERSION = 1

#: Maximum size of a message or a reply, encoded as msgpack.
MESSAGE_BYTES_MAX = 1024 * 1024
#: Maximum size of a frame: a message, its address and its number.
BUS_FRAME_BYTES_MAX = MESSAGE_BYTES_MAX + 4096
#: Maximum size of a frame from a caller that is not authenticated yet.
GREETING_BYTES_MAX = 256
#: Maximum size of a consumer's address, in UTF-8.
ADDRESS_BYTES_MAX = 255
#: Maximum sizes of the name and the message of an exception.  Longer ones are truncated.
ERROR_BYTES_MAX, ERROR_MESSAGE_BYTES_MAX = 255, 1024
SECRET_BYTES = 32


class Station(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="bus"):
    """The registry entry of a station."""

    #: The host:port at which this process receives bus messages.
    endpoint: str
    #: Random bytes with which callers authenticate.  Never logged or displayed.
    secret: bytes
    #: The SHA-256 of the TLS certificate of this message bus endpoint.  Empty: no TLS.
    fingerprint: bytes
    #: The addresses of the consumers in this process.  Several consumers can have the same address.
    consumers: tuple[str, ...]

    def __repr__(self) -> str:
        return f"Station({self.endpoint!r}, {self.consumers!r})"


_station_decoder = msgspec.msgpack.Decoder(Station)


def station_of(metadata: bytes) -> Station | None:
    """Return the station in a member's metadata.  None: the member is not part of a bus."""
    try:
        return _station_decoder.decode(metadata)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return None


class _Message(msgspec.Struct, frozen=True, array_like=True, gc=False):
    pass


# --- from the caller -------------------------------------------------------------------------------------------------------------


class Greeting(_Message, frozen=True, tag=1):
    version: int
    nonce: bytes


class Proof(_Message, frozen=True, tag=2):
    proof: bytes


class Request(_Message, frozen=True, tag=3):
    """Send a message to a consumer.  Answered by `Reply`, `Raised` or `Declined`."""

    #: Numbers the requests of one connection.
    number: int
    address: str
    #: The message, wrapped in an array of length one.
    message: msgspec.Raw
    #: What is blocked until the response arrives, to detect deadlocks: see `nested_calls.Activity`.
    blocked: tuple[tuple[str, int], ...] = ()
    handlers: tuple[int, ...] = ()


class Withdraw(_Message, frozen=True, tag=4):
    """Cancel a request.  If the consumer has not started on it, it is skipped."""

    number: int


# --- from the station ------------------------------------------------------------------------------------------------------------


class Challenge(_Message, frozen=True, tag=11):
    nonce: bytes
    #: Proves that the receiving endpoint knows the shared secret.
    proof: bytes


class Admitted(_Message, frozen=True, tag=16):
    """The caller is authenticated.  It waits for this message, because the station accepts only small frames before."""


class Reply(_Message, frozen=True, tag=12):
    number: int
    reply: msgspec.Raw


class Raised(_Message, frozen=True, tag=13):
    """The consumer's handler raised."""

    number: int
    error: str
    message: str


class Declined(_Message, frozen=True, tag=14):
    """No handler has seen the message, and none will.  The caller can try another consumer."""

    number: int
    #: Why the message was declined: "absent" (no consumer has this address), "busy" (too many messages wait for the consumer, or
    #: too many replies wait for the caller) or "deadlock" (all handlers of the consumer wait for this message).
    reason: str


class TurnedAway(_Message, frozen=True, tag=15):
    """The connection is refused: an error of `coord_core.errors`, by class name.  The station closes after it."""

    code: str
    message: str


FromCaller = Greeting | Proof | Request | Withdraw
FromStation = Challenge | Admitted | Reply | Raised | Declined | TurnedAway
