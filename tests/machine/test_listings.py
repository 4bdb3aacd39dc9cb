"""Listings of locks and sessions come in small, fast pages."""

from typing import Any

import pytest

from coord_core.machine import listings
from coord_core.machine.base import names as names_module
from coord_core.protocol.base import VALUE_BYTES_MAX, Owner
from coord_core.protocol.locks import (
    BY_NAME,
    CONTENDED,
    ListCursor,
    ListedLock,
    LockList,
    LockParty,
    LockRelease,
    LockRows,
    SessionList,
    SessionRows,
)
from coord_core.protocol.messages import CLIENT_FRAME_BYTES_MAX, Told
from coord_core.types import SessionId
from coord_core.wire.codec import encode_messages
from tests.machine.driver import OWNER, Log


def parts(log: Log, prefix: str = "", rows_max: int = 500) -> list[LockRows]:
    """Return all pages of a listing."""
    found, cursor = [], ListCursor()
    while True:
        answer = log.machine.query(LockList(prefix, rows_max, cursor))
        assert isinstance(answer, LockRows)
        found.append(answer)
        if answer.next is None:
            return found
        cursor = answer.next


@pytest.mark.quick(1)
@pytest.mark.parametrize("rows_max", [-5, 1, 7, 500])
def test_every_lock_and_semaphore_is_listed_once_with_any_page_size(rows_max: int) -> None:
    """Values and rate limiters are not listed: they have no holders."""
    log = Log()
    process = log.open()
    for number in range(60):
        process.hold(f"/locks/{number}")
        process.taken(path=f"/semaphores/{number}")
        process.set(f"/values/{number}", b"")
    process.spend()
    found = parts(log, rows_max=rows_max)
    assert all(len(part.rows) <= max(1, rows_max) for part in found)
    paths = [row.path for part in found for row in part.rows]
    assert sorted(paths) == sorted(f"/{kind}/{number}" for kind in ("locks", "semaphores") for number in range(60))
    assert sorted(row.path for part in parts(log, "/locks/1") for row in part.rows) == sorted(
        f"/locks/{number}" for number in (1, *range(10, 20))
    )


def test_row_shows_the_holder_its_duration_and_the_number_of_waiters() -> None:
    """For locks and for semaphores.  A closed lock shows when it opens."""
    log = Log()
    holder, waiter = log.open(), log.open()
    token = holder.hold("/l")
    waiter.acquire("/l")
    permits = holder.taken(2, 3)
    log.wait(20)
    rows = {row.path: row for part in parts(log) for row in part.rows}
    party = LockParty(holder.session, holder.attachment, OWNER, 20, token)
    assert rows["/l"] == ListedLock("/l", "lock", 1, 1, party, 1)
    assert rows["/s"] == ListedLock("/s", "semaphore", 3, 2, LockParty(holder.session, holder.attachment, OWNER, 20, permits), 0)
    holder.call(LockRelease("/l", token, 50))
    (row,) = parts(log, "/l")[0].rows or parts(log, "/l")[-1].rows
    assert (row.holder, row.taken) == (None, 0)
    assert row.closed is not None
    assert row.closed.left_ms == 50


def test_values_are_listed_only_on_request() -> None:
    log = Log()
    process = log.open()
    process.set("/v", b"12345")
    assert not any(part.rows for part in parts(log))
    answer = log.machine.query(LockList("/v", kinds=("value",)))
    assert answer == LockRows((ListedLock("/v", "value", VALUE_BYTES_MAX, 5, None, 0),), None)


def test_largest_page_fits_into_a_frame() -> None:
    """500 locks with the longest names and owners."""
    log = Log(check_every=100)
    process = log.open(owner=Owner("h" * 255, 2**53 - 1, "l" * 512))
    owner = Owner("h" * 255, 2**53 - 1, "l" * 512)
    for number in range(501):
        process.acquire(f"/{number:0511}", owner=owner)
    for _ in range(501):
        log.open(owner=owner)
    rows = parts(log)[0]
    assert len(rows.rows) == 500
    assert len(encode_messages([Told(1, rows)])) < CLIENT_FRAME_BYTES_MAX
    sessions = log.machine.query(SessionList())
    assert isinstance(sessions, SessionRows)
    assert (len(sessions.rows), sessions.more) == (500, True)
    assert len(encode_messages([Told(1, sessions)])) < CLIENT_FRAME_BYTES_MAX


def test_sessions_are_listed_in_order_with_their_holdings() -> None:
    """A session's owner is that of its first process."""
    log = Log()
    first, second = log.open(owner=Owner("host-7", 1, "web")), log.open()
    first.attach().hold("/l")
    second.taken(path="/s")
    second.hold("/m")
    one = log.machine.query(SessionList(rows_max=1))
    assert isinstance(one, SessionRows)
    (row,) = one.rows
    assert (row.session, row.owner, row.attachments, row.holdings, one.more) == (
        first.session,
        Owner("host-7", 1, "web"),
        2,
        1,
        True,
    )
    two = log.machine.query(SessionList(row.session))
    assert isinstance(two, SessionRows)
    assert [(row.session, row.holdings) for row in two.rows] == [(second.session, 2)]
    assert (two.more, log.machine.query(SessionList(SessionId(second.session)))) == (False, SessionRows((), False))


def test_listing_with_an_invalid_cursor_is_answered() -> None:
    """Whatever a client sends is answered."""
    log = Log()
    log.open().hold("/l")
    assert isinstance(log.machine.query(LockList("", 10, ListCursor(BY_NAME, "\ud800"))), LockRows)
    for cursor in (ListCursor(10**9), ListCursor(-3), ListCursor(0, "/l")):
        assert log.machine.query(LockList("", 10, cursor)).code == "InvalidRequest"


def in_order(log: Log, prefix: str = "", rows_max: int = 500, order: int = BY_NAME, **more: Any) -> list[ListedLock]:
    """Return the rows of all pages, in the order in which they are listed."""
    rows, cursor = list[ListedLock](), ListCursor(order)
    while cursor is not None:
        answer = log.machine.query(LockList(prefix, rows_max, cursor, **more))
        assert isinstance(answer, LockRows)
        rows += answer.rows
        cursor = answer.next  # type: ignore[assignment]
    return rows


@pytest.mark.quick(1)
@pytest.mark.parametrize("rows_max", [1, 7, 500])
def test_names_of_all_kinds_are_listed_in_order(rows_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also for a subset of the names.  Names that are created or removed between two pages cause no problem."""
    monkeypatch.setattr(names_module, "NEW_MAX", 5)
    log = Log()
    process = log.open()
    for number in (number * 37 % 100 for number in range(100)):
        process.hold(f"/l/{number}") if number % 2 else process.taken(path=f"/l/{number}")
        process.set(f"/v/{number}", b"")
    names = sorted(f"/l/{number}" for number in range(100))
    assert [row.path for row in in_order(log, rows_max=rows_max)] == names
    assert [row.path for row in in_order(log, "/l/3", rows_max)] == [name for name in names if name.startswith("/l/3")]
    assert [row.path for row in in_order(log, rows_max=rows_max, kinds=("lock",))] == [n for n in names if int(n[3:]) % 2]
    assert [row.path for row in in_order(log, rows_max=rows_max, namespaces=("/v",), kinds=("value", "lock"))] == sorted(
        f"/v/{number}" for number in range(100)
    )
    first = log.machine.query(LockList("", 5, ListCursor(BY_NAME)))
    assert isinstance(first, LockRows)
    assert first.next == ListCursor(BY_NAME, names[4])


def test_contended_listing_has_only_names_with_waiters() -> None:
    """An operator can find the ten locks with waiters among a million."""
    log = Log()
    holder, waiter = log.open(), log.open()
    tokens = {number: holder.hold(f"/l/{number}") for number in range(50)}
    for number in (30, 7, 41):
        waiter.acquire(f"/l/{number}")
    assert [row.path for row in in_order(log, order=CONTENDED, rows_max=2)] == ["/l/30", "/l/41", "/l/7"]
    assert [row.path for row in in_order(log, "/l/4", order=CONTENDED)] == ["/l/41"]
    assert in_order(log, order=CONTENDED, kinds=("semaphore",)) == []
    holder.call(LockRelease("/l/7", tokens[7]))
    assert [row.path for row in in_order(log, order=CONTENDED)] == ["/l/30", "/l/41"]


def test_one_sorted_page_scans_a_bounded_number_of_names(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client may be allowed to see none of two million names."""
    monkeypatch.setattr(listings, "IN_ORDER_MAX", 10)
    log = Log()
    process = log.open()
    for number in range(100):
        process.hold(f"/l/{number:02}")
    answer = log.machine.query(LockList("", 500, ListCursor(BY_NAME), namespaces=("/other",)))
    assert answer == LockRows((), ListCursor(BY_NAME, "/l/10"))
    assert in_order(log, namespaces=("/other",)) == []
    assert len(in_order(log, namespaces=("/l",))) == 100
