"""The verdict about a cluster and its nodes: a list of findings, from the facts in a `ClusterReport`.

Each finding says what is wrong, why that matters, and what to do.  To add one, write a function that yields it, name it in
`_CHECKS`, and give it a value in `FindingKind`, which is a label of the metric `coord_findings`.  Everything that shows the health
of a cluster then shows it, too.

The report may have the responses of all nodes, or only the status of the node that runs the checks.  So each check uses what the
nodes report about themselves, and for nodes that were not queried, what the others report about them.

That this machine cannot reach a node does not prove that it is down, so the leader's word counts more.  And nothing proves that a
majority is lost for good: it may work on behind a partition.  So no finding advises to restore the cluster.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum, StrEnum
from functools import cached_property

from coord_core.health.report import ClusterReport, NodeReport, is_tunnelled
from coord_core.protocol.access import IN_FILE, ROLES_OF_PEOPLE, TokenExpiry
from coord_core.protocol.commands import SESSIONS_MAX
from coord_core.protocol.members import START_EMPTY
from coord_core.protocol.messages import ACCEPTED_ONLY, AWAITS_LEADER, CHECK_IT, FIRST_START, DatabaseProblem, NodeStatus
from coord_core.text import command_line, show_duration

#: A node with this share of its maximum number of clients is reported, and a cluster with this share of its sessions.
NEARLY_FULL_SHARE = 0.9
#: A certificate that expires within this time is reported.
CERTIFICATE_DAYS = 30
#: A member that is unreachable for longer than this may never come back.
AWAY_MS_MAX = 24 * 3600 * 1000
#: Clocks of nodes that differ by more than this are reported.  The nodes answer at different times, so it must be generous.
CLOCKS_MS_MAX = 10 * 60 * 1000


class Level(IntEnum):
    #: Everything works, but an operator should act in the next days.
    NOTICE = 1
    #: The cluster works, but a node is degraded or down, or new programs get no session.
    WARNING = 2
    #: Nobody can get a lock.
    ERROR = 3


#: Module-level aliases for the severity levels.
NOTICE, WARNING, ERROR = Level


class FindingKind(StrEnum):
    """What a finding is about.  Alerts use these names, so they do not change."""

    #: For checks that do not concern the health of the cluster, such as those of a client's files (`coord doctor`).
    OTHER = "other"
    NO_QUORUM = "no_quorum"
    NO_LEADER = "no_leader"
    NO_DATABASE = "no_database"
    UNSAFE_DATABASE = "unsafe_database"
    DATABASE_SETTING = "database_setting"
    REFUSES = "refuses_commands"
    FOREIGN = "foreign_node"
    COPY = "copy_of_node"
    DOWN = "node_down"
    UNREACHED = "node_unreached"
    UNREACHABLE_HERE = "unreachable_here"
    DISK_HANGS = "disk_hangs"
    DISK_SLOW = "disk_slow"
    DISK_RUNS_LOW = "disk_runs_low"
    DISK_LOW = "disk_low"
    DISK_FULL = "disk_full"
    NO_STATE = "no_state"
    BEHIND = "node_behind"
    NO_VOTE = "no_vote"
    NO_SPARE = "no_spare_node"
    LONG_AWAY = "long_away"
    STATE_REPLACED = "state_replaced"
    LOST_ENTRIES = "lost_entries"
    CERTIFICATE = "certificate_expires"
    TOKEN = "token_expires"
    CLOCKS = "different_clocks"
    CONNECTIONS = "many_connections"
    SESSIONS = "many_sessions"
    ACCESS_FILES = "different_access_files"
    UNUSED_FILES = "unused_files"
    MISFIT = "cannot_take_over"
    OLD_RELEASE = "upgrade_incomplete"


#: The kinds of findings about the whole cluster, and about how many of its nodes may fail.
CLUSTER_KINDS = (
    FindingKind.NO_QUORUM,
    FindingKind.NO_LEADER,
    FindingKind.NO_DATABASE,
    FindingKind.UNSAFE_DATABASE,
    FindingKind.REFUSES,
    FindingKind.FOREIGN,
    FindingKind.NO_SPARE,
    FindingKind.LONG_AWAY,
)


@dataclass(frozen=True, slots=True)
class Finding:
    """Something that is wrong."""

    #: The problem, and why it matters, without a full stop.
    what: str
    #: The advice, without the last full stop.  Empty: there is nothing to do, or `what` includes it.
    to_do: str = ""
    level: Level = ERROR
    kind: FindingKind = FindingKind.OTHER
    #: The name of the affected node, or its address if it has no name.  Empty: the problem concerns the whole cluster.
    node: str = ""
    #: The name of the database's setting that is wrong, if there is one.
    setting: str = ""

    @property
    def statement(self) -> str:
        """What is wrong with which node."""
        return f"{self.node}: {self.what}" if self.node else self.what

    @property
    def text(self) -> str:
        return f"{self.statement}.  {self.to_do}" if self.to_do else self.statement


@dataclass(frozen=True, slots=True)
class Verdict:
    #: Sorted by urgency, the most urgent first.
    findings: tuple[Finding, ...]
    #: How many more node failures the cluster tolerates.
    tolerates: int
    #: The findings that another one includes, because they have the same cause.  People do not see them.
    implied: tuple[Finding, ...] = ()

    @property
    def works(self) -> bool:
        """Whether clients can get locks."""
        return not self.errors

    @property
    def errors(self) -> tuple[Finding, ...]:
        """Why clients cannot get locks."""
        return self.at_least(ERROR)

    @property
    def stopped_by(self) -> str:
        """Why clients wait for an answer; empty if they need not.  For refused commands, they get an error at once."""
        return next((finding.text for finding in self.errors if finding.kind is not FindingKind.REFUSES), "")

    def at_least(self, level: Level) -> tuple[Finding, ...]:
        return tuple(finding for finding in self.findings if finding.level >= level)

    @property
    def for_programs(self) -> list[Finding]:
        """All findings, the worst first, for scripts and alerts that look for a kind."""
        return sorted((*self.findings, *self.implied), key=lambda finding: -finding.level)

    def of_kind(self, *kinds: FindingKind) -> tuple[Finding, ...]:
        return tuple(finding for finding in self.for_programs if finding.kind in kinds)


def judge(report: ClusterReport, now_ms: int | None = None, *, asking_connections: int = 1) -> Verdict:
    """Return the verdict about a cluster of which at least one node has answered.  `now_ms`: Unix time; None: now.

    `asking_connections`: how many of a node's client connections were open only to ask for its status.
    """
    facts = _ClusterSummary(report, round(time.time() * 1000) if now_ms is None else now_ms, asking_connections)
    findings = [finding for check in _CHECKS for finding in check(facts)]
    findings.sort(key=lambda finding: -finding.level)
    is_working = not findings or findings[0].level < ERROR
    shown, implied = _merge_by_cause(facts, findings)
    return Verdict(tuple(shown), facts.spare if is_working else 0, tuple(implied))


def _merge_by_cause(facts: _ClusterSummary, findings: list[Finding]) -> tuple[list[Finding], list[Finding]]:
    """Return the findings for people, in which a stopped node appears once, and those that they include."""
    down = [each for each in findings if each.kind is FindingKind.DOWN and each.node in facts.stopped]
    if not down:
        return findings, []
    if _is_caused_by_stopped_nodes(facts, findings[0]):
        outage, *others = (each for each in findings if each not in down)
        reasons = ".  ".join(f"{each.node} {each.what.removeprefix('it ')}" for each in down)
        return [replace(outage, to_do=f"{reasons}.  {outage.to_do}"), *others], down
    no_spare = [each for each in findings if each.kind is FindingKind.NO_SPARE]
    shown = [each for each in findings if each not in no_spare]
    if no_spare:
        shown[shown.index(down[0])] = replace(down[0], to_do=f"{_join_into_sentence([no_spare[0].what])}.  {down[0].to_do}")
    return shown, no_spare


def _is_caused_by_stopped_nodes(facts: _ClusterSummary, finding: Finding) -> bool:
    if finding.kind is FindingKind.NO_LEADER:
        return _unreachable_leader_name(facts) in facts.stopped
    return finding.kind is FindingKind.NO_QUORUM


def first_start_notice(reports: Sequence[NodeReport]) -> str:
    """Return that a new cluster is not ready yet, and why; empty if no node says so."""
    texts = [without_address(report.error.message, report.address) for report in reports if report.error is not None]
    # The longest notice is that of the node that forms the cluster: it has the time that is left.
    notice = max((text for text in texts if text.startswith(FIRST_START)), key=len, default="")
    return f"the cluster is not ready yet: {notice}" if notice else ""


def judge_own(status: NodeStatus) -> Verdict:
    """Return the verdict of a node about its cluster, from all that this node knows."""
    own = next((member.client_address for member in status.members if member.name == status.node), "")
    return judge(ClusterReport((NodeReport(own, status, None),)), asking_connections=0)


class _ClusterSummary:
    """What several checks need to know."""

    def __init__(self, report: ClusterReport, now_ms: int, asking_connections: int) -> None:
        self.report = report
        self.now_ms = now_ms
        self.asking_connections = asking_connections
        self.answered = report.answered
        #: The database that the nodes share; empty if they have disks.
        self.engine = next((status.engine for status in self.answered if status.engine), "")
        self.leader = report.leader

    @cached_property
    def silent(self) -> Mapping[str, str]:
        """By name: the members that do not answer here, with the reason."""
        up = {status.node for status in self.answered}
        asked = {report.address: why_down(report, self.report) for report in self.report.nodes}
        said = {name: why for status in self.answered for name, why in status.unreached.items()}
        found = {}
        for member in self.report.members:
            why = asked.get(member.client_address) or said.get(member.name, "")
            if member.name not in up and why:
                found[member.name] = without_address(why, member.client_address, member.peer_address)
        return found

    @cached_property
    def vouched_for(self) -> frozenset[str]:
        """The names of the members that the leader has heard from.  Through a tunnel to a follower: that of the leader."""
        if self.leader is not None:
            return frozenset(self.leader.heard or ()).difference(self.leader.unreached)
        followed = {status.leader for status in self.answered} if is_tunnelled(self.report) else set()
        names = frozenset(member.name for member in self.report.members if member.client_address in followed)
        return names.difference(*(status.unreached for status in self.answered))

    @cached_property
    def down(self) -> Mapping[str, str]:
        """`silent`, without the members that run, and to which only this machine cannot connect."""
        closed = {each.address for each in self.report.nodes if each.error is not None and each.error.details.get("unconnected")}
        running = {each.name for each in self.report.members if each.client_address in closed} & self.vouched_for
        return {name: why for name, why in self.silent.items() if name not in running}

    @cached_property
    def stopped(self) -> list[str]:
        """The members that are `down`, and at whose address nothing else answers."""
        foreign = {report.address for report in self.report.foreign}
        names = (member.name for member in self.report.members if member.client_address not in foreign)
        return [name for name in names if name in self.down and name not in self.unusable]

    @cached_property
    def lacks_quorum(self) -> bool:
        """A leader steps down soon after it has lost its quorum, so a node that reaches one shows that there is a quorum."""
        missing = self.down.keys() - self.vouched_for
        if self.leader is None and self.vouched_for:
            return False
        return len({*self.report.voters} - missing) < self.majority

    @cached_property
    def unusable(self) -> list[str]:
        """The members that count as down although they run: they refuse the URL's token, or the URL their certificate."""
        distrusted = [each for each in self.report.nodes if each.error is not None and each.error.details.get("certificate")]
        addresses = {each.address for each in (*self.report.refusing, *distrusted)}
        return [member.name for member in self.report.members if member.name in self.down and member.client_address in addresses]

    @cached_property
    def hung(self) -> Mapping[str, int]:
        """By name: the nodes whose disk or database does not answer, and for how many ms; 0: that is not known."""
        known = {name: 0 for status in self.answered for name in status.hung_disks}
        return known | {status.node: status.disk_hangs_ms for status in self.answered if status.disk_hangs_ms}

    @cached_property
    def unsafe(self) -> Sequence[DatabaseProblem]:
        """The settings of the database that stop grants.  The owner decides that, if there is one."""
        deciding = self.answered if self.leader is None else (self.leader,)
        return [*dict.fromkeys(each for status in deciding for each in status.database_problems if each.stops_grants)]

    @cached_property
    def low(self) -> frozenset[str]:
        """The names of the nodes with little disk space."""
        own = {status.node for status in self.answered if status.disk in ("low", "full")}
        return frozenset(own.union(*(status.low_disks for status in self.answered)))

    @cached_property
    def behind(self) -> Mapping[str, str]:
        """By name: the nodes that do not have all entries yet, and what they lack."""
        copying = "copies the leader's state, because the log does not go back far enough"
        known = {} if self.leader is None else dict.fromkeys(self.leader.copying, copying)
        known |= {status.node: status.lag for status in self.answered if status.lag}
        if self.leader is None:  # Another finding says so, and no node is to blame for it.
            known = {name: lag for name, lag in known.items() if lag != AWAITS_LEADER}
        return {name: lag for name, lag in known.items() if name not in self.down}

    @cached_property
    def learners(self) -> frozenset[str]:
        """The names of the nodes that do not vote.  A new node is no member in its own view until it has applied its addition."""
        if self.engine:
            return frozenset()
        listed = frozenset(member.name for member in self.report.members).difference(self.report.voters)
        return listed.union(status.node for status in self.answered if not status.votes)

    @cached_property
    def misfits(self) -> Mapping[str, str]:
        """By name: the standbys whose credentials keep them from taking over, with the reason."""
        return {status.node: status.misfit for status in self.answered if status.misfit}

    @cached_property
    def spare(self) -> int:
        """How many more nodes may fail.  A node that stores nothing now cannot replace another one."""
        everybody = [member.name for member in self.report.members] if self.engine else self.report.voters
        unable = {*self.down, *self.hung, *self.low, *self.behind, *self.misfits}
        return max(0, sum(name not in unable for name in everybody) - self.majority)

    @property
    def majority(self) -> int:
        """How many nodes the cluster needs.  On a database, each node alone can do all the work."""
        return 1 if self.engine else len(self.report.voters) // 2 + 1


# --- checks of the cluster --------------------------------------------------------------------------------------------------------


def _check_availability(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield why nobody can get a lock."""
    voters, down = facts.report.voters, [name for name in facts.report.voters if name in facts.down]
    if facts.engine:
        yield from _check_database_availability(facts)
    elif len(voters) - len(down) < facts.majority and facts.unusable:
        what = f"this URL works with only {len(voters) - len(down)} of {len(voters)} nodes, so programs with it may get no lock"
        to_do = f"Give {' and '.join(facts.unusable)} the secret, the tokens or the certificates that the other nodes have"
        yield Finding(what, to_do, kind=FindingKind.NO_QUORUM)
    elif facts.lacks_quorum:
        yield Finding(
            f"no quorum: {len(down)} of {len(voters)} nodes {'is' if len(down) == 1 else 'are'} down or cut off, so nobody can get "
            "a lock here, and programs lose what they hold when their lease ends",
            f"Start {' or '.join(down)} again.  If they run, check the network: they may go on working behind a partition.  "
            "docs/failures.md says what to do if their data is lost",
            kind=FindingKind.NO_QUORUM,
        )
    elif (leader := _unreachable_leader_name(facts)) and not _has_leader(facts):
        yield _leader_unreachable(facts, leader)
    elif not _has_leader(facts):
        to_do = "Try again in a few seconds.  If it stays so, the nodes cannot reach each other: see their logs"
        yield Finding("no leader at the moment, so nobody can get a lock: the nodes elect one", to_do, kind=FindingKind.NO_LEADER)
    elif facts.leader is not None and facts.leader.lag:
        yield _leader_not_ready(facts.leader)
    elif facts.leader is not None and facts.leader.refuses:
        yield Finding(f"new commands are refused: {facts.leader.refuses}", kind=FindingKind.REFUSES)


def _leader_unreachable(facts: _ClusterSummary, name: str) -> Finding:
    to_do = f"Try again in a few seconds.  If it stays so, check the network between this machine and {name}"
    if name in facts.unusable:
        to_do = f"Correct {name}, as another finding says, or stop it: then another node takes over"
    elif is_tunnelled(facts.report):
        to_do = f"Let your tunnel or load balancer lead to {name}"
    return Finding(f"{name} leads, and does not answer here, so nobody here can get a lock", to_do, kind=FindingKind.NO_LEADER)


def _leader_not_ready(leader: NodeStatus) -> Finding:
    what = f"nobody can get a lock yet: the leader, {leader.node}, {leader.lag}"
    return Finding(what, "Try again in a few seconds.  If it stays so, see the logs of the nodes", kind=FindingKind.NO_LEADER)


def _check_database_availability(facts: _ClusterSummary) -> Iterator[Finding]:
    leads = {facts.leader.node} if facts.leader is not None else {status.node for status in facts.answered}
    if facts.unsafe:
        yield from (database_finding(problem, is_in_force=True) for problem in facts.unsafe)
    elif any(name in facts.hung for name in leads):
        what = f"{facts.engine} does not answer, so nobody can get a lock"
        to_do = f"Check {facts.engine}, and the network between it and the nodes.  The cluster continues when it answers"
        yield Finding(what, to_do, kind=FindingKind.NO_DATABASE)
    elif (leader := _unreachable_leader_name(facts)) and leader not in facts.down and not _has_leader(facts):
        yield _leader_unreachable(facts, leader)
    elif not _has_leader(facts) and len(facts.misfits) == len(facts.answered):
        what = f"no leader, so nobody can get a lock, and the credentials of {' and '.join(facts.misfits)} allow no takeover"
        yield Finding(what, "Correct them, as `coord status` says, or start another node", kind=FindingKind.NO_LEADER)
    elif not _has_leader(facts):
        to_do = f"Try again in a few seconds.  If it stays so, see the logs of the nodes, and check {facts.engine}"
        yield Finding("no leader at the moment, so nobody can get a lock: a node takes over", to_do, kind=FindingKind.NO_LEADER)
    elif facts.leader is not None and facts.leader.lag:
        yield _leader_not_ready(facts.leader)


def _check_database_settings(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield the wrong settings with which the cluster goes on.  One that not all nodes see is a finding about those that do."""
    seen_by: dict[DatabaseProblem, list[str]] = {}
    for status in facts.answered:
        for problem in status.database_problems:
            seen_by.setdefault(problem, []).append(status.node)
    for problem, names in seen_by.items():
        if problem not in facts.unsafe:
            is_common = len(names) == len(facts.answered)
            yield from (database_finding(problem, node=name) for name in ([""] if is_common else names))


def database_finding(problem: DatabaseProblem, *, is_in_force: bool = False, node: str = "") -> Finding:
    """Return the finding about a wrong setting.  `is_in_force`: it has stopped the grants."""
    if is_in_force:
        what, to_do = f"nobody can get a lock, because {problem.text}", "The cluster continues when that is corrected"
        return Finding(what, to_do, ERROR, FindingKind.UNSAFE_DATABASE, node, problem.setting)
    level = NOTICE if problem.effect == "notice" else WARNING
    return Finding(problem.text, "", level, FindingKind.DATABASE_SETTING, node, problem.setting)


def _unreachable_leader_name(facts: _ClusterSummary) -> str:
    """Return the name of the leader if all nodes that answer name the same one, and it does not answer; otherwise nothing."""
    named = {status.leader for status in facts.answered}
    return next((each.name for each in facts.report.members if {each.client_address} == named and each.name in facts.silent), "")


def _has_leader(facts: _ClusterSummary) -> bool:
    """Whether there is a leader.  If not all nodes were queried, the node that runs the checks knows that."""
    others = len(facts.report.members) > len(facts.report.nodes)
    return facts.leader is not None or (others and any(status.leader for status in facts.answered))


def _check_foreign_nodes(facts: _ClusterSummary) -> Iterator[Finding]:
    for report in facts.report.foreign:
        assert report.status is not None
        if report.status.cluster_id != facts.report.cluster_id:
            yield foreign_node(report.status.node, report.address)
            continue
        yield Finding(
            f"the node at {report.address} {IS_COPY}, so programs that connect there may use another cluster",
            "Find out which side is the copy.  Stop it, and remove its addresses from the URLs",
            WARNING,
            FindingKind.FOREIGN,
            report.status.node,
        )


def foreign_node(name: str, address: str) -> Finding:
    """Return the finding about a node of another cluster at an address of this one."""
    return Finding(
        f"the node at {address} belongs to another cluster, so programs that connect there do not use this one",
        f"Stop that node, or remove its address from their URLs.  If it should be a member of this cluster, {START_EMPTY}",
        WARNING,
        FindingKind.FOREIGN,
        name,
    )


def _check_node_copies(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield the members in whose name a second process connects to the nodes."""
    for name, address in {name: address for status in facts.answered for name, address in status.copies.items()}.items():
        yield Finding(
            f"a process with a copy of its data directory, which names the address {address}, calls the nodes and is refused",
            "Stop the copy; the logs of the nodes have its IP address.  For a test or a drill, see `coord recover --help`",
            WARNING,
            FindingKind.COPY,
            name,
        )


def _check_fault_tolerance(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield a notice if the cluster works, but would not without one more node."""
    count = len(facts.report.members) if facts.engine else len(facts.report.voters)
    is_alone = len(facts.report.members) < 2 and not facts.engine
    if facts.spare or is_alone or any(_check_availability(facts)):
        return
    steps = _steps_to_restore_tolerance(facts) or [
        "start another node" if facts.engine else "add a node: three tolerate the failure of one"
    ]
    nodes = f"one more of its {count} nodes" if count > 1 else "its only node" if facts.engine else "its only voter"
    yield Finding(f"the cluster works, but stops if {nodes} fails", _join_into_sentence(steps), NOTICE, FindingKind.NO_SPARE)


def _steps_to_restore_tolerance(facts: _ClusterSummary) -> list[str]:
    """Return what to do about the nodes that cannot replace another one."""
    # Collect the nodes that run but are faulty, so that the advice is not to start them.  Another finding describes their fault.
    foreign = {report.address for report in facts.report.foreign}
    faulty = [member.name for member in facts.report.members if member.name in facts.down and member.client_address in foreign]
    faulty += [*facts.unusable, *facts.misfits]
    faulty += [name for name in {**facts.hung, **dict.fromkeys(sorted(facts.low))} if name not in facts.down]
    stopped = [name for name in facts.down if name not in faulty]
    steps = [f"start {' and '.join(stopped)}"] if stopped else []
    if faulty:
        steps.append(f"correct {' and '.join(faulty)}, as another finding says")
    if catching_up := [name for name in facts.behind if name not in faulty]:
        steps.append(f"wait until {' and '.join(catching_up)} {'are' if catching_up[1:] else 'is'} up to date")
    return steps


def _join_into_sentence(steps: Sequence[str]) -> str:
    text = "; ".join(steps)
    return text[0].upper() + text[1:]


def _check_access_files(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield a warning if the nodes have different access files: a token that was revoked on one node may work on another."""
    using: dict[str, list[str]] = {}
    for status in facts.answered:
        using.setdefault(status.access_file, []).append(status.node)
    without = using.pop("none", [])
    for name in without if using else ():
        yield Finding(
            "it has no access file, but other nodes have one",
            "Set access_file and restart the node, or go on removing it from the others",
            WARNING,
            FindingKind.ACCESS_FILES,
            name,
        )
    if len(using) > 1:
        groups = "; ".join(" and ".join(names) for names in using.values())
        what = f"the nodes have different access files ({groups}), so a token that was revoked may still work"
        yield Finding(what, "Copy the newest one to all nodes", WARNING, FindingKind.ACCESS_FILES)


def _check_standbys(facts: _ClusterSummary) -> Iterator[Finding]:
    for name, why in facts.misfits.items():
        yield Finding(f"it will not take over: {why}", "", WARNING, FindingKind.MISFIT, name)


def _check_old_releases(facts: _ClusterSummary) -> Iterator[Finding]:
    upgrade = Upgrade.of(facts.report)
    if not upgrade.held_back_by:
        return
    older = [name for name in upgrade.held_back_by if name not in upgrade.held_by_setting]
    steps = [f"upgrade {' and '.join(older)}"] if older else []
    if held := upgrade.held_by_setting:
        steps.append(f"remove hold_version from {' and '.join(held)} and restart {'them' if len(held) > 1 else 'it'}")
    stays = f"the upgrade is not complete: the cluster stays at machine version {upgrade.version}"
    yield Finding(
        f"{stays} until every node allows version {upgrade.newest}", _join_into_sentence(steps), NOTICE, FindingKind.OLD_RELEASE
    )


@dataclass(frozen=True, slots=True)
class Upgrade:
    """The version of the state machine, the newest that a node supports, and the members that hold it back."""

    version: int
    newest: int
    held_back_by: Sequence[str]
    #: The nodes in `held_back_by` whose release supports the newest version, but whose setting `hold_version` blocks the upgrade.
    held_by_setting: Sequence[str]

    @classmethod
    def of(cls, report: ClusterReport) -> Upgrade:
        version = max((status.machine_version for status in report.answered), default=0)
        newest = max((status.known_version for status in report.answered), default=0)
        holding = [member.name for member in report.members if member.machine_version < newest] if newest > version > 0 else []
        knowing = {status.node for status in report.answered if status.known_version >= newest}
        return cls(version, newest, holding, [name for name in holding if name in knowing])


# --- checks of single nodes -------------------------------------------------------------------------------------------------------


def _check_nodes_down(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield the nodes that do not answer, and addresses of the URL at which there is no member."""
    places = {member.name: member.client_address for member in facts.report.members}
    foreign, refusing = ({each.address for each in some} for some in (facts.report.foreign, facts.report.refusing))
    to_do = "Start it again; if it does not start, its log says why.  If it runs, `coord doctor` finds out why it cannot be reached"
    for name, why in facts.down.items():
        if places[name] in refusing:
            yield Finding(f"it {why}", "", WARNING, FindingKind.DOWN, name)
        elif name in facts.unusable:
            correct = "Give it the secret that the other nodes have, or a certificate like theirs, and check its clock"
            yield Finding(f"it runs, but cannot be verified: {why}", correct, WARNING, FindingKind.DOWN, name)
        elif why.startswith(ACCEPTED_ONLY):
            wake = "Check whether its process is suspended or its machine is overloaded, or restart it"
            yield Finding(
                f"it hangs: it accepts connections at {places[name]}, but does not answer", wake, WARNING, FindingKind.DOWN, name
            )
        elif places[name] not in foreign:
            yield Finding(f"it does not answer at {places[name]}: {why}", to_do, WARNING, FindingKind.DOWN, name)
    for report in facts.report.nodes:
        if report.status is None and report.address not in places.values():
            why = without_address(why_down(report, facts.report), report.address)
            # No known member has this address.  With a shared database it may be a stopped node, because only running nodes are
            # listed as members.  Otherwise, the address in the URL is wrong.
            what = f"no node answers there: {why}" if facts.engine else f"{why}; {NO_MEMBER}"
            yield Finding(what, "", WARNING if facts.engine else NOTICE, FindingKind.DOWN, report.address)


def _check_routes(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield the members that run, but to which this machine cannot connect."""
    level, to_do = WARNING, "Programs on this machine need it when it leads: `coord doctor` finds out what is in the way"
    if is_tunnelled(facts.report):
        level, to_do = NOTICE, "That is normal through a tunnel or a load balancer.  If you use none, check the firewall"
    for member in facts.report.members:
        if (why := facts.silent.get(member.name)) and member.name not in facts.down:
            what = f"it is connected to the cluster, but this machine cannot reach it at {member.client_address}: {why}"
            yield Finding(what, to_do, level, FindingKind.UNREACHABLE_HERE, member.name)


def why_down(report: NodeReport, cluster: ClusterReport) -> str:
    """Return why a node does not count as a member that answers; empty if it does."""
    if report in cluster.refusing:
        return OTHER_TOKEN
    if report in cluster.foreign:
        assert report.status is not None
        return IS_COPY if report.status.cluster_id == cluster.cluster_id else f"belongs to cluster {report.status.cluster_id}"
    return "" if report.error is None else report.error.message


def without_address(error: str, *addresses: str) -> str:
    """Return the error without its start, which is shown next to it: the address, and that it cannot be reached."""
    for address in filter(None, addresses):
        error = error.removeprefix(address).lstrip(": ")
    return error.removeprefix("cannot be reached: ")


IS_COPY = "runs on a copy of this cluster's data, or is the original of which the others are copies"
#: Parts of a node's errors about a peer that say no more than that the peer is down.
_PEER_SILENCE = ("cannot be reached: ", "did not answer within", "stopped answering")
NO_MEMBER = "no member of this cluster has this address"
#: The message about a node that refuses an access token that other nodes accept.
OTHER_TOKEN = (
    "refuses your token, but other nodes accept it: copy their token file, and their access file if they have one, to this node"
)


def _check_unreachable_peers(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield nodes that others cannot reach, if the reason is not known from here: for example, the others refuse a certificate."""
    foreign = {report.status.node for report in facts.report.foreign if report.status is not None}
    seen_by: dict[tuple[str, str], list[str]] = {}
    for status in facts.answered:
        for name, why in status.unreached.items():
            is_known = name in facts.down and any(part in why for part in (facts.down[name], *_PEER_SILENCE))
            if name not in foreign and not is_known:
                seen_by.setdefault((name, why), []).append(status.node)
    for (name, why), others in seen_by.items():
        level = WARNING if facts.leader is not None and facts.leader.node in others else NOTICE
        yield Finding(f"{' and '.join(others)} cannot reach it: {why}", "", level, FindingKind.UNREACHED, name)


def _check_long_outages(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield members that the leader has long been unable to reach.  A follower's word is not enough to advise a removal."""
    for name, ms in () if facts.leader is None else facts.leader.unreached_ms.items():
        if name in facts.down and ms > AWAY_MS_MAX:
            removal = command_line("coord members remove", name)
            to_do = f"If it does not come back, replace it (the server's option `--replace`), or run `{removal}`"
            yield Finding(f"no node has reached it for {show_duration(ms / 1000)}", to_do, NOTICE, FindingKind.LONG_AWAY, name)


_FREE_SPACE_ADVICE = "Free some space on its volume, or raise its quota (`storage.quota_bytes`, or that of its user)"
_LOWER_RETENTION_ADVICE = "To stop the growth, lower the retention of the largest topics (`coord topic ls`)"


def _check_disks(facts: _ClusterSummary) -> Iterator[Finding]:
    what = facts.engine or "the volume of its data directory"
    for name, ms in () if facts.unsafe else facts.hung.items():  # writes that wait for a safe setting count as hung, too
        silent = f"has not answered for {show_duration(ms // 1000)}" if ms else "does not answer"
        disk = "its database" if facts.engine else "its disk"
        yield Finding(
            f"{disk} {silent}", f"Check {what}.  The node continues when it answers", WARNING, FindingKind.DISK_HANGS, name
        )
    statuses = {status.node: status for status in facts.answered}
    room = f"Give {facts.engine} more space" if facts.engine else _FREE_SPACE_ADVICE
    for name in sorted(facts.low):
        status = statuses.get(name)
        if status is None or status.disk == "low":
            space = "it has little disk space" if status is None else _describe_free_space(status)
            to_do = f"{room}.  {_LOWER_RETENTION_ADVICE}.  If a majority of the disks is low, new commands are refused"
            yield Finding(space, to_do, WARNING, FindingKind.DISK_LOW, name)
        elif status.disk == "full":
            to_do = f"{room}.  Until then, this node stores nothing and only votes.  {_LOWER_RETENTION_ADVICE}"
            yield Finding(f"its disk is full: {_describe_free_space(status)}", to_do, WARNING, FindingKind.DISK_FULL, name)
    for name, status in sorted(statuses.items()):
        if status.disk_runs_low and name not in facts.low:
            space = f"it is running out of disk space: {mebibytes(status.disk_free_bytes)} free"
            yield Finding(space, f"{room}.  {_LOWER_RETENTION_ADVICE}", NOTICE, FindingKind.DISK_RUNS_LOW, name)


def _check_slow_disks(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield nodes whose writes are slow all the time.  They still count as working: the cluster can elect a leader with them."""
    # Collect the nodes that responded: a node's own status is more recent than the leader's information about it.
    asked = {status.node for status in facts.answered}
    slow = {name: ms for each in facts.answered for name, ms in each.slow_disks.items() if name == each.node or name not in asked}
    disk = "database" if facts.engine else "disk"
    to_do = f"Check the load of {facts.engine}" if facts.engine else "Check the load and the I/O limits of its volume"
    for name, ms in sorted(slow.items()):
        if name not in facts.hung and name not in facts.down:
            what = f"its {disk} is slow: a write takes {show_duration(ms / 1000)}, so commands and a failover may take seconds"
            yield Finding(what, to_do, WARNING, FindingKind.DISK_SLOW, name)


def _describe_free_space(status: NodeStatus) -> str:
    needed = f", {mebibytes(status.disk_needed_bytes)} needed" if status.disk_needed_bytes >= 0 else ""
    return f"{mebibytes(status.disk_free_bytes)} free{needed}"


def mebibytes(count: int) -> str:
    """Return a size as the server's error messages write it."""
    return f"{count / (1024 * 1024):.1f} MiB"


def _check_replica_states(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield nodes that lack a state or entries."""
    for status in facts.answered:
        if status.healing:
            what = f"its state differed from a majority's, and is replaced with the leader's: the node {status.healing}"
            yield Finding(what, "", WARNING, FindingKind.NO_STATE, status.node)
        elif count := status.states_replaced:
            times = "once" if count == 1 else f"{count} times"
            what = f"it has replaced a wrong state {times} since it started"
            yield Finding(what, CHECK_IT, NOTICE, FindingKind.STATE_REPLACED, status.node)
    healing = {status.node for status in facts.answered if status.healing}
    for name, lag in facts.behind.items():
        if name not in healing | facts.learners:
            yield _lag_finding(facts, name, lag)
    for name in sorted(facts.learners - {*facts.down}):
        lag = facts.behind.get(name, "is a new node that catches up")
        yield Finding(f"it does not vote yet: it {lag}", "", WARNING, FindingKind.NO_VOTE, name)


def _lag_finding(facts: _ClusterSummary, name: str, lag: str) -> Finding:
    to_do = "If this does not end, check whether its disk or its network is slow"
    needs_snapshot = facts.leader is not None and name in facts.leader.copying
    if needs_snapshot and name in facts.low:
        lag = "needs disk space for the leader's snapshot, and keeps its old messages until all new ones have arrived"
        to_do = (
            "If this does not end, enlarge its volume, or replace the node: start it on an empty data directory with "
            "the option `--replace`"
        )
    return Finding(f"it is not up to date: it {lag}", to_do, WARNING, FindingKind.BEHIND, name)


def _check_lost_entries(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield nodes that had committed entries which the majority has lost."""
    for node, lost in {status.lost.node or status.node: status.lost for status in facts.answered if status.lost}.items():
        found = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(lost.found_ms / 1000))
        what = (
            f"the cluster has lost writes that it had acknowledged: entries {lost.first} to {lost.last} of the log.  Only this "
            f"node still had them when it came back ({found}), and the others had gone on without them"
        )
        to_do = "Probably an old copy of a data directory was restored on another node: replace that node.  " + (
            f"A copy of this node's files with the lost writes is in {lost.kept}: delete that directory when you do not need it "
            "any more"
            if lost.kept
            else "To end this warning, run `coord status --clear-lost-writes`"
        )
        if (missing := lost.last - max(status.commit_index for status in facts.answered)) > 0:
            what += f".  Commands wait until the leader has written {missing} empty entries, so that no fencing token is used again"
        yield Finding(what, to_do, WARNING, FindingKind.LOST_ENTRIES, node)


def _check_certificates(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield certificates that expire soon: clients and other nodes could not connect any more."""
    for status in facts.answered:
        ends_ms = status.certificate_ends_ms
        if ends_ms >= 0 and ends_ms - facts.now_ms <= CERTIFICATE_DAYS * 86_400_000:
            day = time.strftime("%Y-%m-%d", time.gmtime(ends_ms / 1000))
            yield Finding(f"its certificate expires on {day}", "Install a new one", NOTICE, FindingKind.CERTIFICATE, status.node)


def _check_tokens(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield access tokens that expire soon, or have just expired.  Nodes have the same ones, so one report is enough."""
    leader_first = sorted(facts.answered, key=lambda status: status is not facts.leader)
    expiring = next(filter(None, (status._expiring_tokens for status in leader_first)), None)
    if expiring is None:
        return
    for token in expiring.named:
        what = f"the access token {token.name!r} (role {token.role}) {_describe_expiry(token.expires_ms, facts.now_ms)}"
        yield Finding(what, _token_advice(token, facts.now_ms), NOTICE, FindingKind.TOKEN)
    if expiring.unnamed:
        noun = "other access token" if expiring.named else "access token"
        subject = f"one {noun}" if expiring.unnamed == 1 else f"{expiring.unnamed} {noun}s are near their expiry: the first"
        what = f"{subject} {_describe_expiry(expiring.first_unnamed_ms, facts.now_ms)}"
        yield Finding(what, "An administrator sees which with `coord access ls`", NOTICE, FindingKind.TOKEN)


def _describe_expiry(expires_ms: int, now_ms: int) -> str:
    when = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(expires_ms // 1000))
    if expires_ms <= now_ms:
        return f"expired on {when}, so the nodes refuse its clients"
    return f"expires on {when}, and the nodes then disconnect its clients"


def _token_advice(token: TokenExpiry, now_ms: int) -> str:
    command = "coord tokens" if token.source == IN_FILE else "coord access"
    expiry = "90d" if token.role in ROLES_OF_PEOPLE else "never"
    advice = f"If it is still needed, run `{command} add {token.name} --expires {expiry}`"
    if token.expires_ms <= now_ms:
        advice += ", and give its clients the new token"
    advice += f".  Otherwise, run `{command} revoke {token.name}`"
    if token.source == IN_FILE:
        advice += ".  Then copy the access file to all nodes"
    return advice


def _check_clocks(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield a warning if the nodes' clocks differ widely."""
    clocks = sorted((status.clock_ms, status.node) for status in facts.answered)
    if clocks and (ms := clocks[-1][0] - clocks[0][0]) > CLOCKS_MS_MAX:
        what = (
            f"the clock of {clocks[-1][1]} is {show_duration(ms // 1000)} ahead of that of {clocks[0][1]}, so access tokens and "
            "certificates expire at the wrong time"
        )
        yield Finding(what, "Let all machines set their clocks by NTP", WARNING, FindingKind.CLOCKS)


def _check_unloaded_files(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield nodes that keep using old access tokens or certificates, because the new files are damaged."""
    for status in facts.answered:
        if status.unused_files:
            what = f"it goes on with its old tokens or certificates, because changed files cannot be used: {status.unused_files}"
            to_do = "Correct the files.  Until then, a revoked token may still work, and the node may not start again"
            yield Finding(what, to_do, WARNING, FindingKind.UNUSED_FILES, status.node)


_RESTART_ADVICE = "A rolling restart may go on despite this warning"
_FAILOVER_RISK = "But unless the next leader has room for all programs, refused programs can take the connections of lock holders"


def _check_connections(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield nodes that are at or near their limit of client connections.

    Only a full leader is a warning.  Another node that is full still tells programs which node leads.
    """
    to_do = "Close some clients, or raise limits.client_connections_max"
    for status in facts.answered:
        count, most = status.connections, status.connections_max
        is_full = count - facts.asking_connections >= most
        if is_full and status is facts.leader:
            what = f"it has its maximum of {most} client connections, so new programs get no session"
            yield Finding(what, f"{to_do}.  {_RESTART_ADVICE}.  {_FAILOVER_RISK}", WARNING, FindingKind.CONNECTIONS, status.node)
        elif count >= most * NEARLY_FULL_SHARE:
            what = f"it has {count} client connections.  From {most} on, more programs get no session"
            yield Finding(what, to_do, NOTICE, FindingKind.CONNECTIONS, status.node)


def _check_sessions(facts: _ClusterSummary) -> Iterator[Finding]:
    """Yield a cluster that is at or near its limit of sessions.  The leader has the newest count."""
    counting = facts.answered if facts.leader is None else (facts.leader,)
    count = max((status.sessions for status in counting), default=0)
    to_do = "Close some clients, or split the cluster (docs/limits.md)"
    if count >= SESSIONS_MAX:
        what = f"the cluster has its maximum of {SESSIONS_MAX} sessions, so new programs get no session"
        yield Finding(what, f"{to_do}.  {_RESTART_ADVICE}", WARNING, FindingKind.SESSIONS)
    elif count >= SESSIONS_MAX * NEARLY_FULL_SHARE:
        what = f"the cluster has {count} sessions.  From {SESSIONS_MAX} on, more programs get no session"
        yield Finding(what, to_do, NOTICE, FindingKind.SESSIONS)


#: All health checks, in the order in which problems of the same severity are shown.
_CHECKS: tuple[Callable[[_ClusterSummary], Iterator[Finding]], ...] = (
    _check_availability,
    _check_database_settings,
    _check_foreign_nodes,
    _check_node_copies,
    _check_nodes_down,
    _check_routes,
    _check_unreachable_peers,
    _check_disks,
    _check_slow_disks,
    _check_replica_states,
    _check_lost_entries,
    _check_fault_tolerance,
    _check_long_outages,
    _check_certificates,
    _check_tokens,
    _check_clocks,
    _check_unloaded_files,
    _check_connections,
    _check_sessions,
    _check_old_releases,
    _check_access_files,
    _check_standbys,
)
