"""Describes this package to Airflow, without importing the modules that it names.

Airflow imports some of them to check them, so it gets only those that work in its release.
"""

from importlib.metadata import version
from typing import Any

from coord_airflow.compat import AIRFLOW, OPERATORS, WATCHERS

_NAME = "coord"


def get_provider_info() -> dict[str, Any]:
    info: dict[str, Any] = {**_COMMON, "versions": [version("coord-core")]}
    if AIRFLOW >= OPERATORS:
        info |= _OF_OPERATORS
    if AIRFLOW >= WATCHERS:
        info |= _OF_WATCHERS
    return info


def _modules(*names: str) -> list[dict[str, Any]]:
    return [{"integration-name": _NAME, "python-modules": [f"coord_airflow.{name}" for name in names]}]


def _field(label: str, description: str, kind: str = "string") -> dict[str, Any]:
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
        "ttl": _field("Session TTL", "Time until a lock is free after its process is gone, such as 15s."),
        "timeout": _field("Timeout", "Time to wait for an answer of the cluster, such as 10s."),
        "trust": _field("Trusted key", "The value of `trust` in the cluster's URL.  Turns TLS on."),
        "tls": _field("TLS", "Encrypt the connection.  Each of the files below turns this on as well.", "boolean"),
        "ca": _field("CA file", "Path of the nodes' certificate authority, in PEM.  Empty: the system's authorities."),
        "cert": _field("Certificate file", "Path of a client certificate, in PEM, if a proxy in front of the nodes requires one."),
        "key": _field("Key file", "Path of the key of that certificate, in PEM."),
    },
}


def _option(description: str, example: str) -> dict[str, Any]:
    return {"description": description, "version_added": None, "type": "string", "example": example, "default": ""}


_OPTIONS = {
    "deployment": _option(
        "Name of this Airflow deployment; no other deployment on the same cluster and namespace may have it.  Tasks that take"
        " locks, lead or publish need it, because two deployments may run the same DAG with the same run id.",
        "prod-eu",
    ),
    "events_topic": _option(
        "Topic to which Airflow publishes the starts and ends of DAG runs and tasks.  Empty: none.", "/airflow/events"
    ),
}

_COMMON = {
    "package-name": "coord-core",
    "name": _NAME,
    "description": "Distributed locks, leader elections and durable topics for DAGs, also across Airflow deployments.",
    "integrations": [{"integration-name": _NAME, "tags": ["service"]}],
    "hooks": _modules("hooks.coord"),
    "connection-types": [_CONNECTION],
    "config": {"coord": {"description": "The name of this Airflow deployment, and the topic for its events.", "options": _OPTIONS}},
}

_OF_OPERATORS = {
    "operators": _modules("operators.leader", "operators.lock", "operators.semaphore", "operators.topic"),
    "sensors": _modules("sensors.leader", "sensors.lock", "sensors.semaphore", "sensors.topic"),
    "triggers": _modules("triggers.leader", "triggers.lock", "triggers.semaphore", "triggers.topic"),
    "extra-links": ["coord_airflow.links.StatusLink"],
}

_OF_WATCHERS = {
    "triggers": _modules("triggers.leader", "triggers.lock", "triggers.semaphore", "triggers.topic", "triggers.watch"),
    "queues": ["coord_airflow.queues.topic.CoordMessageQueueProvider"],
}
