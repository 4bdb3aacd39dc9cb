"""Queries and commands for operators.

`status`, `listing`, `access`, `airflow_agents` and `airflow_claims` ask the cluster.  `oneshot` changes it without a session.
"""
