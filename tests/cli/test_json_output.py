"""The output of `coord -o json`, for records in which all optional fields are filled."""

import json
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from coord_core import AsyncClient
from coord_core.cli.commands import access, backup, bus, elect, elections, group, locks, members, parking, topic
from coord_core.cli.main import run
from coord_core.cli.output import write_json
from coord_core.client.bus.bus import BusInstance
from coord_core.client.operators.access import KnownName
from coord_core.client.operators.airflow_claims import Claim, ClaimsStart
from coord_core.client.operators.listing import SessionListing
from coord_core.client.resources.listed import ResultList
from coord_core.client.resources.parking import ParkingStatus
from coord_core.client.resources.topic_data import TopicListed, TopicMessage, TopicStatus
from coord_core.health.document import document
from coord_core.health.report import ClusterReport
from coord_core.health.verdict import judge
from coord_core.protocol.barriers import BarrierState
from coord_core.protocol.elections import Candidate
from coord_core.protocol.groups import GroupMember
from coord_core.protocol.locks import ListedLock, LockState
from coord_core.protocol.read_write import ReadWriteState
from coord_core.protocol.semaphores import SemaphoreState
from coord_core.storage.sqlite.backup import Backup
from tests.support.filled import filled

#: For each command: the record that it prints, and the function that converts it.
ROWS = {
    "access ls, tokens ls": (KnownName, access._row_with_use),
    "airflow-claims ls": (Claim, asdict),
    "airflow-claims first": (ClaimsStart, asdict),
    "backup": (Backup, partial(backup._backup_row, Path(__file__))),
    "bus ls": (BusInstance, bus._instance_row),
    "elect": (Candidate, elect.leader_document),
    "elections ls": (ListedLock, partial(elections._election_row, name="/a")),
    "elections show": (Candidate, lambda each: elections._candidate_rows(each, [each])),
    "group": (GroupMember, group._member_row),
    "locks ls": (ListedLock, partial(locks._lock_row, namespace="")),
    **{
        f"locks show {state.__name__}": (state, partial(locks._lock_as_json, "/a"))
        for state in (LockState, SemaphoreState, ReadWriteState, BarrierState)
    },
    "members ls": (ClusterReport, members._member_rows),
    "parking ls": (ListedLock, partial(parking._parked_queue_row, name="/a")),
    "status": (ClusterReport, lambda report: document(report, judge(report))),
    "topic read": (TopicMessage, topic._message_as_json),
}


@pytest.mark.parametrize(("record", "convert"), ROWS.values(), ids=ROWS)
def test_filled_record_is_written_as_json(record, convert, capsys):
    write_json({"row": convert(filled(record))})
    assert json.loads(capsys.readouterr().out)["row"]


@pytest.mark.parametrize("command", ["sessions ls", "topic ls", "topic describe /a", "topic lag /a", "parking show /a --limit 1"])
def test_command_prints_a_filled_response_as_json(command, machine, monkeypatch, capsys, shared_cluster):
    monkeypatch.setattr(AsyncClient, "list_sessions", AsyncMock(return_value=replace(filled(SessionListing), next=None)))
    monkeypatch.setattr(AsyncClient, "topics", AsyncMock(return_value=ResultList([filled(TopicListed)])))
    monkeypatch.setattr("coord_core.AsyncDistributedTopic.info", AsyncMock(return_value=filled(TopicStatus)))
    monkeypatch.setattr("coord_core.AsyncParkingLot.info", AsyncMock(return_value=filled(ParkingStatus)))
    assert run(["--url", shared_cluster.url, "-o", "json", *command.split()]) == 0
    assert "text" in str(json.loads(capsys.readouterr().out))
