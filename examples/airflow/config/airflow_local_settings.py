"""The cluster policy of both deployments: it puts a `LeaderSensor` before each DAG."""

from coord_airflow.policy import leader_only

# A real deployment needs only the first argument.  The demo starts each run by hand in both, and uses shorter timeouts.
dag_policy = leader_only("/airflow/leader", unscheduled_timeout=None, mode="poke", poke_interval=1)
