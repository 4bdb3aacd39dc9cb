"""Authorization of requests: every protocol record needs a role, and every path in it is checked."""

from collections.abc import Iterator
from typing import Any, get_args

import msgspec
import pytest
from msgspec import inspect

from coord_core.access import FULL_RIGHTS, Rights, Role
from coord_core.access.rights import paths_of, refusal, role_for, without_secrets
from coord_core.protocol import pending
from coord_core.protocol.administration import Administration
from coord_core.protocol.base import Owner
from coord_core.protocol.bus import Station, station_of
from coord_core.protocol.groups import GroupMember, GroupState
from coord_core.protocol.locks import LockAcquire, LockBreak
from coord_core.protocol.streams import Subscribe
from coord_core.protocol.unions import Call, Command, Operation, Query
from coord_core.protocol.values import ValueGet
from coord_core.types import AttachmentId, FencingToken, MemberId, SessionId

RECORDS = [kind for union in (Command, Operation, Query, Administration) for kind in get_args(union) if kind is not Call]

#: String fields that are not paths, or that the leader fills in (listings).
NO_PATHS = {
    "AcquireAll.id",
    "AcquireAll.key",
    "AcquireAll.route",
    "AcquireAll.turn",
    "AddAccess.hashes",
    "AddAccess.name",
    "AddAccess.namespaces",
    "AddAccess.role",
    "Attempt.instance",
    "CallNext.key",
    "DeleteCall.id",
    "DueRunList.after",
    "Expire.labels",
    "GroupCursor.name",
    "ListCursor.after",
    "LockBreak.reason",
    "LockList.kinds",
    "LockList.namespaces",
    "LockList.prefix",
    "LostRunList.after",
    "LostRunList.subject",
    "Need.kind",
    "OpenDetached.token_name",
    "OpenSession.token_name",
    "OutboxInfo.after",
    "Owner.host",
    "Owner.label",
    "Park.id",
    "Park.key",
    "ParkedList.key",
    "ParkingInfo.after",
    "PendingCall.id",
    "PendingCall.label",
    "PendingCall.route",
    "PendingCall.task_id",
    "PendingList.after",
    "PendingScan.after",
    "PieceName.id",
    "PieceName.key",
    "PutCall.projects",
    "PutCall.window",
    "Recheck.after",
    "RecordCredentials.fingerprints",
    "RecordLostWrites.cluster_id",
    "RecordLostWrites.kept",
    "RecordLostWrites.node",
    "ResendCalls.route",
    "RevokeAccess.name",
    "RevokeCalls.task_ids",
    "ScanCursor.key",
    "Sender.name",
    "Sender.stored_hash",
    "SessionList.token_name",
    "Subscribe.kind",
    "TakeCalls.route",
    "TopicClaim.group",
    "TopicCommit.group",
    "TopicConfigure.only",
    "TopicGroupDelete.group",
    "TopicList.after",
    "TopicList.namespaces",
    "TopicList.prefix",
    "TopicPublish.headers",
    "TopicRelease.group",
    "Unpark.id",
    "Unpark.key",
    "Wait.group",
    "Wait.label",
    "Wait.title",
    "Will.id",
    "Will.subject",
    "WorkFinish.error",
    "WorkFinish.message",
    "WorkSubmit.name",
    "Message.headers",
}


def filled(kind: type) -> Iterator[tuple[Any, set[str]]]:
    """Yield records of this type whose string fields contain their own names, with the set of these names.

    One for each type of a field.
    """
    fields = inspect.type_info(kind).fields  # type: ignore[attr-defined]
    choices = [list(_sample_field_values(f"{kind.__name__}.{field.name}", field.type)) for field in fields]
    for number in range(max(map(len, choices), default=1)):
        chosen = [each[min(number, len(each) - 1)] for each in choices]
        yield kind(*(value for value, _ in chosen)), set().union(*(texts for _, texts in chosen))


def _sample_field_values(name: str, field: inspect.Type) -> Iterator[tuple[Any, set[str]]]:
    match field:
        case inspect.StrType():
            yield name, {name}
        case inspect.StructType(cls=cls):
            yield from filled(cls)
        case inspect.UnionType(types=types):
            for each in types:
                if not isinstance(each, inspect.NoneType):
                    yield from _sample_field_values(name, each)
        case inspect.TupleType(item_types=types):
            items = [next(_sample_field_values(name, each)) for each in types]
            yield tuple(value for value, _ in items), set().union(*(texts for _, texts in items))
        case inspect.VarTupleType(item_type=item):
            value, texts = next(_sample_field_values(name, item))
            yield (value,), texts
        case inspect.BytesType():
            yield b"", set()
        case _:
            yield 1, set()


@pytest.mark.parametrize("kind", RECORDS, ids=lambda kind: kind.__name__)
def test_every_request_type_requires_a_role_and_declares_all_its_paths(kind: type) -> None:
    """Otherwise a new operation would be open to everybody, or a new field would escape the namespace check."""
    for record, texts in filled(kind):
        assert role_for(record) in Role
        assert set(paths_of(record)) == texts - NO_PATHS


def test_request_is_authorized_by_role_and_path() -> None:
    acquire = LockAcquire("/shop/a", 0, Owner("h", 1))
    broken = LockBreak("/shop/a", FencingToken(1), "hangs", Owner("h", 1))
    worker = Rights("worker", Role.USE, ("/shop", "/mail"))
    assert refusal(worker, acquire) is None
    assert refusal(FULL_RIGHTS, broken) is None
    for request, why in (
        (msgspec.structs.replace(acquire, path="/bank/a"), "LockAcquire needs the role use for '/bank/a'"),
        (broken, "LockBreak needs the role operate for '/shop/a'"),
        (
            ValueGet("/.coord/v"),
            "ValueGet needs the role admin for all namespaces, because '/.coord/v' belongs to the cluster",
        ),
    ):
        refused = refusal(worker, request)
        assert refused is not None
        assert refused.message == f"the token 'worker' has the role use for /shop, /mail, but {why}.  Nothing was applied"


def test_client_may_subscribe_to_calls_of_a_group_at_its_namespace_root() -> None:
    worker = Rights("worker", Role.USE, ("/shop",))
    assert refusal(worker, Subscribe("work", "/shop@7")) is None
    assert refusal(worker, Subscribe("work", "/shopping@7")) is not None
    assert refusal(worker, Subscribe("value", "/shop@7")) is not None


def requests_about_calls(path):
    """Return the requests of the namespace /shop in which one path is this one."""
    call = pending.PendingCall("id", "task", "route", b"message")
    calls = [msgspec.structs.replace(call, **{field: path}) for field in ("lock", "marker", "lot")]
    puts = [(path, "/shop/outbox", call), ("/shop/key", path, call), *(("/shop/key", "/shop/outbox", each) for each in calls)]
    name = pending.CallName(path, 1)
    return [
        *(pending.PutCall(key, outbox, each, ("app",)) for key, outbox, each in puts),
        *(pending.KeepDuplicate(key, 1, outbox, each) for key, outbox, each in puts),
        pending.DeleteCall(path, "id"),
        pending.RevokeCalls(path, ("task",)),
        pending.TakeCalls(path, "route"),
        pending.ResendCalls(path, "route", 1),
        pending.SettleCalls(path),
        pending.SettleCalls("/shop/outbox", returned=(name,)),
        pending.SettleCalls("/shop/outbox", done=(name,)),
        pending.PendingInfo(path),
        pending.PendingList(path),
        pending.PendingScan(path),
        pending.OutboxInfo(path),
        Subscribe(pending.OUTBOX, path),
    ]


@pytest.mark.parametrize("path", ["/", "/bank/", "/bank/key", "/shopping/", "/sho"])
def test_pending_calls_of_another_namespace_cannot_be_listed_or_changed(path):
    worker = Rights("worker", Role.OPERATE, ("/shop",))
    assert [request for request in requests_about_calls(path) if refusal(worker, request) is None] == []
    assert [request for request in requests_about_calls("/shop/") if refusal(worker, request) is not None] == []


def test_read_role_cannot_access_the_secrets_of_a_message_bus() -> None:
    """The registry of a bus is a group, and its members' metadata is enough to send messages."""
    reader = Rights("reader", Role.READ)
    assert refusal(reader, ValueGet("/v")) is None
    assert refusal(reader, Subscribe("value", "/v")) is None
    assert refusal(reader, Subscribe("group", "/bus")) is not None
    assert refusal(reader, Subscribe("work", "/bus@7")) is not None


def test_bus_secrets_are_removed_from_responses_for_the_read_role() -> None:
    station = Station("h:1", b"s" * 32, b"", ("greet",))
    members = tuple(
        GroupMember(MemberId(number), SessionId(1), AttachmentId(1), Owner("h", 1), metadata, 0)
        for number, metadata in enumerate((msgspec.msgpack.encode(station), b"queue=mail"))
    )
    state = GroupState(members)
    assert without_secrets(Rights("w", Role.USE), state) is state
    shown = without_secrets(Rights("r", Role.READ), state)
    assert isinstance(shown, GroupState)
    bus, other = shown.members
    assert station_of(bus.metadata) == msgspec.structs.replace(station, secret=b"")
    assert other == members[1]
