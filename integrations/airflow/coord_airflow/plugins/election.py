"""Applies the policy `leader_only` to each DAG if `[coord] election` is set.

Rule: each process of Airflow loads this module while Airflow is still being imported.  So it imports the policy only to apply it.
"""

from typing import Any

from airflow.policies import hookimpl


class ElectionPolicy:
    """Airflow calls it after the `dag_policy` of `airflow_local_settings.py`, whose sensor for the same election then stays."""

    @staticmethod
    @hookimpl
    def dag_policy(dag: Any) -> None:
        from airflow.sdk import conf

        if election := conf.get("coord", "election", fallback=""):
            from coord_airflow.policy import leader_only

            leader_only(election)(dag)
