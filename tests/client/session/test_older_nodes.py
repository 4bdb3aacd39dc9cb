"""A client of a newer release than the node: it sends nothing that the node would misread."""

from functools import partial

import msgspec
import pytest

from coord_core.client.session import leader_link
from coord_core.machine import VERSION_MAX
from coord_core.protocol.counters import CounterSet
from coord_core.protocol.unions import Call
from coord_core.protocol.upgrades.introduced import INTRODUCED
from coord_core.protocol.upgrades.versions import Table
from coord_core.types import AttachmentId, RequestNumber, SessionId
from tests.client.script import Script

WITHOUT_FIELD = {**INTRODUCED, 1: INTRODUCED[1].replace("CounterSet path value expected", "CounterSet path value")}
TABLES = {"next version": Table({**WITHOUT_FIELD, VERSION_MAX + 1: "CounterSet expected"}), "forgotten": Table(WITHOUT_FIELD)}


@pytest.mark.parametrize("table", TABLES.values(), ids=TABLES)
@pytest.mark.parametrize("is_own", [True, False], ids=["own call", "call for another session"])
def test_field_that_the_node_does_not_know_is_sent_only_if_it_is_used(monkeypatch, table, is_own):
    """The node refuses a request with such a field.  The console sends calls for other sessions: those of programs with HTTP."""
    monkeypatch.setattr(leader_link, "TABLE", table)
    script = Script()
    script.opened()
    call = partial(Call, SessionId(7), AttachmentId(9), RequestNumber(1), RequestNumber(0), ())
    for operation in (CounterSet("/c", 5), CounterSet("/d", 5, expected=4)):
        if is_own:
            script.session.call(operation, script.now_ms)
        else:
            script.session.command(call(operation), script.now_ms)
    assert [msgspec.msgpack.decode(each.command)[-1] for each in script.take()] == [[61, "/c", 5], [61, "/d", 5, 4]]
