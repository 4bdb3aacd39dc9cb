"""The curves, from samples that the nodes keep."""

from collections import Counter

from msgspec.structs import replace

import coord_core
from coord_core.access import FULL_RIGHTS, Rights, Role
from coord_core.console.curves import curve_of, curves, merge_samples
from coord_core.console.history import changes, expired_sessions, without_listed_expiries
from coord_core.console.rendering import _environment
from coord_core.health.report import ClusterReport
from coord_core.machine.base.bounds import HOST_BYTES_MAX
from coord_core.protocol.base import LABEL_BYTES_MAX, PATH_BYTES_MAX, Owner
from coord_core.protocol.locks import HELD_NAMED_MAX, ExpiredSession
from coord_core.protocol.messages import CLIENT_FRAME_BYTES_MAX, Sample
from coord_core.server import samples as module
from coord_core.server.expired_sessions import ExpiredSessions
from coord_core.server.loop_stats import LoopStats
from coord_core.server.samples import Samples
from coord_core.wire.codec import encode_messages
from tests.console.browser import Response
from tests.health.answers import node_report
from tests.support.servers import Nodes
from tests.support.waiting import until_async


def sample(number: int, leader: str = "n1", **fields: int) -> Sample:
    values = {"commits": 10 * number, "commit_us": 1500, "sessions": 3, "held": 2, "waiting": number} | fields
    return Sample(time_ms=1_800_000_000_000 + 15_000 * number, leader=leader, **values)


def report(**samples: list[Sample]) -> ClusterReport:
    return ClusterReport(tuple(node_report(name, samples=tuple(found)) for name, found in samples.items()))


def test_metric_sample_of_the_leader_is_preferred_to_those_of_followers():
    """Only a leader measures how long commits take."""
    followed = [sample(number, commit_us=-1) for number in range(3)]
    found = merge_samples(report(n2=followed, n1=[sample(1)]))
    assert [each.commit_us for each in found] == [-1, 1500, -1]


def test_curves_have_a_gap_where_no_node_ran():
    found = curves([sample(0), sample(1), sample(20), sample(21)])
    assert [each.title for each in found] == ["Writes", "Time to commit", "Sessions", "Waiting clients"]
    assert found[2].line.count("M") == 2
    assert (found[3].now, found[3].highest) == ("21", "21")
    assert curves([sample(0)]) == ()


def test_event_list_reports_new_leaders_and_expired_sessions():
    leaders = ((1, ""), (2, "n1"), (3, "n2"), (4, ""), (5, "n2"))
    found = changes(ClusterReport((node_report("n2", leaders=leaders, samples=(sample(2, expired=2),), clock_ms=0),)))
    texts = ["n2 has started", "n1 leads", "n2 leads, after n1", "No leader", "n2 leads again"]
    assert [each.text for each in found] == [*texts, "2 sessions have expired or been ended; no details are available"]


def test_node_that_restarts_or_is_cut_off_adds_no_change_of_the_leader_and_moves_none():
    steady = node_report("n1", leaders=((1, ""), (10, "n1")))
    for leaders in (((1, ""), (11, "n1"), (20, ""), (30, "n1")), ((50, ""), (51, "n1"))):
        found = changes(ClusterReport((steady, node_report("n2", leaders=leaders))))
        assert [(each.time_ms, each.text) for each in found if "started" not in each.text] == [(10, "n1 leads")]


def test_node_keeps_a_limited_number_of_metric_samples(monkeypatch):
    monkeypatch.setattr(module, "SAMPLE_S", 0.0)
    found, node = Samples(LoopStats()), node_report("n1").status
    for _ in range(module.KEPT_MAX + 10):
        found.add_if_due(node, lambda: (Counter(lock=3, value=9), Counter(lock=1)))
    assert len(found.latest(3_600_000)) == module.KEPT_MAX
    assert found.latest(0) == ()
    assert (found.latest(1000)[-1].held, found.latest(1000)[-1].waiting) == (3, 1)


async def test_client_gets_samples_only_on_request(nodes: Nodes, monkeypatch):
    monkeypatch.setattr(module, "SAMPLE_S", 0.0)
    await nodes.cluster("n1")
    samples = nodes.running["n1"]._member_node._samples
    await until_async(lambda: samples.latest(60_000), "a sample")
    async with coord_core.connect_async(nodes.url()) as client:
        assert (await client.status(samples=60)).answered[0].samples
        assert not (await client.status()).answered[0].samples


def test_curve_shows_its_start_time_and_peak():
    samples = [sample(0, sessions=70), sample(1, sessions=35)]
    html = _environment.get_template("parts.html").module.curves(curves(samples))
    text = Response(200, {}, html).text
    assert "Sessions 35 since 2027-01-15 08:00:00 UTC peak 70" in text


def test_expired_session_is_not_both_listed_and_counted():
    samples = (sample(0), sample(1, expired=3), sample(2, expired=1))
    first, second = (ExpiredSession(number, None, "", "", (), samples[number].time_ms - 9) for number in (1, 2))
    late = replace(first, time_ms=first.time_ms + 5)
    both = ClusterReport(
        (node_report("n1", samples=samples, expired_sessions=(late,)), node_report("n2", expired_sessions=(first, second)))
    )
    assert expired_sessions(both) == [first, second]
    assert [each.expired for each in merge_samples(without_listed_expiries(both))] == [0, 2, 0]


def test_largest_possible_node_status_fits_into_one_frame():
    kept = ExpiredSessions()
    kept.is_current = True
    owner, path = Owner("h" * HOST_BYTES_MAX, 2**60, "l" * LABEL_BYTES_MAX), "/" * PATH_BYTES_MAX
    for number in range(1_000):
        kept.add(ExpiredSession(2**60 + number, owner, "t" * 200, path, (path,) * HELD_NAMED_MAX))
    samples = (sample(10**6),) * module.KEPT_MAX
    status = node_report("n1", samples=samples, expired_sessions=kept.latest(60_000, FULL_RIGHTS)).status
    assert status.expired_sessions[-1].session == 2**60 + 999
    assert len(encode_messages([status])) < 0.75 * CLIENT_FRAME_BYTES_MAX
    assert kept.latest(60_000, Rights("prometheus", Role.MONITOR)) == ()


def test_missing_values_are_gaps_and_single_points_are_visible():
    line = curve_of("Duration", "", [(0, 1), (1, 2), (2, None), (3, 2), (4, None), (5, 1), (6, 1)]).line
    assert line == "M0.0,50.0L100.0,0.0M300.0,0.0h6M500.0,50.0L600.0,50.0"
