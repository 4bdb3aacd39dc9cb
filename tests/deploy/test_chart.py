"""The Helm chart: Kubernetes accepts what it renders, and it fits the product."""

import os
import re
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from coord_core.config import read_settings
from tests.deploy.charts import CHART, FULL, FULL_ENGINE, ROOT, SECRET, SECURE, init, render, template, tool
from tests.support.programs import program

pytestmark = pytest.mark.more

INSECURE: dict[str, Any] = {"insecure": True}
ENGINES: list[dict[str, Any]] = [
    {**INSECURE, "engine": {"secret": "database"}},
    {**SECURE, "engine": {"url": "postgresql://coord:password@database/coord"}},
    {**SECRET, "engine": {"secret": "database"}},
    FULL_ENGINE,
]


def node_settings(objects: dict[str, dict[str, Any]]) -> dict[str, str]:
    """Return the settings of the pod coord-0, which has the address 10.0.0.5."""
    (pods,) = (each for name, each in objects.items() if name in ("StatefulSet/coord", "Deployment/coord"))
    environment = {"POD_IP": "10.0.0.5", "COORD_NAME": "coord-0"}
    for each in pods["spec"]["template"]["spec"]["containers"][0]["env"]:
        if "value" in each:
            environment[each["name"]] = re.sub(r"\$\((\w+)\)", lambda variable: environment[variable[1]], each["value"])
    return environment


@pytest.mark.parametrize("version", ["1.27", "1.37"])
def test_rendered_chart_has_only_fields_that_kubernetes_knows(version: str) -> None:
    """Each distinct object is checked once."""
    charts = ({**INSECURE, "replicas": 1}, SECRET, {**SECURE, "replicas": 5}, FULL, *ENGINES)
    objects = "---\n".join(sorted({yaml.safe_dump(each) for values in charts for each in render(**values).values()}))
    checked = tool("kubernetes-validate", "--strict", "--no-warn", "--kubernetes-version", version, "-", text=objects)
    assert checked.returncode == 0, checked.stdout + checked.stderr


@pytest.mark.parametrize("values", [INSECURE, SECRET, SECURE, FULL, *ENGINES])
def test_nodes_accept_the_settings_of_the_chart(values: dict[str, Any]) -> None:
    """They are combined with the settings in the image."""
    config, _, faults = read_settings(ROOT / "deploy" / "coord.toml", environ=node_settings(render(**values)))
    assert faults == []
    assert config.has_engine == ("engine" in values)


def test_nodes_on_a_shared_database_need_no_volumes() -> None:
    objects = render(**ENGINES[0])
    assert not any(name.startswith("StatefulSet") for name in objects)
    deployment = objects["Deployment/coord"]["spec"]
    assert deployment["replicas"] == 2
    volumes = deployment["template"]["spec"]["volumes"]
    assert [{*volume} - {"name"} for volume in volumes] == [{"emptyDir"}, {"secret"}]


def test_password_of_the_database_is_only_in_a_secret() -> None:
    objects = render(**SECURE, engine={"url": "postgresql://coord:password@database/coord"})
    assert [name for name, each in objects.items() if "password" in str(each)] == ["Secret/coord-engine"]


def test_pods_restart_when_the_url_of_the_database_changes() -> None:
    one, other = (
        render(**SECURE, engine={"url": f"postgresql://coord:{password}@database/coord"})["Deployment/coord"]["spec"]["template"]
        for password in ("old", "new")
    )
    assert one["metadata"]["annotations"] != other["metadata"]["annotations"]
    assert one["spec"] == other["spec"]


def test_chart_app_version_equals_the_project_version() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == project["version"]


@pytest.mark.parametrize("page", ["deploy/README.md", "docs/running.md", "docs/upgrade.md"])
def test_commands_of_the_manual_install_this_release(page: str) -> None:
    """With the name of the last release, an upgrade would overwrite the environment or the image that is in use."""
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert set(re.findall(r"(?:-m venv /opt/coord-|docker push \S+:)(\S+)", (ROOT / page).read_text())) == {version}


def test_alert_rules_are_those_of_the_manual() -> None:
    """The chart has a link to the file.  Prometheus must scrape each cluster as a job whose name starts with coord."""
    objects = render(**FULL)
    assert (
        objects["PrometheusRule/coord"]["spec"]["groups"][:-1] == yaml.safe_load((ROOT / "docs/alerts.yml").read_text())["groups"]
    )
    ends = objects["ServiceMonitor/coord"]["spec"]["endpoints"]
    assert {end["path"]: end["relabelings"][0]["replacement"] for end in ends} == {
        "/metrics": "coord-locks-coord",
        "/metrics/topics": "coord-topics-locks-coord",
    }


def test_alert_fires_when_all_pods_are_gone(tmp_path: Path) -> None:
    """Their series end, so no rule about their values can fire."""
    (tmp_path / "rules.yml").write_text(yaml.safe_dump(render(**FULL)["PrometheusRule/coord"]["spec"]))
    labels = 'job="coord-locks-coord", namespace="locks", severity="critical"'
    firing = f'ALERTS{{alertname="CoordAllNodesDown", alertstate="firing", {labels}}}'
    case = {
        "interval": "1m",
        "input_series": [{"series": 'up{job="coord-locks-coord", instance="1"}', "values": "1 1 1 stale"}],
        "promql_expr_test": [
            {"expr": "ALERTS", "eval_time": "2m", "exp_samples": []},
            {"expr": "ALERTS", "eval_time": "5m", "exp_samples": [{"labels": firing, "value": 1}]},
        ],
    }
    (tmp_path / "test.yml").write_text(yaml.safe_dump({"rule_files": ["rules.yml"], "tests": [case]}))
    done = subprocess.run(
        [program("promtool"), "test", "rules", tmp_path / "test.yml"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_nodes_are_spread_over_zones() -> None:
    spec = render(**INSECURE)["StatefulSet/coord"]["spec"]
    [spread] = spec["template"]["spec"]["topologySpreadConstraints"]
    assert (spread["topologyKey"], spread["labelSelector"]) == ("topology.kubernetes.io/zone", spec["selector"])


def test_resource_names_are_shortened_only_if_they_are_too_long() -> None:
    """Other names may be in use already, so they must not change."""
    longest = "a" * 46
    assert f"StatefulSet/{longest}-coord" in render(longest, **INSECURE)
    longest = "a" * 49
    assert {f"Deployment/{longest}-coord", f"Service/{longest}-coord-console"} <= render(longest, **ENGINES[0]).keys()
    one, other = (render("a" * 52 + last, **INSECURE) for last in "bc")
    assert not one.keys() & other.keys()
    assert max(len(each["metadata"]["name"]) for each in one.values()) == 63


@pytest.mark.parametrize("name", ["pod-recover", "pod-move"])
def test_example_pods_have_the_same_security_context_as_the_nodes(name: str) -> None:
    """A namespace that accepts the chart must accept them, too."""
    node = render(**INSECURE)["StatefulSet/coord"]["spec"]["template"]["spec"]
    pod = yaml.safe_load((ROOT / "deploy" / f"{name}.yaml").read_text())["spec"]
    assert pod["securityContext"] == node["securityContext"]
    assert pod["containers"][0]["securityContext"] == node["containers"][0]["securityContext"]


def test_service_monitor_gets_tls_settings_if_a_cluster_secret_is_used() -> None:
    objects = render(**SECRET, prometheus={"enabled": True, "tokenSecret": "monitor"}, settings={"tls.hosts": "coord.example.com"})
    for end in objects["ServiceMonitor/coord"]["spec"]["endpoints"]:
        assert end["tlsConfig"] == {"ca": {"secret": {"name": "monitor", "key": "ca.crt"}}, "serverName": "coord.locks.svc"}
        assert end["authorization"]["credentials"] == {"name": "monitor", "key": "token"}
    assert node_settings(objects)["COORD_TLS__HOSTS"] == "coord.locks.svc,coord.example.com"


@pytest.mark.parametrize(
    ("values", "authority", "name"),
    [
        (SECRET, "monitor", "coord-console.locks.svc"),
        (FULL, "coord-tls", "coord.locks.svc"),
        ({"tokenSecret": "token", "tls": {"secret": "own"}}, "own", "coord.locks.svc"),
    ],
)
def test_console_is_scraped_under_a_name_that_its_certificate_has(values: dict, authority: str, name: str) -> None:
    objects = render(**values | {"prometheus": {"enabled": True, "tokenSecret": "monitor", "labels": {"release": "mine"}}})
    monitor = objects["ServiceMonitor/coord-console"]
    wanted = monitor["spec"]["selector"]["matchLabels"].items()
    [service] = [each for each in objects.values() if each["kind"] == "Service" and wanted <= each["metadata"]["labels"].items()]
    [end] = monitor["spec"]["endpoints"]
    assert (service["metadata"]["name"], service["spec"]["ports"][0]["name"]) == ("coord-console", end["port"])
    assert end["tlsConfig"] == {"ca": {"secret": {"name": authority, "key": "ca.crt"}}, "serverName": name}
    assert (end["scheme"], end["authorization"]["credentials"]) == ("https", {"name": "monitor", "key": "token"})
    assert (end["relabelings"][0]["replacement"], monitor["metadata"]["labels"]["release"]) == ("coord-tasks-locks-coord", "mine")


def test_console_is_scraped_only_if_it_exists_and_without_credentials_if_it_needs_none() -> None:
    values = INSECURE | {"prometheus": {"enabled": True}}
    [end] = render(**values)["ServiceMonitor/coord-console"]["spec"]["endpoints"]
    assert not end.keys() & {"scheme", "tlsConfig", "authorization"}
    assert "ServiceMonitor/coord-console" not in render(**values, console={"enabled": False})


def test_certificate_names_all_possible_nodes() -> None:
    """With an access file, nodes accept only certificates that name them."""
    asked = render(**SECURE)["Certificate/coord"]["spec"]
    assert asked["uris"] == [f"urn:coord:node:coord-{number}" for number in range(5)]


def test_certificate_is_valid_for_the_names_of_pods_on_a_shared_database() -> None:
    objects = render(**FULL_ENGINE)
    assert "*.locks.pod" in objects["Certificate/coord"]["spec"]["dnsNames"]
    command = objects["Deployment/coord"]["spec"]["template"]["spec"]["containers"][0]["command"][-1]
    shown = command.replace("exec coord server", "echo")
    done = subprocess.run(["sh", "-c", shown], env={**os.environ, "POD_IP": "10.0.0.5"}, capture_output=True, text=True, check=True)
    assert done.stdout == "--advertise 10-0-0-5.locks.pod:7400\n"


@pytest.mark.parametrize(
    ("values", "advice"),
    [
        ({}, "set clusterSecret"),
        ({**SECRET, "prometheus": {"enabled": True}}, "set prometheus.tokenSecret"),
        ({**SECRET, "settings": {"secret": "a"}}, "set clusterSecret, not settings.secret"),
        ({"tokenSecret": "token"}, "or, in a network that you trust, set insecure=true"),
        ({"insecure": True, "replicas": 6}, "replicas is at most 5"),
        ({"insecure": True, "engine": {"secret": "a"}, "updateStrategy": "OnDelete"}, "engine and updateStrategy=OnDelete"),
        ({"insecure": True, "replica": 3}, "replica"),
        ({"insecure": True, "engine": {"secret": "a", "url": "postgresql://b"}}, "engine.secret and engine.url exclude each other"),
        ({"insecure": True, "engine": {"podDomain": "locks.pod"}}, "engine.secret is missing"),
        ({"insecure": True, "engine": {"secret": "a"}, "storage": {"size": "1Gi"}}, "engine and storage exclude each other"),
        (
            {"insecure": True, "engine": {"secret": "a"}, "settings": {"founders": "a,b"}},
            "engine and settings.founders exclude each",
        ),
        (
            {"insecure": True, "engine": {"secret": "a"}, "settings": {"storage.low_bytes": 1}},
            "engine and settings.storage.low_bytes",
        ),
        ({"insecure": True, "settings": {"engine": "postgresql://a"}}, "set engine.secret, not settings.engine"),
    ],
)
def test_wrong_values_are_refused(values: dict[str, Any], advice: str) -> None:
    made = template(**values)
    assert made.returncode != 0
    assert advice in made.stderr


COMPOSE_FILES = sorted((ROOT / "deploy").glob("compose*.yaml"))


def test_compose_files_are_valid() -> None:
    checked = tool("check-jsonschema", "--builtin-schema", "vendor.compose-spec", *COMPOSE_FILES)
    assert checked.returncode == 0, checked.stdout


@pytest.mark.parametrize("file", COMPOSE_FILES, ids=lambda file: file.stem)
def test_nodes_accept_the_settings_in_compose_files(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They are combined with the settings in the image, and those of `coord init`."""
    services = [each for each in yaml.safe_load(file.read_text())["services"].values() if "hostname" in each]
    made = init(*(each["hostname"] for each in services))
    for service in services:
        monkeypatch.setattr("socket.gethostname", lambda service=service: service["hostname"])
        config, _, faults = read_settings(ROOT / "deploy" / "coord.toml", environ=made | service["environment"])
        assert faults == []
        assert (config.name, config.advertise) == (service["hostname"], f"{service['hostname']}:7400")
        assert config.has_tls


def test_docker_build_context_has_only_what_the_image_needs() -> None:
    copied = re.findall(r"(?m)^COPY (?!--)(.+) \S+$", (ROOT / "deploy" / "Dockerfile").read_text())
    patterns = (ROOT / ".dockerignore").read_text().splitlines()
    assert "*" in patterns
    assert {each[1:] for each in patterns if each.startswith("!")} == {*" ".join(copied).split()}
