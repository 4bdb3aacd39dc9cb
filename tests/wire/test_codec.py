"""Every message of the protocol round-trips through the codec, and invalid bytes raise `ProtocolError` and nothing else."""

import contextlib
import types
from typing import Any, get_args

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coord_core.errors import ProtocolError, UnsupportedVersion
from coord_core.protocol.base import Fence, Owner
from coord_core.protocol.commands import OpenSession
from coord_core.protocol.locks import LockAcquire
from coord_core.protocol.messages import ClientMessage, GetStatus, KeptAlive, Redirect, ServerMessage, Submit, SubmitCommand
from coord_core.protocol.topics import TopicPublish
from coord_core.protocol.unions import Call, Command, Operation
from coord_core.types import AttachmentId, FencingToken, RequestNumber, SessionId
from coord_core.wire import codec
from coord_core.wire.codec import decode_without_unknown_fields
from coord_core.wire.frames import FrameParser


def records(kind: Any) -> st.SearchStrategy[Any]:
    """A strategy for a type of the protocol: hypothesis knows the plain types, and msgspec lists the fields of coord's."""
    if kind is msgspec.Raw:
        return records(Command).map(lambda command: msgspec.Raw(codec.encode_command(command)))
    if isinstance(kind, types.UnionType):
        return st.one_of([records(one) for one in get_args(kind)])
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        fields = {field.name: records(field.type) for field in msgspec.structs.fields(kind)}
        return st.builds(kind, **fields)
    origin, args = getattr(kind, "__origin__", None), get_args(kind)
    if origin is tuple:
        return st.lists(records(args[0]), max_size=3).map(tuple) if args[-1] is Ellipsis else st.tuples(*map(records, args))
    if origin is dict:
        return st.dictionaries(records(args[0]), records(args[1]), max_size=3)
    kind = getattr(kind, "__supertype__", kind)
    if kind is int:
        return st.integers(-(2**63), 2**63 - 1)
    if kind is type(None):
        return st.none()
    return st.from_type(kind)


@given(records(ClientMessage))
def test_every_client_message_round_trips(message: Any) -> None:
    """Including ones that carry an encoded command untouched."""
    assert codec.decode_client(codec.encode(message)) == message


@given(records(ServerMessage))
def test_every_server_message_round_trips(message: Any) -> None:
    """This covers all results and query responses."""
    assert codec.decode_server(codec.encode(message)) == message


@given(records(Command))
def test_every_command_round_trips(command: Any) -> None:
    """The same bytes are stored in the log."""
    assert codec.decode_command(codec.encode_command(command)) == command
    assert codec.decode_command(memoryview(codec.encode_command(command))) == command


def test_the_server_passes_the_command_of_a_submit_through_untouched() -> None:
    """Followers never decode what they only store; the leader does not encode it again."""
    operation = LockAcquire("/jobs/nightly", None, Owner("h", 1))
    call = Call(SessionId(5), AttachmentId(5), RequestNumber(7), RequestNumber(3), ((5, 6),), operation)
    encoded = codec.encode_command(call)
    message = codec.decode_client(codec.encode(Submit(1, msgspec.Raw(encoded))))
    assert isinstance(message, Submit)
    assert bytes(message.command) == encoded
    assert codec.decode_command(bytes(message.command)) == call


@given(st.binary(max_size=200))
def test_arbitrary_bytes_decode_to_a_message_or_raise_a_protocol_error(garbage: bytes) -> None:
    """An exception of another type would escape the connection and harm others."""
    for decode in (codec.decode_client, codec.decode_server, codec.decode_command):
        with contextlib.suppress(ProtocolError, UnsupportedVersion):
            decode(garbage)


@given(records(ClientMessage), st.data())
def test_a_truncated_message_is_a_protocol_error(message: Any, data: st.DataObject) -> None:
    """A prefix of a message must never decode."""
    encoded = codec.encode(message)
    cut = data.draw(st.integers(0, len(encoded) - 1))
    with pytest.raises(ProtocolError, match="expected a client's message"):
        codec.decode_client(encoded[:cut])


@pytest.mark.parametrize("payload", [b"\x91" * 100_000, b"\x92\x0d\xa1\xff", b"", b"\x92\x63\x01", b"\x92\x0d\xa1x"])
def test_known_bad_payloads_are_protocol_errors(payload: bytes) -> None:
    """Deep nesting, text that is not UTF-8, nothing at all, an unknown tag, a field of the wrong type."""
    with pytest.raises(ProtocolError, match="expected a client's message"):
        codec.decode_client(payload)


def test_bytes_that_are_not_utf8_are_a_protocol_error() -> None:
    """msgspec reports them by an error that is not its own."""
    good = codec.encode_command(OpenSession(1000, Owner("hh", 1)))
    with pytest.raises(ProtocolError, match="expected a command"):
        codec.decode_command(good.replace(b"hh", b"\xff\xfe"))


def test_a_server_message_is_not_a_client_message() -> None:
    """The two directions are two unions: neither side can be made to act on an echo of its own messages."""
    with pytest.raises(ProtocolError):
        codec.decode_client(codec.encode(KeptAlive(1, 2)))
    with pytest.raises(ProtocolError):
        codec.decode_server(codec.encode(GetStatus(1)))


def test_several_messages_are_encoded_into_one_buffer_of_frames() -> None:
    """One write per connection and loop iteration is where much of the throughput comes from."""
    messages: list[ServerMessage] = [KeptAlive(1, 2), Redirect(2, "h:1")]
    assert [codec.decode_server(one) for one in FrameParser(100).feed(codec.encode_messages(messages))] == messages


def with_extra_field(command: Any, *path: int) -> bytes:
    """Return a command to which a newer release has given one more field, in the record at `path`."""
    plain = msgspec.msgpack.decode(codec.encode_command(command))
    record = plain
    for index in path:
        record = record[index]
    record.append("more")
    return msgspec.msgpack.encode(plain)


def call(operation: Operation) -> Call:
    return Call(SessionId(5), AttachmentId(5), RequestNumber(7), RequestNumber(3), (), operation)


OPEN = OpenSession(1_000, Owner("h", 1))
ACQUIRE = call(LockAcquire("/l", None, Owner("h", 1)))
FENCED = call(TopicPublish("/t", b"", fence=Fence("/l", FencingToken(3))))


@pytest.mark.parametrize(("command", "path"), [(ACQUIRE, ()), (ACQUIRE, (6,)), (FENCED, (6, 8)), (OPEN, ())])
def test_unknown_command_field_is_refused_from_clients_but_ignored_in_the_log(command: Any, path: tuple[int, ...]) -> None:
    """A leader must not drop a part of a request.

    A leader of the first release did, so every node that applies such an entry does.
    """
    encoded = with_extra_field(command, *path)
    with pytest.raises(UnsupportedVersion, match="does not know all of the command"):
        codec.decode_command(encoded)
    assert decode_without_unknown_fields(encoded) == command


def test_unknown_fields_in_a_lock_owner_description_are_accepted() -> None:
    """No behaviour depends on an owner, and it is part of responses, which an older client must be able to read."""
    assert codec.decode_command(with_extra_field(ACQUIRE, 6, 3)) == ACQUIRE


def test_unknown_operation_is_refused_both_from_a_client_and_in_a_log_entry() -> None:
    encoded = msgspec.msgpack.encode([7, 5, 5, 7, 3, [], [9_999, "/l"]])
    for decode in (codec.decode_command, decode_without_unknown_fields):
        with pytest.raises(UnsupportedVersion, match="does not know all of the command"):
            decode(encoded)


@pytest.mark.parametrize("query", [[9_999, "/l"], [1, "/l", 100, 0, "more"]])
def test_error_for_an_unknown_query_has_the_request_number(query: list[Any]) -> None:
    """So only that request is refused."""
    with pytest.raises(UnsupportedVersion) as refused:
        codec.decode_client(msgspec.msgpack.encode([12, 77, query]))
    assert refused.value.details == {"seq": 77}


@given(records(Command), st.booleans())
def test_command_encoded_inside_its_message_has_the_same_bytes_as_one_encoded_separately(command: Command, can_wait: bool) -> None:
    encoded = msgspec.Raw(codec.encode_command(command))
    assert codec.encode(SubmitCommand(7, command, can_wait)) == codec.encode(Submit(7, encoded, can_wait))
