"""Compatibility of snapshot rows: while the machine has an old version, an older node may read a newer leader's snapshot.

The older node drops the fields that it does not know.  So such a field must have its default until the machine has a version that
the older node does not support either.  Otherwise the two states would diverge.
"""

import importlib

import msgspec
import pytest

from coord_core.machine import Machine
from coord_core.machine.base.snapshot_format import ChunkWriter
from coord_core.types import LogIndex
from tests.machine.snapshotting import written
from tests.machine.traffic import GatheringTraffic, ParkingTraffic, StreamTraffic, TopicTraffic

#: The rows that the first release writes and reads: module, record, fields.
FIRST = """
locks.barriers.BarrierRow path parties waiters
parking.key_queues.LotRow path number end segments groups
parking.key_queues.PieceRow id position since_ms grace_ms segment offset size timer delivery expired committed granted
parking.key_queues.KeyQueueRow path key lock_path permits pieces positions
locks.claims.ClaimRow attachment request owner since_ms token timer terms
values.counters.CounterRow path value
topics.consumer_groups.ConsumerClaimRow attachment request owner token since_ms
topics.consumer_groups.ConsumerGroupRow name committed claim
base.detached_state.FormerProcess number index ttl_ms until_ms
base.detached_state.DetachedRow number ttl_ms name attempt actors superseded former held_until_ms inherited replaced
groups.elections.CandidacyRow id attachment request owner since_ms epoch
groups.elections.ElectionRow path leader waiting
groups.groups.MemberRow id attachment request owner metadata since_ms callable
groups.groups.GroupRow path members calls
locks.limiters.LimiterRow path permits per_ms burst level as_of_ms timer waiters
locks.locks.ClosureRow reason token owner timer
locks.locks.LockRow path holder waiters closed broken
locks.semaphores.SemaphoreRow path limit is_set holders waiters
base.sessions.SessionRow id generation ttl_ms
base.sessions.AttachmentRow id session owner window detached
base.snapshot_format.Header version index time_ms next_timer rolling_hash
base.snapshot_format.Rows kind rows
base.snapshot_format.End counts
base.streams.SubscriptionRow id attachment request
base.streams.StreamRow kind path last floor subscriptions
base.streams.StreamRecordRow kind path revision previous changes
topics.topics.TopicRow path number retention end segments groups timer
values.values.ValueRow path version content timer
base.request_window.WindowRow low_water ranges answers
groups.remote_calls.RemoteCallRow id member name arguments is_call retry submitter request timer begun done
"""
FIELDS = {name: fields for name, *fields in map(str.split, FIRST.strip().splitlines())}


def kind_of(name):
    module, _, record = name.rpartition(".")
    return getattr(importlib.import_module(f"coord_core.machine.{module}"), record)


def later_fields(kind):
    """Return the fields that the first release does not know; none for a row type that it does not know at all."""
    name = f"{kind.__module__.rpartition('.')[2]}.{kind.__name__}"
    return msgspec.structs.fields(kind)[len(FIELDS[name]) :] if name in FIELDS else ()


@pytest.mark.parametrize("name", FIELDS)
def test_snapshot_row_starts_with_the_fields_of_the_first_release(name):
    """Fields that were added later come after them, and have a default."""
    kind = kind_of(name)
    assert list(kind.__struct_fields__[: len(FIELDS[name])]) == FIELDS[name]
    assert not [field.name for field in later_fields(kind) if field.required]


def non_default_later_fields(value):
    """Yield the fields in a row, and in the records within it, that the first release would lose."""
    if isinstance(value, tuple | list):
        for each in value:
            yield from non_default_later_fields(each)
    elif isinstance(value, msgspec.Struct):
        for field in later_fields(type(value)):
            default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
            if getattr(value, field.name) != default:
                yield f"{type(value).__name__}.{field.name}"
        for name in value.__struct_fields__:
            yield from non_default_later_fields(getattr(value, name))


@pytest.mark.quick(4)
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("kind", [StreamTraffic, GatheringTraffic, TopicTraffic, ParkingTraffic])
def test_snapshot_of_version_1_leaves_fields_of_later_versions_at_their_defaults(kind, seed, monkeypatch):
    rows = []
    monkeypatch.setattr(ChunkWriter, "add", lambda self, kind, row, size: rows.append((kind, row)))
    traffic, machine = kind(seed), Machine()
    for index in range(1, 400):
        time_ms, command = traffic.next()
        traffic.deliver_responses(command, machine.apply(LogIndex(index), time_ms, command))
    written(machine)
    assert machine.version == 1
    assert len({name for name, _ in rows}) > 3, "the traffic leaves something behind"
    assert set(non_default_later_fields([row for _, row in rows])) == set()
