# Alert rules for Prometheus.  Load them with `rule_files: [alerts.yml]`.  Scrape each cluster as a separate job.  The names of the
# jobs must begin with coord, but not with coordinat, as those of other programs do.
# The severity is critical if the cluster does not work or has lost data, and otherwise warning.  Each alert keeps the label
# namespace, if there is one: in Kubernetes, Alertmanager routes by it.
groups:
  - name: coord
    rules:
      - alert: CoordNodeDown
        expr: up{job=~"coord.*", job!~"coordinat.*"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer: start it again, with its data directory if it has one"

      - alert: CoordNoLeader
        expr: max by (namespace, job) (coord_formed) == 1 unless on (namespace, job) max by (namespace, job) (coord_raft_has_leader) == 1
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "Nobody can get a lock in {{ $labels.job }}, because the cluster has no leader. `coord status` says which nodes are missing"

      - alert: CoordNoNodeToSpare
        expr: >-
          max by (namespace, job) (coord_findings{kind="no_spare_node"} and on (namespace, job, instance) coord_raft_is_leader == 1) > 0
          and on (namespace, job) max by (namespace, job) (coord_raft_voters) > 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "If one more node fails, the cluster {{ $labels.job }} stops. `coord status` says which nodes cannot replace another one"

      - alert: CoordNoStandby
        expr: coord_standbys == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "If {{ $labels.instance }} fails, the cluster {{ $labels.job }} stops, because no node stands by: start another one"

      - alert: CoordPeerUnreachable
        expr: coord_raft_peer_reachable == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot reach the node {{ $labels.peer }}: check the network, and whether the node is running"

      - alert: CoordNodeBehind
        expr: max by (namespace, job, about) (coord_findings{kind=~"node_behind|no_vote"}) > 0 or coord_raft_peer_lag_entries > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            {{ or $labels.about $labels.peer }} is not up to date, and does not catch up: check whether its disk or its network is slow

      - alert: CoordDatabaseDown
        expr: max by (namespace, job) (coord_findings{kind="no_database"}) > 0
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "Nobody can get a lock in {{ $labels.job }}, because its database does not answer: check the database"

      - alert: CoordDatabaseUnsafe
        expr: max by (namespace, job, setting) (coord_findings{kind="unsafe_database"}) > 0
        labels: { severity: critical }
        annotations:
          summary: >-
            Nobody can get a lock in {{ $labels.job }}, because a setting of its database is unsafe ({{ $labels.setting }}).
            `coord status` says how to correct it

      - alert: CoordDatabaseSetting
        expr: max by (namespace, job, setting) (coord_findings{kind="database_setting"}) > 0
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: >-
            A setting of the database puts {{ $labels.job }} at risk ({{ $labels.setting }}). `coord status` says why, and how to
            correct it

      - alert: CoordLeaderChanges
        expr: increase(coord_raft_leader_changes_total[15m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has seen {{ $value }} changes of the leader in 15 minutes: check for overloaded machines and network failures"

      - alert: CoordStateDiffered
        expr: coord_state_missing > 0 or increase(coord_states_replaced_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: >-
            The state of {{ $labels.instance }} differed from the state of a majority. The node replaces it with the leader's.
            Check its memory and its disk, and that all nodes run the same release

      - alert: CoordWritesLost
        expr: coord_findings{kind="lost_entries"} > 0
        labels: { severity: critical }
        annotations:
          summary: >-
            The cluster has lost writes that it had acknowledged, probably because an old copy of a data directory was restored.
            `coord status` says which, and what to do

      - alert: CoordDiskLow
        expr: coord_storage_runs_low > 0 or coord_storage_shortage > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running out of disk space. Free some, or let topics keep less, before the cluster refuses new commands"

      - alert: CoordCommandsRefused
        expr: coord_commands_refused > 0
        labels: { severity: critical }
        annotations:
          summary: "The cluster refuses new commands, because too many nodes have full disks, or disks that do not answer. `coord status` names them"

      - alert: CoordDiskHangs
        expr: coord_storage_hung_seconds > 0
        labels: { severity: warning }
        annotations:
          summary: "The disk or the database of {{ $labels.instance }} has not answered for {{ $value }} s: check it"

      - alert: CoordDiskSlow
        expr: histogram_quantile(0.99, rate(coord_storage_write_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The disk or the database of {{ $labels.instance }} is slow: one of a hundred writes takes {{ $value }} s or longer"

      - alert: CoordDiskStaysSlow
        expr: max by (namespace, job, about) (coord_findings{kind="disk_slow"}) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: >-
            Each write to the disk or the database of {{ $labels.about }} takes 0.2 s or longer, so commands and a failover may take
            seconds: check its load and its I/O limits

      - alert: CoordMessagesMissed
        expr: max by (namespace, job, topic, group) (delta(coord_topic_missed_messages[15m])) > 0
        labels: { severity: critical }
        annotations:
          summary: >-
            {{ $value }} messages of the topic {{ $labels.topic }} were deleted before the consumer group {{ $labels.group }} had
            processed them: check its consumer, and the limits of the topic. If nobody reads as this group any more, remove it with
            `coord topic forget TOPIC GROUP`

      - alert: CoordPublishedOnceFull
        expr: max by (namespace, job) (coord_resources{kind="once"}) > 3200000
        labels: { severity: warning }
        annotations:
          summary: >-
            The cluster remembers {{ $value }} messages published with `once`, and has room for 4 million. Then it refuses new ones.
            Publish with a shorter `once_ttl`

      - alert: CoordCapacityNearLimit
        expr: max by (namespace, job, kind) (coord_capacity_used / coord_capacity_max) > 0.8
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: >-
            The cluster {{ $labels.job }} uses {{ $value | humanizePercentage }} of its capacity for {{ $labels.kind }}. At the limit,
            it refuses new ones. Delete unused data, or store it with a shorter TTL (for Airflow's claims: `claim_ttl`)

      - alert: CoordClientsNearLimit
        expr: coord_connections > 0.9 * coord_connections_max
        labels: { severity: warning }
        annotations:
          summary: >-
            {{ $labels.instance }} has {{ $value }} clients. At limits.client_connections_max, more programs get no session: close some
            clients, or raise the limit

      - alert: CoordFilesUnusable
        expr: coord_findings{kind=~"unused_files|cannot_take_over"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            A secret, token file, access file or certificate of {{ $labels.instance }} is wrong, so the node may not take over or
            start again. `coord status` says what to correct

      - alert: CoordCertificateEnds
        expr: coord_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within two weeks. Renew it"

      - alert: CoordTokenExpires
        expr: min by (namespace, job, token_role) (coord_access_token_expiry_timestamp_seconds) - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: >-
            An access token with the role {{ $labels.token_role }} in {{ $labels.job }} expires within two weeks, or has just expired.
            Replace or revoke it: `coord status` with an administrator's URL names it

  # These need the console's /metrics, as a job of its own.
  - name: coord-tasks
    rules:
      - alert: CoordTaskWaitsLong
        expr: >-
          max by (namespace, job, project, limit) (coord_celery_oldest_wait_seconds) > 3600
          or max by (namespace, job, project, queue) (coord_celery_queue_stalled_seconds) > 3600
        labels: { severity: warning }
        annotations:
          summary: >-
            A task has waited for {{ $value | humanizeDuration }} for {{ or $labels.limit $labels.queue }} in {{ $labels.project }}.
            `celery -A APP coord why` says why

      - alert: CoordPeriodicTaskMissed
        expr: max by (namespace, job, project, schedule, entry) (coord_celery_periodic_missed_seconds) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: >-
            The periodic task {{ $labels.entry }} of {{ $labels.schedule }} was due {{ $value | humanizeDuration }} ago, and has not
            succeeded since. The console says why, and can run it now

      - alert: CoordQueueWithoutWorker
        # An empty queue needs no worker.  If the app has no worker at all, the length is not known.
        expr: >-
          max by (namespace, job, project, app, queue) (coord_celery_queue_workers) == 0
          unless max by (namespace, job, project, app, queue) (coord_celery_queue_messages) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The queue {{ $labels.queue }} of {{ $labels.app }} has no worker: start one"

      - alert: CoordLimitPaused
        expr: max by (namespace, job, project, limit) (coord_celery_limit_paused) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The limit {{ $labels.limit }} in {{ $labels.project }} is paused, so its tasks do not start. The console can resume it"

      - alert: CoordTaskKeepsFailing
        # Workers may store a success five minutes late, so keep the 600 s well above that.
        expr: >-
          max by (namespace, job, project, task) (increase(coord_celery_runs_total{outcome="failed"}[10m])) >= 3
          unless max by (namespace, job, project, task) (time() - coord_celery_last_success_timestamp_seconds) < 600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The task {{ $labels.task }} in {{ $labels.project }} fails, and has had no success for ten minutes. The console has the error"

      - alert: CoordBrokerDown
        expr: max by (namespace, job, project, app) (coord_celery_broker_up) == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The workers of {{ $labels.app }} cannot reach their broker, so no task runs: check the broker"

      - alert: CoordWorkProblem
        # Lost or repeated work, a blocked worker, or any error.  For lost_tasks, it fires until the same call has succeeded, or
        # until `celery coord dismiss`.  coord_celery_lost_tasks has the names of the tasks.
        expr: >-
          max by (namespace, job, kind) (
          coord_work_problems{kind=~"lost_calls|lost_tasks|repeated|blocked_worker", level="warning"}
          or coord_work_problems{level="error"}
          ) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "Tasks are lost, run twice or cannot start ({{ $labels.kind }}). The console's first page says which, and what to do"
