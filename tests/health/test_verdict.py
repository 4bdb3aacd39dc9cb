"""Health findings, from the responses of all nodes or of a single one."""

from itertools import product

import msgspec
import pytest

from coord_core.client.operators.status import ask_cluster
from coord_core.client.session.leader_link import SILENT
from coord_core.errors import AuthenticationFailed, Unavailable
from coord_core.health.document import document
from coord_core.health.report import ClusterReport, NodeReport, entries_behind
from coord_core.health.verdict import ERROR, NO_MEMBER, NOTICE, WARNING, FindingKind, Verdict, judge, judge_own
from coord_core.protocol.messages import AWAITS_LEADER, CHECK_IT, DatabaseProblem, LostEntries, NodeStatus
from tests.health.answers import CLOCK_MS, FOREIGN, MEMBERS, MIB, ON_DATABASE, node_report, unreachable_report


def verdict(*nodes: NodeReport, now_ms: int = 0) -> Verdict:
    return judge(ClusterReport(nodes), now_ms)


def texts(found: Verdict) -> list[str]:
    """Return the texts of the findings, without the notice about the number of nodes."""
    return [finding.text for finding in found.findings if finding.kind is not FindingKind.NO_SPARE]


def own(name: str, **more: object) -> NodeStatus:
    status = node_report(name, **more).status
    assert status is not None
    return status


def test_three_healthy_nodes_have_no_findings() -> None:
    assert verdict(node_report("n1"), node_report("n2"), node_report("n3")) == Verdict((), 1)
    assert judge_own(own("n1")) == judge_own(own("n2")) == Verdict((), 1)


def test_a_node_of_another_cluster_counts_as_down() -> None:
    found = verdict(FOREIGN, node_report("n2", role="leader"), node_report("n3"))
    assert (found.works, found.tolerates) == (True, 0)
    (text,) = texts(found)
    assert text.startswith("n1: the node at n1:7400 belongs to another cluster")
    assert "--join ADDRESS --replace, without --init" in text


def test_lost_quorum_report_advises_a_restart_and_no_recovery() -> None:
    """The others may work on behind a partition.  A node's own verdict equals that of a client that has queried all nodes."""
    unreached = {name: f"{name}:7400 cannot be reached: Connection refused" for name in ("n2", "n3")}
    for found in (
        verdict(node_report("n1", role="candidate", leader=""), unreachable_report("n2"), unreachable_report("n3")),
        judge_own(own("n1", role="candidate", leader="", unreached=unreached)),
    ):
        (error,) = found.errors
        assert error.kind is FindingKind.NO_QUORUM
        assert "2 of 3 nodes are down or cut off, so nobody can get a lock here, and programs lose what they hold" in error.what
        assert "Start n2 or n3 again" in error.to_do
        assert "coord recover" not in error.text
        assert found.tolerates == 0
        assert [each.what for each in found.of_kind(FindingKind.DOWN)] == [
            "it does not answer at n2:7400: Connection refused",
            "it does not answer at n3:7400: Connection refused",
        ]


def test_leader_unreachable_only_from_the_checking_host_is_reported() -> None:
    """The other nodes still reach the leader, so they start no election."""
    (error,) = verdict(unreachable_report("n1"), node_report("n2", leader="n1:7400"), node_report("n3", leader="n1:7400")).errors
    assert error.kind is FindingKind.NO_LEADER
    assert error.what.startswith("n1 leads, and does not answer here")


@pytest.mark.parametrize("more", [{}, ON_DATABASE], ids=["disks", "database"])
@pytest.mark.parametrize("address", ["n1:7400", "tunnel:7400"])
def test_leader_that_answers_is_believed_about_nodes_that_this_machine_cannot_reach(address: str, more: dict) -> None:
    """All combinations of what the leader hears, and of what this machine sees of the others."""
    views = {
        "answers": lambda name: node_report(name, **more),
        "hangs": unreachable_report,
        "closed": lambda name: NodeReport(f"{name}:7400", None, Unavailable("refused", unconnected=True)),
    }
    for heard, seen in product([(), ("n2",), ("n2", "n3")], product(views, repeat=2)):
        leader = NodeReport(address, node_report("n1", heard=heard, **more).status, None)
        found = verdict(leader, *(views[how](name) for name, how in zip(("n2", "n3"), seen, strict=True)))
        state = dict(zip(("n2", "n3"), seen, strict=True))
        afar = [name for name in heard if state[name] == "closed"]
        down = [name for name, how in state.items() if how != "answers" and name not in afar]
        assert found.works == (bool(more) or heard != () or len(down) < 2)
        assert found.tolerates == max(0, (2 if more else 1) - len(down))
        assert [each.node for each in found.of_kind(FindingKind.DOWN)] == down
        level = NOTICE if address == "tunnel:7400" and "answers" not in seen else WARNING
        assert [(each.node, each.level) for each in found.of_kind(FindingKind.UNREACHABLE_HERE)] == [(name, level) for name in afar]


@pytest.mark.parametrize("more", [{}, ON_DATABASE], ids=["disks", "database"])
def test_node_that_reaches_its_leader_is_believed(more: dict) -> None:
    closed = [NodeReport(f"{name}:7400", None, Unavailable("refused", unconnected=True)) for name in ("n1", "n3")]
    (error,) = verdict(NodeReport("tunnel:7400", own("n2", **more), None), *closed).errors
    assert error.text.endswith("so nobody here can get a lock.  Let your tunnel or load balancer lead to n1")


@pytest.mark.parametrize("still_heard", [(), ("n2", "n3")])
async def test_leader_is_asked_again_if_members_have_failed_after_its_answer(monkeypatch, still_heard: tuple) -> None:
    answers = [node_report("n1", heard=("n2", "n3")), node_report("n1", heard=still_heard)]

    async def ask_node(address, *_):
        return answers.pop(0) if address == "n1:7400" else NodeReport(address, None, Unavailable("refused", unconnected=True))

    monkeypatch.setattr("coord_core.client.operators.status.ask_node", ask_node)
    assert judge(await ask_cluster(["n1:7400"], (), None, 1.0)).works == bool(still_heard)


def test_follower_that_has_not_noticed_the_end_of_its_leader_is_not_believed() -> None:
    closed = [NodeReport(f"{name}:7400", None, Unavailable("refused", unconnected=True)) for name in ("n1", "n3")]
    assert [each.kind for each in verdict(node_report("n2"), *closed).errors] == [FindingKind.NO_QUORUM]


def test_standby_alone_reports_no_unfinished_upgrade() -> None:
    """It does not know the cluster's machine version."""
    assert judge_own(own("n2", role="standby", known_version=7, **ON_DATABASE)).of_kind(FindingKind.OLD_RELEASE) == ()


def test_word_of_one_follower_is_not_enough() -> None:
    """Neither to call a leader alive that another cannot reach, nor to advise a removal."""
    closed = NodeReport("n1:7400", None, Unavailable("refused", unconnected=True))
    found = verdict(closed, node_report("n2"), node_report("n3", unreached={"n1": "refused"}, unreached_ms={"n1": 10**9}))
    assert [each.kind for each in found.of_kind(*FindingKind) if each.node == "n1"] == [FindingKind.DOWN]


def test_node_that_is_down_is_seen_if_all_nodes_advertise_a_load_balancer() -> None:
    members = tuple(msgspec.structs.replace(each, client_address="balancer:7400") for each in MEMBERS)
    leader = own("n1", members=members, leader="balancer:7400", heard=("n2",), unreached={"n3": "refused"})
    found = verdict(NodeReport("balancer:7400", leader, None))
    assert (found.works, found.tolerates, [each.node for each in found.of_kind(FindingKind.DOWN)]) == (True, 0, ["n3"])


def test_leader_with_a_certificate_that_is_refused_should_be_corrected_or_stopped() -> None:
    refused = NodeReport("n1:7400", None, Unavailable("certificate is not yet valid", certificate=True))
    (error,) = verdict(refused, node_report("n2"), node_report("n3")).errors
    assert error.to_do.startswith("Correct n1, as another finding says, or stop it")


@pytest.mark.parametrize(("ahead_ms", "count"), [(60_000, 0), (7_200_000, 1), (-7_200_000, 1)])
def test_clocks_that_differ_widely_are_a_warning(ahead_ms: int, count: int) -> None:
    found = verdict(node_report("n1", clock_ms=CLOCK_MS + ahead_ms), node_report("n2"), node_report("n3"))
    assert [(each.kind, "2 hours ahead" in each.what) for each in found.at_least(WARNING)] == [(FindingKind.CLOCKS, True)] * count


@pytest.mark.parametrize(
    "fault", [{"access_file": "a", "unused_files": "secret_file is invalid"}, {"access_file": "none"}, {"access_file": "b"}]
)
def test_credentials_that_can_lock_programs_out_are_a_warning(fault: dict) -> None:
    """So `coord status --check` fails."""
    found = verdict(node_report("n1", access_file="a"), node_report("n2", access_file="a"), node_report("n3", **fault))
    assert [each.level for each in found.findings] == [WARNING]


def test_nodes_without_a_leader_are_reported_as_electing_one() -> None:
    for found in (
        verdict(*(node_report(name, role="follower", leader="") for name in ("n1", "n2", "n3"))),
        judge_own(own("n2", leader="")),
    ):
        assert [error.kind for error in found.errors] == [FindingKind.NO_LEADER]


@pytest.mark.parametrize("more", [{}, ON_DATABASE], ids=["disks", "database"])
def test_cluster_is_unhealthy_until_its_leader_accepts_commands(more: dict[str, object]) -> None:
    """That takes a moment.  It takes longer if the leader's followers accept none of its entries."""
    new = {"lag": "was elected, but takes no commands yet", **more}
    for found in (
        verdict(node_report("n1", **new), node_report("n2", **more), unreachable_report("n3")),
        judge_own(own("n1", **new)),
    ):
        (error,) = found.errors
        assert error.kind is FindingKind.NO_LEADER
        assert error.what == "nobody can get a lock yet: the leader, n1, was elected, but takes no commands yet"
        assert found.tolerates == 0


def test_cluster_that_refuses_commands_is_unhealthy() -> None:
    refuses = "no room on disk for new commands: node n2 has 3.0 MiB free and needs 82.0 MiB, node n3 does not answer"
    low = node_report("n2", disk="low", disk_free_bytes=3 * MIB, disk_needed_bytes=82 * MIB)
    for found in (
        verdict(node_report("n1", refuses=refuses), low, unreachable_report("n3")),
        judge_own(own("n1", refuses=refuses)),
    ):
        assert [error.text for error in found.errors] == [f"new commands are refused: {refuses}"]
        assert found.tolerates == 0


def test_node_that_cannot_write_does_not_count_towards_fault_tolerance() -> None:
    """The leader learns it from the node's reports, and the client from the node itself."""
    for more in ({"disk": "low", "disk_free_bytes": MIB}, {"disk_hangs_ms": 9_000}, {"lag": "lacks 20,000 entries of the log"}):
        found = verdict(node_report("n1"), node_report("n2", **more), node_report("n3"))
        assert (found.works, found.tolerates, found.findings[0].level, found.findings[0].node) == (True, 0, WARNING, "n2")
    for more in ({"low_disks": ("n2",)}, {"hung_disks": ("n2",)}, {"copying": ("n2",)}):
        found = judge_own(own("n1", **more))
        assert (found.works, found.tolerates, found.findings[0].level, found.findings[0].node) == (True, 0, WARNING, "n2")


def test_hung_disk_is_reported() -> None:
    found = verdict(node_report("n1"), node_report("n2", disk_hangs_ms=125_000), node_report("n3"))
    assert texts(found) == [
        "n2: its disk has not answered for 2 minutes and 5 seconds.  Check the volume of its data directory.  "
        "The node continues when it answers"
    ]


def test_a_slow_disk_is_a_warning_and_the_node_still_counts() -> None:
    """The leader learns it from the node's reports.  If the node itself was queried, its response takes precedence."""
    leader = node_report("n1", slow_disks={"n2": 900, "n3": 900})
    found = verdict(leader, node_report("n2", slow_disks={"n2": 400}), node_report("n3"))
    assert texts(found) == [
        "n2: its disk is slow: a write takes 400 milliseconds, so commands and a failover may take seconds.  "
        "Check the load and the I/O limits of its volume"
    ]
    assert (found.tolerates, found.findings[0].level, found.findings[0].kind) == (1, WARNING, FindingKind.DISK_SLOW)
    assert [finding.node for finding in judge_own(own("n1", slow_disks={"n2": 900})).findings] == ["n2"]
    hung = verdict(node_report("n1"), node_report("n2", slow_disks={"n2": 400}, disk_hangs_ms=9_000), node_report("n3"))
    assert not hung.of_kind(FindingKind.DISK_SLOW)


def test_nearly_full_disk_is_reported_with_the_space_needed() -> None:
    """A storage that does not measure its free space causes no finding."""
    low = node_report("n1", disk="low", disk_free_bytes=3 * MIB, disk_needed_bytes=82 * MIB)
    found = verdict(low, node_report("n2", disk="full", disk_free_bytes=0), node_report("n3", disk=""))
    room = "Free some space on its volume, or raise its quota (`storage.quota_bytes`, or that of its user)"
    topics = "To stop the growth, lower the retention of the largest topics (`coord topic ls`)"
    assert texts(found) == [
        f"n1: 3.0 MiB free, 82.0 MiB needed.  {room}.  {topics}.  If a majority of the disks is low, new commands are refused",
        f"n2: its disk is full: 0.0 MiB free.  {room}.  Until then, this node stores nothing and only votes.  {topics}",
    ]


def test_index_jump_after_recovery_is_not_reported_as_follower_lag() -> None:
    """After `coord recover`, the log continues at an index above 10**15."""
    leader = own("n1", last_index=10**15 + 5, matched={1: 10**15 + 5, 2: 1, 3: 10**15}, copying=("n2",))
    assert [entries_behind(leader, member) for member in MEMBERS] == [0, None, 5]
    found = judge_own(leader)
    assert texts(found) == [
        "n2: it is not up to date: it copies the leader's state, because the log does not go back far enough.  If this does not "
        "end, check whether its disk or its network is slow",
    ]
    assert found.tolerates == 0


@pytest.mark.parametrize("disk", ["low", "full"])
def test_node_without_space_for_the_leaders_snapshot_should_be_replaced(disk) -> None:
    """Without a snapshot, it holds no old messages, and a new node would need as much space."""

    def advised(found):
        return [text.partition(":")[0] for text in texts(found) if "--replace" in text]

    short = node_report("n2", disk=disk, lag="lacks 20,000 entries of the log")
    assert advised(verdict(node_report("n1", copying=("n2",)), short, node_report("n3"))) == ["n2"]
    assert advised(judge_own(own("n1", copying=("n2",), low_disks=("n2",)))) == ["n2"]
    assert advised(verdict(node_report("n1", copying=("n3",)), short, node_report("n3"))) == []


def test_new_nodes_are_reported_as_not_voting_yet() -> None:
    """A cluster that was recovered has one voter until the others have its state."""
    found = judge_own(own("n1", voters=(1,), copying=("n2",)))
    assert [finding.level for finding in found.findings] == [WARNING, WARNING, NOTICE]
    assert "n3: it does not vote yet: it is a new node that catches up" in texts(found)
    (spare,) = found.of_kind(FindingKind.NO_SPARE)
    assert spare.what == "the cluster works, but stops if its only voter fails"


def test_new_node_that_has_not_applied_its_addition_knows_that_it_does_not_vote() -> None:
    found = judge_own(own("n4", lag="lacks 30 entries of the log"))
    assert texts(found) == ["n4: it does not vote yet: it lacks 30 entries of the log"]


def test_started_node_without_a_leader_is_behind_only_if_the_others_have_one() -> None:
    started = node_report("n2", leader="", lag=AWAITS_LEADER)
    found = verdict(node_report("n1"), started, node_report("n3"))
    assert [(each.kind, each.node) for each in found.at_least(WARNING)] == [(FindingKind.BEHIND, "n2")]
    assert found.tolerates == 0
    found = verdict(node_report("n1", role="follower", leader=""), started, node_report("n3", leader=""))
    assert [each.kind for each in found.findings] == [FindingKind.NO_LEADER]


def test_reason_why_peers_cannot_reach_a_node_is_reported() -> None:
    """The nodes see a certificate that names another host, and the client does not."""
    both = texts(verdict(node_report("n1", unreached={"n2": "n2:7400: certificate"}), unreachable_report("n2"), node_report("n3")))
    down = (
        "n2: it does not answer at n2:7400: Connection refused.  The cluster works, but stops if one more of its 3 nodes fails.  "
        "Start it again; if it does not start, its log says "
        "why.  If it runs, `coord doctor` finds out why it "
        "cannot be reached"
    )
    assert both == [down, "n2: n1 cannot reach it: n2:7400: certificate"]
    known = texts(
        verdict(node_report("n1", unreached={"n2": "n2:7400: Connection refused"}), unreachable_report("n2"), node_report("n3"))
    )
    assert known == [down]
    between = texts(verdict(node_report("n1", unreached={"n2": "n2:7400: certificate"}), node_report("n2"), node_report("n3")))
    assert between == ["n2: n1 cannot reach it: n2:7400: certificate"]


@pytest.mark.parametrize("of_peers", ["n3:7401 cannot be reached: Connect call failed", "n3:7401 did not answer within 5 s"])
@pytest.mark.parametrize("error", ["Connection refused", SILENT])
def test_node_that_is_dead_or_frozen_is_one_finding(error: str, of_peers: str) -> None:
    others = [node_report(name, unreached={"n3": of_peers}) for name in ("n1", "n2")]
    found = verdict(*others, NodeReport("n3:7400", None, Unavailable(f"n3:7400: {error}")))
    (finding,) = found.findings
    assert (finding.node, finding.kind, "hangs" in finding.what) == ("n3", FindingKind.DOWN, error == SILENT)
    assert [each.kind for each in found.implied] == [FindingKind.NO_SPARE], "an alert needs it"


def test_outage_is_one_finding_that_names_the_dead_nodes() -> None:
    (finding,) = verdict(node_report("n1", role="candidate", leader=""), *map(unreachable_report, ("n2", "n3"))).findings
    assert finding.kind is FindingKind.NO_QUORUM
    assert "n2 does not answer at n2:7400: Connection refused.  n3 does not answer at n3:7400" in finding.text
    (finding,) = verdict(unreachable_report("n1"), node_report("n2"), node_report("n3")).findings
    assert finding.kind is FindingKind.NO_LEADER
    assert "n1 does not answer at n1:7400: Connection refused" in finding.text


def test_address_in_the_url_that_belongs_to_no_member_is_reported() -> None:
    """It is a typing error, or belongs to a node that was removed, so no node is down."""
    found = verdict(node_report("n1"), node_report("n2"), node_report("n3"), unreachable_report("n9"))
    assert texts(found) == ["n9:7400: Connection refused; no member of this cluster has this address"]
    assert (found.tolerates, found.at_least(WARNING)) == (1, ())


def test_certificate_that_expires_soon_is_reported() -> None:
    day_ms = 86_400_000
    today = 10_000 * day_ms
    nodes = [node_report(f"n{at}", certificate_ends_ms=today + days * day_ms) for at, days in ((1, 29), (2, 31), (3, 99))]
    assert texts(verdict(*nodes, now_ms=today)) == ["n1: its certificate expires on 1997-06-17.  Install a new one"]


def test_node_close_to_its_connection_limit_is_reported() -> None:
    most = {"connections_max": 10_000}
    found = verdict(
        node_report("n1", connections=8_999, **most),
        node_report("n2", connections=9_000, **most),
        node_report("n3", connections=9_000, connections_max=20_000),
    )
    assert texts(found) == [
        "n2: it has 9000 client connections.  From 10000 on, more programs get no session.  Close some clients, or raise "
        "limits.client_connections_max"
    ]


@pytest.mark.parametrize("more", [{}, {"engine": "PostgreSQL"}], ids=["disks", "database"])
def test_full_node_is_a_warning_only_if_it_leads(more: dict[str, str]) -> None:
    """Other nodes still send programs on to the leader.  Each count includes the connection that has asked for it."""
    full = {"connections": 11, "connections_max": 10, **more}
    found = verdict(node_report("n1", **full), node_report("n2", **full), node_report("n3", **more))
    assert [(each.node, each.level) for each in found.of_kind(FindingKind.CONNECTIONS)] == [("n1", WARNING), ("n2", NOTICE)]
    assert (found.works, found.stopped_by) == (True, "")


def test_limit_of_sessions_is_reported_once_and_by_every_node() -> None:
    """The leader's count is the newest one."""
    full = {"sessions": 100_000}
    (finding,) = verdict(node_report("n1", **full), node_report("n2", **full), node_report("n3", **full)).findings
    assert (finding.kind, finding.level) == (FindingKind.SESSIONS, WARNING)
    assert judge_own(own("n2", **full)).findings == (finding,)
    assert not verdict(node_report("n1", sessions=89_999), node_report("n2", **full), node_report("n3")).findings


def test_node_whose_state_diverged_is_reported() -> None:
    """While it repairs itself there is nothing to do.  Afterwards, somebody should look for the cause."""
    found = verdict(
        node_report("n1"),
        node_report("n2", healing="copies the state of n1", lag="copies the state of n1"),
        node_report("n3", states_replaced=2),
    )
    assert texts(found) == [
        "n2: its state differed from a majority's, and is replaced with the leader's: the node copies the state of n1",
        f"n3: it has replaced a wrong state 2 times since it started.  {CHECK_IT}",
    ]


def test_nodes_with_different_access_files_are_reported() -> None:
    """An access token that was revoked in only some of the files still works."""
    assert texts(verdict(*(node_report(name, access_file="a") for name in ("n1", "n2", "n3")))) == []
    assert texts(
        verdict(node_report("n1", access_file="a"), node_report("n2", access_file="b"), node_report("n3", access_file="none"))
    ) == [
        "n3: it has no access file, but other nodes have one.  Set access_file and restart the node, or go on removing it from "
        "the others",
        "the nodes have different access files (n1; n2), so a token that was revoked may still work.  Copy the newest one to all "
        "nodes",
    ]


def test_node_that_cannot_load_its_changed_files_is_reported() -> None:
    """All nodes may have the same damaged file, and then their access files do not differ."""
    fault = "access_file /etc/coord/tokens.toml cannot be read"
    assert texts(verdict(node_report("n1", unused_files=fault), node_report("n2"), node_report("n3"))) == [
        f"n1: it goes on with its old tokens or certificates, because changed files cannot be used: {fault}.  Correct the files.  "
        "Until then, a revoked token may still work, and the node may not start again"
    ]


def test_nodes_that_hold_back_the_cluster_version_are_reported() -> None:
    """During an upgrade: n2 runs the old release, n3 the new one with `hold_version`."""
    members = tuple(msgspec.structs.replace(member, machine_version=7 if member.name == "n1" else 6) for member in MEMBERS)
    first, third = node_report("n1", members=members, machine_version=6, known_version=7), node_report("n3", known_version=7)
    stays = "the upgrade is not complete: the cluster stays at machine version 6 until every node allows version 7.  "
    assert texts(verdict(first, node_report("n2"), third)) == [f"{stays}Upgrade n2; remove hold_version from n3 and restart it"]
    assert texts(verdict(first, node_report("n2", known_version=7), third)) == [
        f"{stays}Remove hold_version from n2 and n3 and restart them"
    ]
    assert texts(verdict(node_report("n1", machine_version=7, known_version=7), node_report("n2"), node_report("n3"))) == []


def test_node_that_refuses_a_token_that_others_accept_is_reported() -> None:
    """Then the client's access token is right, and the node's token file is wrong."""
    refused = AuthenticationFailed("n3:7400 refused the token in /etc/coord/token: the node does not know it")
    found = verdict(node_report("n1"), node_report("n2"), NodeReport("n3:7400", None, refused))
    assert texts(found)[0].startswith("n3: it refuses your token, but other nodes accept it: copy their token file")
    (spare,) = found.of_kind(FindingKind.NO_SPARE)
    assert spare.to_do == "Correct n3, as another finding says"


def test_nodes_on_a_database_need_no_majority() -> None:
    owner, standby = node_report("n1", **ON_DATABASE), node_report("n2", role="standby", applied_index=0, **ON_DATABASE)
    found = verdict(owner, standby, unreachable_report("n3"))
    assert (found.works, found.tolerates) == (True, 1)
    alone = ON_DATABASE | {"members": MEMBERS[:1]}
    found = verdict(node_report("n1", **alone), unreachable_report("n3"))
    assert texts(found) == ["n3:7400: no node answers there: Connection refused"]
    assert (found.tolerates, found.findings[0].level) == (0, WARNING), "a standby that is down is no member"
    assert verdict(node_report("n1", **alone)).of_kind(FindingKind.NO_SPARE)[0].to_do == "Start another node"


@pytest.mark.parametrize("leads", [True, False])
def test_unresponsive_database_is_reported_as_the_cause_of_the_outage(leads: bool) -> None:
    """The owner notices it, and standbys do if there is no owner."""
    hung = ON_DATABASE | {"disk_hangs_ms": 9_000, "leader": "n1:7400" if leads else ""}
    first = node_report("n1", **hung, role="leader" if leads else "standby")
    for found in (
        verdict(first, node_report("n2", **hung, role="standby"), node_report("n3", **hung, role="standby")),
        judge_own(first.status),
    ):
        (error,) = found.errors
        assert (error.kind, error.level) == (FindingKind.NO_DATABASE, ERROR)
        assert error.what == "PostgreSQL does not answer, so nobody can get a lock"
        assert found.tolerates == 0


@pytest.mark.parametrize("effect", ["notice", "warning", "no new cluster", "no grants", "of a later release"])
@pytest.mark.parametrize("seen_by", ["n1", "n2", "n2 n3", "n1 n2 n3"])
def test_wrong_setting_of_the_database_is_a_finding_whichever_node_sees_it(effect: str, seen_by: str) -> None:
    """Only the owner, n1, stops grants.  Its writes then wait, although the database answers."""
    stops, names = effect == "no grants" and "n1" in seen_by, seen_by.split()
    seen = {"database_problems": (DatabaseProblem("colour", "the colour is wrong", effect),)}
    reports = [
        node_report(name, **ON_DATABASE, **(seen if name in names else {}), disk_hangs_ms=9_000 if stops else 0)
        for name in ("n1", "n2", "n3")
    ]
    found = verdict(*reports)
    kind = FindingKind.UNSAFE_DATABASE if stops else FindingKind.DATABASE_SETTING
    level = ERROR if stops else NOTICE if effect == "notice" else WARNING
    about = [""] if stops or len(names) == 3 else names
    assert [(each.kind, each.level, each.node, each.setting) for each in found.findings] == [
        (kind, level, name, "colour") for name in about
    ]
    assert ("the colour is wrong" in found.stopped_by) == stops
    for report in reports:
        assert [each.setting for each in judge_own(report.status).findings if each.setting] == ["colour"] * (
            report.status.node in names
        )


def test_standby_that_cannot_reach_the_database_is_reported() -> None:
    """The cluster works, because the owner reaches it."""
    found = verdict(
        node_report("n1", **ON_DATABASE),
        node_report("n2", role="standby", disk_hangs_ms=9_000, **ON_DATABASE),
        node_report("n3", **ON_DATABASE),
    )
    assert (found.works, found.tolerates) == (True, 1)
    assert [(finding.kind, finding.node) for finding in found.findings] == [(FindingKind.DISK_HANGS, "n2")]


def test_lost_writes_are_reported_until_an_operator_clears_them() -> None:
    """The cluster works, but writes that it had acknowledged to clients are lost."""
    lost = LostEntries(11, 33, 0, "/var/lib/coord/diverged")
    found = verdict(node_report("n1"), node_report("n2", lost=lost), node_report("n3"))
    (finding,) = found.at_least(WARNING)
    assert (found.works, finding.kind, finding.node) == (True, FindingKind.LOST_ENTRIES, "n2")
    assert "entries 11 to 33 of the log" in finding.what
    assert "1970-01-01 00:00:00 UTC" in finding.what
    assert "/var/lib/coord/diverged" in finding.to_do


def test_lost_writes_reported_by_all_nodes_are_shown_only_once() -> None:
    """The node that had the lost entries has left, and the log has not reached their indexes yet."""
    lost = LostEntries(11, 10**9, 0, "", "n4")
    (finding,) = verdict(*(node_report(name, lost=lost) for name in ("n1", "n2", "n3"))).at_least(WARNING)
    assert finding.node == "n4"
    assert "Commands wait until the leader has written" in finding.what
    assert "--clear-lost-writes" in finding.to_do


@pytest.mark.parametrize(("more", "is_explained"), [({}, True), (ON_DATABASE, False)], ids=["disks", "database"])
def test_status_points_out_an_unreachable_address_that_no_member_has(more: dict[str, object], is_explained: bool) -> None:
    """On a database, the address may be that of a stopped standby, which is a member only while it runs."""
    cluster = ClusterReport((node_report("n1", **more), unreachable_report("n2"), unreachable_report("typo")))
    errors = {row["address"]: row["error"] for row in document(cluster, judge(cluster))["nodes"]}
    assert NO_MEMBER not in errors["n2:7400"]
    assert (NO_MEMBER in errors["typo:7400"]) == is_explained
