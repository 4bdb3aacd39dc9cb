"""Runs every example of the guide against a cluster, and compares what it prints with what the page says."""

import re
import signal
from pathlib import Path

import pytest

from coord_core.cli.exits import Exit
from coord_core.client.session import window_quota
from coord_core.client.session.settings import QUEUED_REQUESTS_MAX
from coord_core.machine.base import bounds
from coord_core.protocol import barriers, base, commands, groups, parking, semaphores, streams, topics
from tests.docs.pages import blocks_of, reader
from tests.support.dev_cluster import Dev

GUIDE = Path(__file__).resolve().parents[2] / "docs" / "guide"
PAGES = sorted(page for page in GUIDE.glob("*.md") if blocks_of(page.read_text()))


@pytest.mark.quick(2)
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_examples_of_a_page_run(page: Path, cluster: Dev, tmp_path: Path):
    """They run in order and share one Python namespace.  One of them sets a signal handler."""
    before = signal.getsignal(signal.SIGTERM)
    try:
        with reader(page, cluster.url, tmp_path) as reading:
            reading.read()
    finally:
        signal.signal(signal.SIGTERM, before)


def test_tests_cited_for_the_guarantees_exist():
    named = re.findall(r"`(tests/[\w/.]+)`", (GUIDE.parents[1] / "tests" / "README.md").read_text())
    assert named
    assert [name for name in named if not (GUIDE.parents[1] / name).exists()] == []


@pytest.mark.parametrize("code", Exit, ids=lambda code: code.name)
def test_documented_exit_codes_match_the_code(code: Exit):
    cells = [line.split("|")[1] for line in (GUIDE / "command-line.md").read_text().splitlines() if line.startswith("| ")]
    assert str(int(code)) in ", ".join(cells).replace(" ", "").split(",")


@pytest.mark.parametrize(
    "bound",
    [
        commands.WINDOW_REQUESTS_MAX,
        QUEUED_REQUESTS_MAX,
        window_quota.BEHIND_MAX,
        window_quota.WAITING_MAX,
        base.PATH_BYTES_MAX,
        bounds.WAITERS_PER_LOCK_MAX,
        semaphores.PERMITS_MAX,
        barriers.PARTIES_MAX,
        bounds.CANDIDATES_PER_ELECTION_MAX,
        bounds.MEMBERS_PER_GROUP_MAX,
        groups.MEMBER_METADATA_BYTES_MAX,
        bounds.SUBSCRIBERS_PER_STREAM_MAX,
        streams.ANNOUNCE_WAIT_MS_MAX // 1000,
        base.VALUE_BYTES_MAX,
        topics.PAYLOAD_BYTES_MAX,
        topics.KEY_BYTES_MAX,
        topics.HEADERS_MAX,
        topics.HEADERS_BYTES_MAX,
        bounds.TOPICS_MAX,
        bounds.TOPIC_GROUPS_MAX,
        parking.WAITING_MAX,
        bounds.PIECES_PER_LOT_MAX,
        bounds.PIECES_MAX,
        parking.PIECE_KEY_BYTES_MAX,
        parking.PIECE_ID_BYTES_MAX,
        bounds.PARKED_BYTES_PER_LOT_MAX // 1024**3,
        bounds.PARKED_BYTES_MAX // 1024**3,
        bounds.PARKING_LOTS_MAX,
        bounds.POSITIONS_MAX,
        bounds.VALUES_MAX,
        commands.SESSIONS_MAX,
        bounds.ATTACHMENTS_PER_SESSION_MAX,
        bounds.ATTACHMENTS_MAX,
        bounds.WAITERS_MAX,
        bounds.SUBSCRIPTIONS_MAX,
        bounds.NAMES_MAX,
        bounds.RING_RECORDS_MAX,
    ],
)
def test_documented_limits_match_the_code(bound: int):
    assert f"{bound:,}" in (GUIDE / "bounds.md").read_text()
