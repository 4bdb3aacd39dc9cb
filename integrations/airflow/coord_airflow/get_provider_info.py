"""Describes this package to Airflow, without importing the modules that it names.

Rule: it imports nothing of Airflow, which may call `get_provider_info` before its own import has ended.
"""

from importlib.metadata import version
from typing import Any

_NAME = "coord"


def get_provider_info() -> dict[str, Any]:
    return {**_INFO, "versions": [version("coord-core")]}


def _describe_modules(*names: str) -> list[dict[str, Any]]:
    return [{"integration-name": _NAME, "python-modules": [f"coord_airflow.{name}" for name in names]}]


def _describe_field(label: str, description: str, kind: str = "string") -> dict[str, Any]:
    return {"label": label, "schema": {"type": [kind, "null"]}, "description": description}


_CONNECTION = {
    "connection-type": "coord",
    "hook-class-name": "coord_airflow.hooks.coord.CoordHook",
    "hook-name": _NAME,
    "ui-field-behaviour": {
        "hidden-fields": ["login", "extra"],
        "relabeling": {"host": "Nodes", "schema": "Namespace", "password": "Token"},
        "placeholders": {
            "host": "h1:7400,h2:7400,h3:7400",
            "port": "7400 (for nodes that are listed without a port)",
            "schema": "airflow",
            "password": "the cluster's token, if it has one",
        },
    },
    "conn-fields": {
        "ttl": _describe_field("Session TTL", "Time until a lock is free after its process is gone, such as 15s."),
        "timeout": _describe_field("Timeout", "Time to wait for an answer of the cluster, such as 10s."),
        "trust": _describe_field("Trusted key", "The value of `trust` in the cluster's URL.  Turns TLS on."),
        "tls": _describe_field("TLS", "Encrypt the connection.  Each of the files below turns this on as well.", "boolean"),
        "ca": _describe_field("CA file", "Path of the nodes' certificate authority, in PEM.  Empty: the system's authorities."),
        "cert": _describe_field(
            "Certificate file", "Path of a client certificate, in PEM, if a proxy in front of the nodes requires one."
        ),
        "key": _describe_field("Key file", "Path of the key of that certificate, in PEM."),
    },
}


def _describe_option(description: str, example: str) -> dict[str, Any]:
    return {"description": description, "version_added": None, "type": "string", "example": example, "default": ""}


_OPTIONS = {
    "deployment": _describe_option(
        "Name of this Airflow deployment; no other deployment on the same cluster and namespace may have it.  Tasks that take"
        " locks, lead or publish need it, because two deployments may run the same DAG with the same run id.",
        "prod-eu",
    ),
    "election": _describe_option(
        "Election of an active and a standby deployment.  If it is set, each DAG starts with a LeaderSensor, and runs only while"
        " this deployment leads.  Each deployment then needs `coord airflow-agent`.  Empty: none.",
        "/airflow/leader",
    ),
    "events_topic": _describe_option(
        "Topic to which Airflow publishes the starts and ends of DAG runs and tasks.  Empty: none.", "/airflow/events"
    ),
}

_INFO = {
    "package-name": "coord-core",
    "name": _NAME,
    "description": "Distributed locks, leader elections and durable topics for DAGs, also across Airflow deployments.",
    "integrations": [{"integration-name": _NAME, "tags": ["service"]}],
    "hooks": _describe_modules("hooks.coord"),
    "connection-types": [_CONNECTION],
    "config": {"coord": {"description": "The name, election and event topic of this Airflow deployment.", "options": _OPTIONS}},
    "operators": _describe_modules("operators.leader", "operators.lock", "operators.semaphore", "operators.topic"),
    "sensors": _describe_modules("sensors.leader", "sensors.lock", "sensors.semaphore", "sensors.topic"),
    "extra-links": ["coord_airflow.links.StatusLink"],
    "triggers": _describe_modules("triggers.leader", "triggers.lock", "triggers.semaphore", "triggers.topic", "triggers.watch"),
    "queues": ["coord_airflow.queues.topic.CoordMessageQueueProvider"],
}
