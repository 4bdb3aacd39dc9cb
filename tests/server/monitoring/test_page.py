"""The names on a node's web page: what people look for comes first, and links lead to all the rest."""

import re
from html import unescape
from typing import Any

import pytest

from coord_core.machine import VERSION_MAX
from coord_core.protocol.messages import NodeStatus
from coord_core.protocol.topics import Retention, TopicCreate
from coord_core.server.loop_stats import LoopStats
from coord_core.server.monitoring.page import page
from coord_core.server.monitoring.report import Activity, collect
from coord_core.server.monitoring.view import ROWS_OF_ALL, ROWS_OF_ONE, PageView, parse_view
from tests.machine.driver import Log

HELD = ROWS_OF_ONE + 200


@pytest.fixture(scope="module")
def log() -> Log:
    """Many locks; three requests wait for two of them."""
    log = Log(check_every=1_000)
    for number in range(HELD):
        if number % 500 == 0:
            holder = log.open()
        holder.hold(f"/jobs/{number:03}")
    for path in ("/jobs/640", "/jobs/630", "/jobs/630"):
        log.open().acquire(path)
    holder.call(TopicCreate("/orders", Retention()))
    return log


async def shown(log: Log, query: str) -> str:
    view = parse_view(query)
    known: dict[str, Any] = {"cluster_id": "c", "node": "n1", "role": "leader", "term": 1, "leader": "n1:7400", "commit_index": 9}
    status = NodeStatus(1, **known, applied_index=9, last_index=9, sessions=2, version="1", members=(), known_version=VERSION_MAX)
    activity = Activity(status, log.machine.names_by_kind(), log.machine.waiters_by_kind(), log.machine.capacities(), LoopStats())
    return page(await collect(log.machine.query, activity, view))


def names(html: str) -> list[str]:
    return re.findall("<td>/jobs/([0-9]+)</td>", html)


async def test_contended_locks_come_first_and_links_lead_to_the_rest(log: Log) -> None:
    """An operator would not find the problem among thousands of locks if the page showed a random part of them."""
    html = await shown(log, "")
    assert names(html) == ["630", "640", *(f"{number:03}" for number in range(ROWS_OF_ALL))]
    assert f"of {HELD}, sorted by name" in html
    assert "/orders" in html
    found = names(html)[2:]
    while links := re.findall('href="/([^"]+)">next page', html):
        html = await shown(log, unescape(links[0]).lstrip("?"))
        found += names(html)
        assert "/orders" not in html
    assert found == [f"{number:03}" for number in range(HELD)]


async def test_page_shows_only_names_with_the_prefix(log: Log) -> None:
    """The page also has the input field for the prefix, which an automatic reload would erase."""
    html = await shown(log, "still&prefix=/jobs/64")
    assert names(html) == [str(number) for number in range(640, 650)]
    assert 'name=prefix value="/jobs/64"' in html
    assert "/orders" not in html
    html = await shown(log, "prefix=%22%3E%3Cscript%3E")
    assert "<script>" not in html
    assert "<form>" not in html


@pytest.mark.parametrize("query", ["section=nothing&after=/x", "=&&%", "prefix", "&".join("abcdefghijklmnopqrstuvwxyz")])
def test_invalid_query_string_gives_the_default_page_view(query: str) -> None:
    assert parse_view(query) == PageView()


def test_page_view_round_trips_through_its_link() -> None:
    view = PageView("/jobs/ä&b=", "locks", "/jobs/ü?", refreshes=False)
    assert parse_view(view.link().removeprefix("/?")) == view
