"""The metrics of a node, in the text format of Prometheus.

Names and units follow its conventions: base units, and `_total` for counters.  The metrics of a node contain no names of locks or
clients, so the number of series is small.
"""

from collections.abc import Iterator, Mapping, Sequence

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

from coord_core.health.report import entries_behind
from coord_core.health.verdict import Verdict
from coord_core.server.loop_stats import Histogram
from coord_core.server.monitoring.report import Activity, Report, TopicReport

_DISK_SPACE_LEVELS = {"ample": 0, "low": 1, "full": 2}


def node_metrics(report: Report, accept: str) -> tuple[bytes, str]:
    """Return the metrics of a node and its process, with their content type: OpenMetrics if the client accepts it."""
    registry = CollectorRegistry()
    registry.register(_NodeCollector(report))
    ProcessCollector(registry=registry)
    return _render_metrics(registry, accept)


def topic_metrics(report: TopicReport, accept: str) -> tuple[bytes, str]:
    """Return the metrics of topics.  Their labels have the topics' names."""
    registry = CollectorRegistry()
    registry.register(_TopicCollector(report))
    return _render_metrics(registry, accept)


def _render_metrics(registry: CollectorRegistry, accept: str) -> tuple[bytes, str]:
    encode, content_type = choose_encoder(accept)
    return encode(registry), content_type


class _NodeCollector(Collector):
    def __init__(self, report: Report) -> None:
        self._report = report

    def collect(self) -> Iterator[Metric]:
        is_formed = self._report.verdict is not None
        yield _gauge("coord_formed", "1 if the node belongs to a cluster.", is_formed)
        yield _histogram("coord_storage_write_seconds", "Duration of write transactions on the node's disk.", self._report.writes)
        hung_s = self._report.disk_hangs_s
        yield _gauge("coord_storage_hung_seconds", "How long the node's disk has not answered; 0 if it answers.", hung_s)
        if (ends := self._report.certificate_ends) is not None:
            yield _gauge(
                "coord_tls_certificate_expiry_timestamp_seconds", "When the node's certificate expires, in Unix time.", ends
            )
        yield _labelled_gauge(
            "coord_access_token_expiry_timestamp_seconds",
            "When the first access token with this role expires, in Unix time.",
            [({"token_role": role}, ms / 1000) for role, ms in sorted(self._report.token_expiries_ms.items())],
        )
        if (standbys := self._report.standbys) is not None:
            yield _gauge("coord_standbys", "Number of nodes that can take over; only on the owner of a database.", standbys)
        if self._report.verdict is not None:
            yield _labelled_gauge(
                "coord_findings",
                "What is wrong with the cluster, as far as this node knows.",
                _health_problem_samples(self._report.verdict),
            )
        if self._report.activity is not None:
            yield from _consensus_metrics(self._report.activity, has_followers=self._report.standbys is None)
            yield from _state_metrics(self._report.activity)
            yield from _capacity_metrics(self._report.activity)
            yield from _disk_metrics(self._report.activity)
            yield from _client_metrics(self._report.activity)


def _health_problem_samples(verdict: Verdict) -> Sequence[tuple[dict[str, str], float]]:
    """Return a sample for each finding.  The texts are in `coord status`: they may change with each scrape."""
    samples: list[tuple[dict[str, str], float]] = []
    for each in verdict.for_programs:
        labels = {"kind": each.kind, "level": each.level.name.lower(), "about": each.node}
        if each.setting:
            labels["setting"] = each.setting
        if (labels, 1) not in samples:  # Prometheus refuses two samples with the same labels
            samples.append((labels, 1))
    return samples


class _TopicCollector(Collector):
    def __init__(self, report: TopicReport) -> None:
        self._report = report

    def collect(self) -> Iterator[Metric]:
        topics = self._report.topics.items()
        published = CounterMetricFamily("coord_topic_messages", "Number of published messages.", labels=("topic",))
        for path, topic in topics:
            published.add_metric((path,), topic.end)
        yield published
        sizes = [({"topic": path}, topic.bytes) for path, topic in topics]
        yield _labelled_gauge("coord_topic_size_bytes", "Size of the stored messages.", sizes)
        lags = [({"topic": path, "group": group.name}, group.lag) for path, topic in topics for group in topic.groups]
        yield _labelled_gauge(
            "coord_topic_lag_messages", "Number of stored messages that a consumer group has not processed.", lags
        )
        missed = [({"topic": path, "group": group.name}, group.missed) for path, topic in topics for group in topic.groups]
        yield _labelled_gauge(
            "coord_topic_missed_messages",
            "Number of messages that were deleted before a consumer group had processed them.",
            missed,
        )
        yield _gauge("coord_topics_left_out", "1 if there are more topics than in this list.", self._report.more)


def _consensus_metrics(activity: Activity, *, has_followers: bool) -> Iterator[Metric]:
    status, stats = activity.status, activity.stats
    leads = status.role == "leader"
    names = {"node": status.node, "cluster": status.cluster_id, "version": status.version}
    yield _labelled_gauge("coord_node_info", "Name, cluster and release of the node.", [(names, 1)])
    yield _gauge("coord_raft_is_leader", "1 if this node is the leader.", leads)
    yield _gauge("coord_raft_has_leader", "1 if this node knows a leader.", bool(status.leader))
    yield _gauge("coord_raft_is_voter", "1 if this node is a voter.", status.votes)
    yield _gauge("coord_raft_term", "Present Raft term.", status.term)
    yield _gauge("coord_raft_voters", "Number of voters in the cluster.", len(status.voters))
    yield _gauge("coord_raft_last_index", "Index of the last log entry.", status.last_index)
    yield _gauge("coord_raft_commit_index", "Index of the last committed log entry.", status.commit_index)
    yield _gauge("coord_raft_applied_index", "Index of the last log entry that this node has applied.", status.applied_index)
    others = [member for member in status.members if member.name != status.node]
    reached = [({"peer": each.name}, each.name not in status.unreached) for each in others]
    yield _labelled_gauge("coord_raft_peer_reachable", "1 if this node can connect to the other node.", reached)
    if leads and has_followers:
        known = [(it.name, entries_behind(status, it)) for it in others]
        lags = [({"peer": name}, lag) for name, lag in known if lag is not None]
        yield _labelled_gauge(
            "coord_raft_peer_lag_entries", "Number of log entries that a node does not have yet; only on the leader.", lags
        )
    yield _counter("coord_raft_leader_changes", "Number of times that this node has seen a new leader.", stats.leader_changes)
    yield _counter(
        "coord_raft_invalid_messages", "Number of Raft messages that this node has dropped as invalid.", stats.invalid_messages
    )
    yield _histogram("coord_raft_commit_seconds", "Time until an entry of the leader's log is committed; a sample.", stats.commits)
    yield _histogram("coord_loop_lateness_seconds", "Delay of the node's event loop.", stats.lateness)


def _state_metrics(activity: Activity) -> Iterator[Metric]:
    status = activity.status
    yield _gauge(
        "coord_state_missing", "1 while the node gets the leader's state, because its own was wrong.", bool(status.healing)
    )
    yield _counter(
        "coord_states_replaced",
        "Number of times that the node has replaced a wrong state with the leader's.",
        status.states_replaced,
    )


def _capacity_metrics(activity: Activity) -> Iterator[Metric]:
    used = {kind: capacity.used for kind, capacity in activity.capacities.items()}
    limits = {kind: capacity.limit for kind, capacity in activity.capacities.items()}
    yield _gauge_by_kind("coord_capacity_used", "Amount that the cluster stores, such as the number of values.", used)
    yield _gauge_by_kind("coord_capacity_max", "Amount that the cluster can store; it refuses requests for more.", limits)
    messages, size = activity.pending_usage
    yield _gauge("coord_pending_messages", "Number of messages of pending calls that the cluster stores.", messages)
    yield _gauge("coord_pending_bytes", "Size of the messages of pending calls that the cluster stores.", size)


def _disk_metrics(activity: Activity) -> Iterator[Metric]:
    status = activity.status
    yield _gauge("coord_storage_size_bytes", "Size of the node's database.", status.storage_bytes)
    if status.disk:
        yield _gauge("coord_storage_free_bytes", "Free space on the node's disk and in its database file.", status.disk_free_bytes)
        yield _gauge("coord_storage_runs_low", "1 if the node's disk is low or full, or will be low soon.", status.disk_runs_low)
        yield _gauge("coord_storage_shortage", "Disk space of the node: 0 enough, 1 low, 2 full.", _DISK_SPACE_LEVELS[status.disk])
    yield _gauge(
        "coord_commands_refused",
        "1 if this leader refuses new commands, because too many disks are full or hang.",
        bool(status.refuses),
    )


def _client_metrics(activity: Activity) -> Iterator[Metric]:
    status, stats = activity.status, activity.stats
    yield _gauge("coord_connections", "Number of clients that are connected to this node.", status.connections)
    yield _gauge("coord_connections_max", "Number of clients that this node accepts.", status.connections_max)
    yield _gauge("coord_sessions", "Number of sessions in the cluster.", status.sessions)
    yield _gauge_by_kind("coord_resources", "Number of resources in use, such as held locks and topics.", activity.names)
    yield _gauge_by_kind("coord_waiters", "Number of requests that wait for a resource, such as a lock.", activity.waiters)
    ended = CounterMetricFamily("coord_sessions_ended", "Number of sessions that were closed or have expired.", labels=("how",))
    for how in ("closed", "expired"):
        ended.add_metric((how,), stats.sessions_ended[how])
    yield ended
    yield _counter("coord_locks_broken", "Number of locks that operators have broken.", stats.locks_broken)


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(name, text, value=float(value))


def _counter(name: str, text: str, value: int) -> Metric:
    return CounterMetricFamily(name, text, value=value)


def _gauge_by_kind(name: str, text: str, numbers: Mapping[str, int]) -> Metric:
    return _labelled_gauge(name, text, [({"kind": kind}, number) for kind, number in sorted(numbers.items())])


def _labelled_gauge(name: str, text: str, samples: Sequence[tuple[dict[str, str], float]]) -> Metric:
    family = Metric(name, text, "gauge")
    for labels, value in samples:
        family.add_sample(name, labels, float(value))
    return family


def _histogram(name: str, text: str, durations: Histogram) -> Metric:
    buckets = [("+Inf" if bound == float("inf") else str(bound), number) for bound, number in durations.buckets()]
    return HistogramMetricFamily(name, text, buckets=buckets, sum_value=durations.total_s)
