"""The access tokens in the state machine."""

import pytest

from coord_core.access import Rights, Role
from coord_core.access.entries import hash_of
from coord_core.machine import VERSION_MAX, Machine, access
from coord_core.protocol.access import AddAccess, RecordCredentials, RevokeAccess, Sender
from coord_core.protocol.commands import SetMachineVersion

A, B = hash_of("a"), hash_of("b")


def apply(machine, command):
    return machine.apply(machine.index + 1, 0, command).result


@pytest.fixture
def machine():
    machine = Machine()
    apply(machine, SetMachineVersion(VERSION_MAX))
    apply(machine, AddAccess("shop", (A,), "use", ("/shop",), 1_000))
    return machine


def test_second_token_has_the_rights_of_its_name_and_outlasts_the_first(machine):
    for _ in range(2):
        entry = apply(machine, AddAccess("shop", (B,))).entry
    assert (entry.hashes, entry.expires_ms) == ((A[:6], B[:6]), 1_000)
    assert machine.access.rights_of(A) == machine.access.rights_of(B) == Rights("shop", Role.USE, ("/shop",))
    for _ in range(2):
        apply(machine, RevokeAccess("shop", keeps_newest=True))
    assert (machine.access.rights_of(A), machine.access.rights_of(B).name) == (None, "shop")


def test_new_expiry_does_not_revive_expired_tokens(machine):
    apply(machine, AddAccess("shop", (B,), expires_ms=0, sender=Sender(time_ms=1_000)))
    assert machine.access.by_name["shop"].hashes == (B,)


@pytest.mark.parametrize(
    "command",
    [
        *(AddAccess(name, (B,), "read") for name in ("", "cluster", "a b", "x" * 65, "anna\n")),
        *(AddAccess("anna", hashes, "read") for hashes in ((), ("b",), (hash_of(""),), (A,), tuple(map(hash_of, "vwxyz")))),
        *(AddAccess("anna", (B,), role) for role in (None, "", "root")),
        *(AddAccess("shop", (B,), namespaces=each) for each in (("",), ("/",), ("x",), ("/" + "x" * 600,), ("/x",) * 21)),
        *(AddAccess("shop", (B,), expires_ms=each, sender=Sender(time_ms=5)) for each in (-1, 5, 2**60)),
        AddAccess("anna", (B,), "admin", sender=Sender("shop", A)),
        RevokeAccess("shop", sender=Sender("revoked", B)),
    ],
)
def test_invalid_change_is_refused_and_changes_nothing(machine, command):
    before = machine.access.rows()
    assert apply(machine, command).code in ("InvalidRequest", "LimitExceeded", "PermissionDenied")
    assert machine.access.rows() == before


def test_full_table_takes_tokens_only_for_its_names(machine, monkeypatch):
    monkeypatch.setattr(access, "NAMES_MAX", 1)
    assert apply(machine, AddAccess("anna", (B,), "read")).code == "LimitExceeded"
    assert apply(machine, AddAccess("shop", (B,))).revision == machine.index


def test_snapshot_has_the_table_as_of_its_start(machine):
    apply(machine, RecordCredentials(("abc",), True))
    digest, snapshot, chunks = machine.digest(), machine.begin_snapshot(), []
    apply(machine, RevokeAccess("shop"))
    while not snapshot.done:
        chunks += snapshot.step(1)
    restored = Machine.restore(chunks)
    assert restored.digest() == digest
    assert restored.access.rights_of(A).name == "shop"
