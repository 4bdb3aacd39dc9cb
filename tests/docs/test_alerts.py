"""The alert rules and the dashboard that the pages offer, checked by Prometheus itself."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).resolve().parent.parent.parent

#: Test series for several clusters: one without a leader, one that has lost a node and has a learner, and one that is healthy
#: except for a disk that hangs.  Three use a shared database: one without an active node, one without a standby, and one that is
#: healthy.
_CLUSTERS = """
rule_files: [alerts.yml]
tests:
  - interval: 15s
    input_series:
      - { series: 'coord_formed{job="coord-a", instance="1"}', values: 1x40 }
      - { series: 'coord_formed{job="coord-b", instance="1"}', values: 1x40 }
      - { series: 'coord_formed{job="coord-d", instance="1"}', values: 1x40 }
      - { series: 'coord_formed{job="coord-e", instance="1"}', values: 1x40 }
      - { series: 'coord_formed{job="coord-f", instance="1"}', values: 1x40 }
      - { series: 'coord_formed{job="coord-f", instance="2"}', values: 1x40 }
      - { series: 'coord_raft_has_leader{job="coord-e", instance="1"}', values: 1x40 }
      - { series: 'coord_raft_has_leader{job="coord-f", instance="1"}', values: 1x40 }
      - { series: 'coord_standbys{job="coord-e", instance="1"}', values: 0x40 }
      - { series: 'coord_standbys{job="coord-f", instance="1"}', values: 1x40 }
      - { series: 'coord_raft_has_leader{job="coord-a", instance="1"}', values: 0x40 }
      - { series: 'coord_raft_has_leader{job="coord-b", instance="1"}', values: 1x40 }
      - { series: 'coord_raft_has_leader{job="coord-b", instance="2"}', values: 1x40 }
      - { series: 'coord_raft_has_leader{job="coord-c", instance="1"}', values: 1x40 }
      - { series: 'coord_raft_has_leader{job="coord-c", instance="2"}', values: 1x40 }
      - { series: 'coord_raft_has_leader{job="coord-c", instance="3"}', values: 1x40 }
      - { series: 'coord_raft_has_leader{job="coord-b", instance="4"}', values: 1x40 }
      - { series: 'coord_raft_is_voter{job="coord-a", instance="1"}', values: 1x40 }
      - { series: 'coord_raft_is_voter{job="coord-b", instance="1"}', values: 1x40 }
      - { series: 'coord_raft_is_voter{job="coord-b", instance="2"}', values: 1x40 }
      - { series: 'coord_raft_is_voter{job="coord-b", instance="4"}', values: 0x40 }
      - { series: 'coord_raft_is_voter{job="coord-c", instance="1"}', values: 1x40 }
      - { series: 'coord_raft_is_voter{job="coord-c", instance="2"}', values: 1x40 }
      - { series: 'coord_raft_is_voter{job="coord-c", instance="3"}', values: 1x40 }
      - { series: 'coord_raft_voters{job="coord-a", instance="1"}', values: 1x40 }
      - { series: 'coord_raft_voters{job="coord-b", instance="1"}', values: 3x40 }
      - { series: 'coord_raft_voters{job="coord-c", instance="1"}', values: 3x40 }
      - { series: 'coord_findings{job="coord-b", instance="1", kind="no_spare_node", level="notice", about=""}', values: 1x40 }
      - { series: 'coord_findings{job="coord-c", instance="2", kind="no_spare_node", level="notice", about=""}', values: 1x40 }
      - { series: 'coord_raft_is_leader{job="coord-b", instance="1"}', values: 1x40 }
      - { series: 'coord_raft_is_leader{job="coord-c", instance="1"}', values: 1x40 }
      - { series: 'coord_raft_is_leader{job="coord-c", instance="2"}', values: 0x40 }
      - { series: 'coord_findings{job="coord-c", instance="1", kind="node_behind", level="warning", about="n2"}', values: 1x40 }
      - { series: 'coord_findings{job="coord-f", instance="1", kind="no_database", level="error", about=""}', values: 1x40 }
      - { series: 'coord_findings{job="coord-f", instance="2", kind="no_database", level="error", about=""}', values: 1x40 }
      - { series: 'coord_findings{job="coord-d", instance="1", kind="unsafe_database", setting="table_engine"}', values: 1x40 }
      - { series: 'coord_findings{job="coord-e", instance="1", kind="database_setting", setting="fsync"}', values: 1x40 }
      - { series: 'coord_findings{job="coord-e", instance="2", kind="database_setting", setting="fsync"}', values: 1x40 }
      - { series: 'coord_findings{job="coord-e", instance="2", kind="database_setting", setting="access"}', values: 1x40 }
      - series: 'coord_access_token_expiry_timestamp_seconds{job="coord-b", instance="1", token_role="use"}'
        values: 1200000x40
      - series: 'coord_access_token_expiry_timestamp_seconds{job="coord-b", instance="2", token_role="use"}'
        values: 1200000x40
      - series: 'coord_access_token_expiry_timestamp_seconds{job="coord-c", instance="1", token_role="use"}'
        values: 1300000x40
      - { series: 'coord_connections{job="coord-b", instance="1"}', values: 9100x40 }
      - { series: 'coord_connections_max{job="coord-b", instance="1"}', values: 10000x40 }
      - { series: 'coord_connections{job="coord-b", instance="2"}', values: 8900x40 }
      - { series: 'coord_connections_max{job="coord-b", instance="2"}', values: 10000x40 }
      - { series: 'coord_storage_hung_seconds{job="coord-c", instance="1"}', values: 0x30 15 30 45 60 75 90 105 120 135 150 }
      - { series: 'coord_storage_hung_seconds{job="coord-c", instance="2"}', values: 0x40 }
      - { series: 'coord_topic_missed_messages{job="coord-c", instance="1", topic="/orders", group="billing"}', values: 7x30 9x10 }
      - { series: 'coord_topic_missed_messages{job="coord-c", instance="1", topic="/orders", group="mail"}', values: 7x40 }
      - { series: 'coord_resources{job="coord-b", instance="1", kind="once"}', values: 3300000x40 }
      - { series: 'coord_resources{job="coord-b", instance="1", kind="value"}', values: 900000x40 }
      - { series: 'coord_resources{job="coord-c", instance="1", kind="once"}', values: 900000x40 }
      - { series: 'coord_capacity_used{job="coord-b", instance="1", kind="values"}', values: 810000x40 }
      - { series: 'coord_capacity_max{job="coord-b", instance="1", kind="values"}', values: 1000000x40 }
      - { series: 'coord_capacity_used{job="coord-b", instance="2", kind="values"}', values: 810000x40 }
      - { series: 'coord_capacity_max{job="coord-b", instance="2", kind="values"}', values: 1000000x40 }
      - { series: 'coord_capacity_used{job="coord-b", instance="1", kind="value_bytes"}', values: 900x40 }
      - { series: 'coord_capacity_max{job="coord-b", instance="1", kind="value_bytes"}', values: 1000x40 }
      - { series: 'coord_capacity_used{job="coord-b", instance="1", kind="topics"}', values: 10x40 }
      - { series: 'coord_capacity_max{job="coord-b", instance="1", kind="topics"}', values: 10000x40 }
      - { series: 'coord_capacity_used{job="coord-c", instance="1", kind="values"}', values: 790000x40 }
      - { series: 'coord_capacity_max{job="coord-c", instance="1", kind="values"}', values: 1000000x40 }
      - { series: 'coord_celery_queue_workers{job="coord-t", app="a", queue="empty"}', values: 0x40 }
      - { series: 'coord_celery_queue_messages{job="coord-t", app="a", queue="empty"}', values: 0x40 }
      - { series: 'coord_celery_queue_workers{job="coord-t", app="a", queue="filled"}', values: 0x40 }
      - { series: 'coord_celery_queue_messages{job="coord-t", app="a", queue="filled"}', values: 7x40 }
      - { series: 'coord_celery_queue_workers{job="coord-t", app="b", queue="not measured"}', values: 0x40 }
      - { series: 'coord_celery_broker_up{job="coord-t", instance="1", app="a"}', values: 0x40 }
      - { series: 'coord_celery_broker_up{job="coord-t", instance="2", app="a"}', values: 0x40 }
      - { series: 'coord_celery_oldest_wait_seconds{job="coord-t", limit="crm"}', values: 3500+15x40 }
      - { series: 'coord_celery_periodic_missed_seconds{job="coord-t", entry="nightly"}', values: 30+15x40 }
      - { series: 'coord_celery_runs_total{job="coord-t", task="broken", outcome="failed"}', values: 1+1x40 }
      - { series: 'coord_celery_runs_total{job="coord-t", task="flaky", outcome="failed"}', values: 1+1x40 }
      - { series: 'coord_celery_last_success_timestamp_seconds{job="coord-t", task="flaky"}', values: 0+15x40 }
      - { series: 'coord_celery_runs_total{job="coord-t", task="failed long ago", outcome="failed"}', values: 9x40 }
      - { series: 'coord_celery_runs_total{job="coord-t", task="stored late", outcome="failed"}', values: 1+1x40 }
      - { series: 'coord_celery_last_success_timestamp_seconds{job="coord-t", task="stored late"}', values: -300+15x40 }
      - { series: 'coord_work_problems{job="coord-t", instance="1", kind="lost_calls", level="warning"}', values: 1x40 }
      - { series: 'coord_work_problems{job="coord-t", instance="2", kind="lost_calls", level="warning"}', values: 1x40 }
      - { series: 'coord_work_problems{job="coord-t", instance="1", kind="lost_tasks", level="warning"}', values: 1x40 }
      - { series: 'coord_work_problems{job="coord-t", instance="1", kind="repeated", level="warning"}', values: 1x40 }
      - { series: 'coord_work_problems{job="coord-t", instance="1", kind="blocked_worker", level="warning"}', values: 1x40 }
      - { series: 'coord_work_problems{job="coord-t", instance="1", kind="no_beat", level="error"}', values: 1x40 }
      - { series: 'coord_work_problems{job="coord-u", instance="1", kind="no_beat", level="notice"}', values: 1x40 }
      - { series: 'coord_work_problems{job="coord-u", instance="1", kind="backlog", level="warning"}', values: 1x40 }
      - { series: 'coord_work_problems{job="coord-u", instance="1", kind="no_worker", level="error"}', values: _x34 1x6 }
      - { series: 'up{job="coord_g", instance="1"}', values: 0x40 }
      - { series: 'up{job="coordinator-trino", instance="1"}', values: 0x40 }
    promql_expr_test:
      - expr: ALERTS{namespace!="NAMESPACE"}
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="CoordNoLeader", job="coord-a"}', value: 1 }
          - { labels: '{alertname="CoordNoNodeToSpare", job="coord-b"}', value: 1 }
          - { labels: '{alertname="CoordPublishedOnceFull", job="coord-b"}', value: 1 }
          - { labels: '{alertname="CoordCapacityNearLimit", job="coord-b"}', value: 2 }
          - { labels: '{alertname="CoordClientsNearLimit", job="coord-b"}', value: 1 }
          - { labels: '{alertname="CoordDatabaseDown", job="coord-f"}', value: 1 }
          - { labels: '{alertname="CoordDatabaseUnsafe", job="coord-d"}', value: 1 }
          - { labels: '{alertname="CoordDatabaseSetting", job="coord-e"}', value: 2 }
          - { labels: '{alertname="CoordDiskHangs", job="coord-c"}', value: 1 }
          - { labels: '{alertname="CoordNodeBehind", job="coord-c"}', value: 1 }
          - { labels: '{alertname="CoordMessagesMissed", job="coord-c"}', value: 1 }
          - { labels: '{alertname="CoordNoLeader", job="coord-d"}', value: 1 }
          - { labels: '{alertname="CoordTokenExpires", job="coord-b"}', value: 1 }
          - { labels: '{alertname="CoordNoStandby", job="coord-e"}', value: 1 }
          - { labels: '{alertname="CoordNodeDown", job="coord_g"}', value: 1 }
          - { labels: '{alertname="CoordQueueWithoutWorker", job="coord-t"}', value: 2 }
          - { labels: '{alertname="CoordTaskKeepsFailing", job="coord-t"}', value: 1 }
          - { labels: '{alertname="CoordWorkProblem", job="coord-t"}', value: 5 }
          - { labels: '{alertname="CoordBrokerDown", job="coord-t"}', value: 1 }
          - { labels: '{alertname="CoordTaskWaitsLong", job="coord-t"}', value: 1 }
          - { labels: '{alertname="CoordPeriodicTaskMissed", job="coord-t"}', value: 1 }
"""


def test_manual_says_what_to_do_about_every_alert() -> None:
    alerts = re.findall(r"alert: (\w+)", (ROOT / "docs" / "alerts.yml").read_text())
    page = (ROOT / "docs" / "failures.md").read_text()
    assert alerts
    assert [alert for alert in alerts if f"`{alert}`" not in page] == []


def test_every_alert_has_a_severity() -> None:
    """Alertmanager routes by it."""
    groups = yaml.safe_load((ROOT / "docs" / "alerts.yml").read_text())["groups"]
    assert {rule["labels"]["severity"] for group in groups for rule in group["rules"]} == {"warning", "critical"}


@pytest.mark.more
@pytest.mark.parametrize("namespace", ["", "locks"])
@pytest.mark.needs("promtool")
def test_healthy_cluster_does_not_hide_the_alerts_of_another(tmp_path: Path, namespace: str) -> None:
    """In Kubernetes, series have the label namespace, and each alert must keep it."""
    shutil.copy(ROOT / "docs" / "alerts.yml", tmp_path)
    clusters = _CLUSTERS.replace("{job=", '{namespace="NAMESPACE", job=') if namespace else _CLUSTERS
    (tmp_path / "clusters.yml").write_text(clusters.replace("NAMESPACE", namespace))
    run = subprocess.run(["promtool", "test", "rules", tmp_path / "clusters.yml"], capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr


@pytest.mark.more
@pytest.mark.needs("promtool")
def test_prometheus_accepts_the_queries_of_the_dashboard(tmp_path: Path) -> None:
    panels = json.loads((ROOT / "docs" / "dashboard.json").read_text())["panels"]
    queries = [target["expr"].replace("$__rate_interval", "1m") for panel in panels for target in panel["targets"]]
    rules = [{"record": f"query_{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "rules.yml").write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": rules}]}))
    run = subprocess.run(["promtool", "check", "rules", tmp_path / "rules.yml"], capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
