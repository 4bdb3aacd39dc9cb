"""Encodes and decodes the records of `coord_core.protocol` as msgpack, with msgspec.

The rule: for any bytes, a decoder returns a record of the expected union or raises `ProtocolError`, and no other error.  If a newer
client requests something that this release does not know, the error is `UnsupportedVersion`: no field of a request is ignored
silently.

Encoders and decoders are created only once, because that takes longer than a thousand messages.  The codec for messages between
nodes is in `server.net.peers`, because this package does not import `raft`.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Any

import msgspec
from msgspec import inspect

from coord_core.errors import ProtocolError, UnsupportedVersion
from coord_core.protocol.messages import Administer, Ask, ClientMessage, GetStatus, KeepAlive, ServerMessage, Submit
from coord_core.protocol.unions import Command, Record
from coord_core.wire.frames import encode_frames

_encoder = msgspec.msgpack.Encoder()

#: What msgspec raises for invalid bytes.  `RecursionError`: deeply nested arrays.  `ValueError`: text that is not UTF-8.
UNDECODABLE = (msgspec.MsgspecError, ValueError, RecursionError)


def decoder_of[T](
    decoder: msgspec.msgpack.Decoder[T], expected: str, newer: str | None = None
) -> Callable[[bytes | memoryview], T]:
    """Return a function that decodes a payload.  For any invalid bytes, it raises a `ProtocolError` that names what was expected.

    `newer`: if set, the function raises `UnsupportedVersion` with this text for a tag or field of a newer release.
    """

    def decode(payload: bytes | memoryview) -> T:
        try:
            return decoder.decode(payload)
        except UNDECODABLE as error:
            if newer is not None and _is_from_newer_release(error):
                raise UnsupportedVersion(f"{newer} ({error})") from error
            raise _decode_error(expected, payload, error) from error

    return decode


def _decode_error(expected: str, payload: bytes | memoryview, error: Exception) -> ProtocolError:
    return ProtocolError(f"expected {expected}, but {len(payload)} bytes cannot be decoded as one: {error}")


_client_decoder: msgspec.msgpack.Decoder[ClientMessage] = msgspec.msgpack.Decoder(ClientMessage)
#: For commands that `decode_command` has accepted before, on this node or another one.  Raises `UNDECODABLE`.
command_decoder: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)
#: Returns the message of a server.  Raises `ProtocolError`.
decode_server: Callable[[bytes], ServerMessage] = decoder_of(msgspec.msgpack.Decoder(ServerMessage), "a server's message")
#: Returns the command of a client.  Raises `ProtocolError`, and `UnsupportedVersion` for a command of a newer client.
decode_command: Callable[[bytes | memoryview], Command] = decoder_of(
    command_decoder, "a command", newer="this node's release does not know all of the command"
)
#: Returns the payload of one message (without its frame).
encode: Callable[[ClientMessage | ServerMessage], bytes] = _encoder.encode
#: Returns the bytes of a command, as they are in `Submit` and, after the timestamp, in the log.
encode_command: Callable[[Command], bytes] = _encoder.encode
#: Returns the records of a stream, encoded as in `Records`.
encode_records: Callable[[Sequence[Record]], bytes] = _encoder.encode


def encode_messages(messages: Iterable[ClientMessage | ServerMessage]) -> bytes:
    """Return all messages as frames in one piece, for one write to a socket."""
    return encode_frames(map(_encoder.encode, messages))


def decode_client(payload: bytes) -> ClientMessage:
    """Return the message of a client.

    Raises `ProtocolError`, and `UnsupportedVersion` for a request of a newer client.  If the message is well formed but a field has
    a wrong type, the request can be answered, and `details["seq"]` has its number.
    """
    try:
        return _client_decoder.decode(payload)
    except UNDECODABLE as error:
        fault = _decode_error("a client's message", payload, error)
        seq = _seq_of(payload) if isinstance(error, msgspec.ValidationError) else None
        if seq is not None:
            if _is_from_newer_release(error):
                raise UnsupportedVersion(f"this node's release does not know all of the request ({error})", seq=seq) from error
            fault.details["seq"] = seq
        raise fault from error


class _RequestHeader(msgspec.Struct, array_like=True):
    """The first fields of every request that gets a response."""

    tag: int
    seq: int


_request_header_decoder = msgspec.msgpack.Decoder(_RequestHeader)
_TAGS_WITH_SEQ = frozenset(kind.__struct_config__.tag for kind in (Submit, KeepAlive, Ask, GetStatus, Administer))


def _seq_of(payload: bytes) -> int | None:
    """Return the number of a request that cannot be decoded; None if it has none."""
    try:
        request = _request_header_decoder.decode(payload)
    except msgspec.MsgspecError:
        return None
    return request.seq if request.tag in _TAGS_WITH_SEQ else None


def _is_from_newer_release(error: BaseException | None) -> bool:
    """Whether the bytes are well formed, but have an unknown tag or additional fields."""
    return isinstance(error, msgspec.ValidationError) and str(error).startswith(("Invalid value", "Expected `array` of at most"))


# --- commands in the log that have fields of a newer release ----------------------------------------------------------------------


def decode_without_unknown_fields(data: bytes) -> Command:
    """Return the command without unknown fields.  Raises `UnsupportedVersion` if the command or its operation is unknown.

    Stored logs can have such commands: a leader of release 0.1.0 ignored unknown fields, and added the client's bytes.  No
    machine version that this release supports has these fields (`protocol.upgrades.versions`), so every node ignores them.
    """
    return decode_command(msgspec.msgpack.encode(_strip_unknown_fields(msgspec.msgpack.decode(data), _command_type())))


@cache
def _command_type() -> inspect.Type:
    return inspect.type_info(Command)


def _strip_unknown_fields(value: Any, kind: inspect.Type) -> Any:
    """Return a decoded value without the fields that its type does not have."""
    if not isinstance(value, list):
        return value
    match kind:
        case inspect.UnionType(types=types):
            fitting = [each for each in types if _matches_type(value, each)]
            return _strip_unknown_fields(value, fitting[0]) if fitting else value
        case inspect.StructType(tag=tag, fields=fields):
            tags = 0 if tag is None else 1
            return [
                *value[:tags],
                *(_strip_unknown_fields(each, field.type) for each, field in zip(value[tags:], fields, strict=False)),
            ]
        case inspect.VarTupleType(item_type=item):
            return [_strip_unknown_fields(each, item) for each in value]
        case _:
            return value


def _matches_type(value: list[Any], kind: inspect.Type) -> bool:
    if isinstance(kind, inspect.StructType):
        return kind.tag is None or value[:1] == [kind.tag]
    return isinstance(kind, inspect.VarTupleType | inspect.TupleType)
