"""A real Kubernetes accepts the chart and its pods under `restricted`, and replaces pods as the manual says.

Run these with `python3 -m scripts.kubernetes`.
"""

import base64
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coord_core.client.url import parse_url
from tests.deploy.charts import CHART, FULL, FULL_ENGINE, ROOT, SECRET
from tests.deploy.kubernetes import Kubernetes, Namespace, kubernetes
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("kubernetes")]

NODES: dict[str, Any] = {"insecure": True, "console": {"enabled": False}}
CHANGED = {**NODES, "image": {"tag": "next"}}
#: This API server has neither the objects of cert-manager nor those of the Prometheus operator, and no priority classes.
BUILT_IN = {"tls": {"secret": "coord-tls"}, "prometheus": {"enabled": False}, "priorityClassName": ""}
MODES = {
    "secret": SECRET,
    "secret-engine": {**SECRET, "engine": {"url": "postgresql://coord@database/coord"}},
    "insecure": {"insecure": True},
    "all-values": FULL | BUILT_IN,
    "all-values-engine": FULL_ENGINE | BUILT_IN,
}


@pytest.fixture(scope="module")
def server() -> Iterator[Kubernetes]:
    with kubernetes() as found:
        yield found


@pytest.fixture
def namespace(server: Kubernetes) -> Namespace:
    return Namespace(server)


def start(namespace: Namespace, chart: Path = CHART, **values: Any) -> dict[str, str]:
    """Install a cluster whose pods are all ready, and return their ids."""
    namespace.install(NODES | values, chart=chart)
    namespace.set_ready(*namespace.pods())
    return namespace.pods()


def wait_replaced(namespace: Namespace, before: dict[str, str], *names: str) -> None:
    """Wait until these pods are new ones, and check that the others are not."""
    until(lambda: all(namespace.pods().get(name, before[name]) != before[name] for name in names), what=f"new pods {names}")
    assert {name for name, uid in namespace.pods().items() if uid != before[name]} == {*names}


def test_namespace_refuses_a_pod_that_is_not_restricted(namespace: Namespace) -> None:
    """Otherwise the other tests would show nothing."""
    assert "violates PodSecurity" in namespace.attempt("kubectl", "run", "plain", "--image", "coord").stderr


@pytest.mark.parametrize("mode", MODES)
def test_chart_and_its_pods_are_accepted(namespace: Namespace, mode: str) -> None:
    namespace.install(MODES[mode])
    objects = namespace.attempt("helm", "get", "manifest", "coord").stdout
    namespace.kubectl("apply", "--dry-run=server", "--validate=strict", "--filename", "-", text=objects)


@pytest.mark.parametrize("name", ["pod-recover", "pod-move"])
def test_kubernetes_accepts_the_pod_manifests_from_the_manual(namespace: Namespace, name: str) -> None:
    namespace.kubectl("apply", "--validate=strict", "--filename", f"deploy/{name}.yaml")


def test_commands_of_the_manual_make_the_secret_that_pods_mount(namespace: Namespace, tmp_path: Path) -> None:
    page = (ROOT / "deploy" / "README.md").read_text().replace("\\\n", "")
    page = page[page.index("\n## Kubernetes\n") : page.index("\n### Change the number of nodes")]
    (tmp_path / "my-values.yaml").write_text(re.findall(r"(?s)# my-values.yaml\n(.*?)```", page)[0])
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    # Skip the commands that need Docker or a running pod, and the one that creates the namespace, which exists already.
    lines = [line for line in re.findall(r"(?m)^\$ (.*)", page) if not re.search("docker| exec |port-forward|namespace", line)]
    namespace.shell(re.sub("-n (locks|shop)", f"-n {namespace.name}", "\n".join(lines)), tmp_path)

    secrets = {each["metadata"]["name"]: each["data"] for each in namespace.objects("secrets")}
    until(lambda: len(namespace.pods()) == 4, what="three nodes and the console")
    for pod in namespace.objects("pods"):
        [mounted] = [each["secret"] for each in pod["spec"]["volumes"] if "secret" in each]
        assert mounted["items"][0]["key"] in secrets[mounted["secretName"]]
    assert [*secrets["coord-url"]] == ["COORD_URL"]
    url, token = (
        base64.b64decode(text).decode() for text in (secrets["coord-url"]["COORD_URL"], secrets["coord-prometheus"]["token"])
    )
    assert token == parse_url(url).token


@pytest.mark.parametrize("engine", [{}, {"secret": "database"}], ids=["volumes", "engine"])
def test_longest_helm_release_name_is_accepted(namespace: Namespace, engine: dict[str, str]) -> None:
    namespace.install({"insecure": True, "engine": engine}, release="a" * 53)


def test_upgrade_does_not_rename_a_stateful_set_with_a_long_name(namespace: Namespace, tmp_path: Path) -> None:
    """With 53 characters, it has pods if the hash of its revision is short.  Another name would leave its volumes behind."""
    chart, release = shutil.copytree(CHART, tmp_path / "coord"), "a" * 47
    file = chart / "templates" / "_helpers.tpl"
    file.write_text(file.read_text().replace('"" 52)', '"" 63)'))
    for each in (chart, CHART):
        assert namespace.helm(NODES, release=release, chart=each).returncode == 0
        assert [found["metadata"]["name"] for found in namespace.objects("statefulsets")] == [f"{release}-coord"]


def test_upgrade_replaces_one_pod_after_the_other(namespace: Namespace) -> None:
    before = start(namespace)
    namespace.install(CHANGED)
    order = ["coord-2", "coord-1", "coord-0"]
    for count, name in enumerate(order, 1):
        wait_replaced(namespace, before, *order[:count])
        namespace.set_ready(name)


@pytest.mark.parametrize(("replicas", "down"), [(3, ["coord-0"]), (3, ["coord-1"]), (5, ["coord-0", "coord-3"])])
def test_upgrade_that_would_take_the_majority_away_is_refused(namespace: Namespace, replicas: int, down: list[str]) -> None:
    """The controller does not wait for pods with lower numbers, and ignores the disruption budget."""
    before = start(namespace, replicas=replicas)
    namespace.set_ready(*down, ready=False)
    assert f"not ready: {', '.join(down)}" in namespace.helm(CHANGED | {"replicas": replicas}).stderr
    assert namespace.pods() == before


@pytest.mark.parametrize(
    ("replicas", "down"),
    [
        pytest.param(1, [], id="single-node"),
        pytest.param(3, ["coord-2"], id="broken-pod-is-replaced-first"),
        pytest.param(3, ["coord-0", "coord-1"], id="no-majority-to-lose"),
        pytest.param(5, ["coord-0"], id="node-to-spare"),
    ],
)
def test_upgrade_that_keeps_the_majority_proceeds(namespace: Namespace, replicas: int, down: list[str]) -> None:
    before = start(namespace, replicas=replicas)
    namespace.set_ready(*down, ready=False)
    namespace.install(CHANGED | {"replicas": replicas})
    wait_replaced(namespace, before, f"coord-{replicas - 1}")


@pytest.mark.parametrize("option", ["--server-side=true", "--server-side=false"])
def test_update_strategy_can_change_to_on_delete_and_back(namespace: Namespace, option: str) -> None:
    before = start(namespace)
    namespace.set_ready("coord-0", ready=False)
    namespace.install(CHANGED | {"updateStrategy": "OnDelete"}, option)
    assert namespace.pods() == before

    namespace.kubectl("delete", "pod", "coord-0")
    wait_replaced(namespace, before, "coord-0")
    assert namespace.objects("pods")[0]["spec"]["containers"][0]["image"] == "coord:next"
    namespace.set_ready("coord-0")
    namespace.install(CHANGED, option)
    wait_replaced(namespace, before, "coord-0", "coord-2")
