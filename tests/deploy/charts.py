"""Renders the Helm chart with Helm itself, which `make test-more` installs."""

import contextlib
import functools
import io
import subprocess
from pathlib import Path
from typing import Any

import yaml

from coord_core.cli.exits import Exit
from coord_core.cli.main import run
from tests.support.programs import missing

ROOT = Path(__file__).resolve().parent.parent.parent
CHART = ROOT / "deploy" / "helm" / "coord"
TOOLS = ROOT / "build" / "deploy-tools" / "bin"

#: The name of the Helm release in these tests, and its namespace.
RELEASE, NAMESPACE = "coord", "locks"
SECRET = {"clusterSecret": "coord"}
#: Chart values for TLS with the user's own certificate authority.
SECURE = {"tokenSecret": "coord-token", "tls": {"issuer": {"name": "authority"}}}
#: Every value that the chart knows, each different from its default.
FULL = {
    **SECRET,
    **SECURE,
    "accessSecret": "coord-access",
    "antiAffinity": "required",
    "console": {"replicas": 2, "rootPath": "/coord", "secret": "console"},
    "image": {"repository": "registry.example.com/coord", "tag": "mine", "pullPolicy": "Always"},
    "imagePullSecrets": [{"name": "registry"}],
    "nodeSelector": {"disk": "ssd"},
    "podAnnotations": {"example.com/team": "platform"},
    "priorityClassName": "high",
    "prometheus": {"enabled": True, "labels": {"release": "monitoring"}},
    "settings": {"raft.heartbeat": "100ms", "audit_topic": "/audit", "snapshots.entries": 1000000},
    "storage": {"size": "20Gi", "className": "fast"},
    "tolerations": [{"key": "coord", "operator": "Exists"}],
    "topologySpreadConstraints": [{"topologyKey": "rack", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}],
    "updateStrategy": "OnDelete",
}
#: Like `FULL`, for nodes without volumes.
FULL_ENGINE = {
    **{key: value for key, value in FULL.items() if key not in ("storage", "updateStrategy")},
    "engine": {"secret": "database", "podDomain": "locks.pod"},
    "replicas": 6,
}


def init(*hosts: str) -> dict[str, str]:
    """Return the variables that `coord init` prints."""
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        assert run(["init", *hosts]) == Exit.OK
    return dict(line.split("=", 1) for line in printed.getvalue().splitlines())


def tool(name: str, *arguments: object, text: str = "") -> subprocess.CompletedProcess[str]:
    """Run a program that only the tests of this folder need."""
    program = TOOLS / name
    if not program.exists():
        missing(name, "setup-more")
    return subprocess.run([program, *map(str, arguments)], input=text, capture_output=True, text=True, check=False)


def template(release: str = RELEASE, /, **values: Any) -> subprocess.CompletedProcess[str]:
    """Run `helm template`, which needs no Kubernetes cluster."""
    return _cached_template(release, yaml.safe_dump(values))


@functools.cache
def _cached_template(release: str, values: str) -> subprocess.CompletedProcess[str]:
    return tool("helm", "template", release, CHART, "--namespace", NAMESPACE, "--values", "-", text=values)


def render(release: str = RELEASE, /, **values: Any) -> dict[str, dict[str, Any]]:
    """Return the objects of the chart by kind and name: "Service/coord"."""
    made = template(release, **values)
    assert made.returncode == 0, made.stderr
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in yaml.safe_load_all(made.stdout) if each}
