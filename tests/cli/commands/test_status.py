"""The output and the exit code of `coord status` for given node reports."""

import pytest

from coord_core.cli.commands.status import diagnose, document, headline
from coord_core.cli.exits import Exit
from coord_core.health.report import ClusterReport, NodeReport
from coord_core.health.verdict import judge
from tests.health.answers import FOREIGN, MIB, ON_DATABASE, node_report, unreachable_report


def shown(*nodes: NodeReport):
    """Return the verdict, the JSON and the first line."""
    report = ClusterReport(nodes)
    verdict = judge(report)
    as_json = document(report, verdict)
    return verdict, as_json, headline(as_json, verdict)


def test_a_node_of_another_cluster_is_neither_reachable_nor_leader() -> None:
    """It responds under the name and the address of a member, leads its own cluster, and may have the longer log."""
    verdict, report, _ = shown(FOREIGN, node_report("n2", role="leader"), node_report("n3"))
    assert (report["leader"], report["cluster_id"], report["quorum"], report["tolerates"]) == ("n2", "ours", True, 0)
    row = report["nodes"][0]
    assert (row["name"], row["reachable"], row["foreign"], row["role"]) == ("n1", False, True, None)
    code, wrong = diagnose(verdict)
    assert code == Exit.CONFLICT
    assert "the node at n1:7400 belongs to another cluster" in wrong


def test_status_prefers_the_cluster_with_more_members_if_one_node_of_each_responds() -> None:
    """The other cluster was formed by a single node."""
    verdict, report, first = shown(FOREIGN, node_report("n2", role="candidate", leader=""), unreachable_report("n3"))
    assert (report["leader"], report["cluster_id"], report["quorum"]) == (None, "ours", False)
    assert "programs lose what they hold when their lease ends" in first
    code, wrong = diagnose(verdict)
    assert code == Exit.UNAVAILABLE
    assert "belongs to another cluster" in wrong


def test_status_fails_if_full_disks_block_commands() -> None:
    """Both the first line and the exit code report it, for a user before an import or for a cron job."""
    verdict, report, first = shown(node_report("n1", refuses="no room on disk"), node_report("n2"), unreachable_report("n3"))
    assert report["refuses"] == "no room on disk"
    assert first == "new commands are refused: no room on disk"
    assert diagnose(verdict) == (Exit.UNAVAILABLE, first)


@pytest.mark.parametrize(
    ("third", "why"),
    [
        (unreachable_report("n3"), "n3: it does not answer at n3:7400: Connection refused"),
        (node_report("n3", disk_hangs_ms=9_000), "n3: its disk has not answered for 9 seconds"),
        (node_report("n3", disk="full", disk_free_bytes=0), "n3: its disk is full: 0.0 MiB free"),
        (node_report("n3", disk="low", disk_free_bytes=MIB), "n3: 1.0 MiB free"),
    ],
)
def test_check_option_fails_if_a_node_is_down(third: NodeReport, why: str) -> None:
    """Without --check, the exit code is 0: scripts ask whether the cluster works."""
    assert diagnose(shown(node_report("n1"), node_report("n2"), node_report("n3"))[0], check=True) == (Exit.OK, "")
    verdict = shown(node_report("n1"), node_report("n2"), third)[0]
    assert diagnose(verdict) == (Exit.OK, "")
    code, told = diagnose(verdict, check=True)
    assert code == Exit.DEGRADED
    assert why in told


def test_status_shows_that_a_cluster_runs_on_a_database() -> None:
    standby = node_report("n2", role="standby", applied_index=0, **ON_DATABASE)
    _, report, first = shown(node_report("n1", **ON_DATABASE), standby, unreachable_report("n3"))
    assert (report["quorum"], report["tolerates"], report["engine"], report["epoch"]) == (True, 1, "PostgreSQL", 7)
    assert first == "leader n1, epoch 7, on PostgreSQL; tolerates 1 more failure"
    assert report["nodes"][1]["applied_index"] == 9, "the standby has the whole log"


def test_json_status_includes_warnings_and_notices() -> None:
    _, report, _ = shown(node_report("n1"), node_report("n2"), unreachable_report("n3"))
    assert [(each["level"], each["kind"], each["node"]) for each in report["findings"]] == [
        ("warning", "node_down", "n3"),
        ("notice", "no_spare_node", None),
    ]
