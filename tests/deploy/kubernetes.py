"""A real API server and controller manager of Kubernetes on loopback, which `python3 -m scripts.kubernetes` installs.

There is no scheduler and no kubelet: the controllers create and delete pods, but no pod runs.  Tests set the status of pods.
"""

import contextlib
import json
import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from coord_core.server.ports import reserve
from tests.deploy.charts import CHART, RELEASE, ROOT, TOOLS
from tests.support.databases.processes import ServerProcess, directory_of_servers
from tests.support.databases.servers import HOST, etcd
from tests.support.waiting import until

PROGRAMS = ROOT / "build" / "kubernetes" / "bin"
_CONTROLLERS = "deployment,replicaset,statefulset,disruption,serviceaccount,garbagecollector,pvc-protection"


class Kubernetes:
    """Runs kubectl and Helm against the API server of the test, and against no other."""

    def __init__(self, folder: Path) -> None:
        self.config = folder / "kubeconfig"
        self._environment = {
            "PATH": f"{PROGRAMS}:{TOOLS}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(folder),
            "KUBECONFIG": str(self.config),
        }

    def run(self, *command: object, text: str = "") -> subprocess.CompletedProcess[str]:
        words = [*map(str, command)]
        return subprocess.run(words, input=text, env=self._environment, cwd=ROOT, capture_output=True, text=True, check=False)


class Namespace:
    """A new namespace with the Pod Security level `restricted`."""

    def __init__(self, kubernetes: Kubernetes) -> None:
        self._kubernetes = kubernetes
        self.name = f"locks-{secrets.token_hex(3)}"
        self.kubectl("create", "namespace", self.name)
        self.kubectl("label", "namespace", self.name, "pod-security.kubernetes.io/enforce=restricted")
        until(lambda: self.objects("serviceaccounts"), what="the account of pods")

    def attempt(self, program: str, *words: object, text: str = "") -> subprocess.CompletedProcess[str]:
        return self._kubernetes.run(program, "--kubeconfig", self._kubernetes.config, "--namespace", self.name, *words, text=text)

    def kubectl(self, *words: object, text: str = "") -> str:
        done = self.attempt("kubectl", *words, text=text)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def shell(self, script: str, folder: Path) -> None:
        done = self._kubernetes.run("sh", "-e", "-c", f"cd {folder}\n{script}")
        assert done.returncode == 0, done.stderr

    def helm(
        self, values: dict[str, Any], *options: str, release: str = RELEASE, chart: Path = CHART
    ) -> subprocess.CompletedProcess[str]:
        """Install the chart, or upgrade it."""
        return self.attempt("helm", "upgrade", "--install", release, chart, "--values", "-", *options, text=yaml.safe_dump(values))

    def install(self, values: dict[str, Any], *options: str, release: str = RELEASE, chart: Path = CHART) -> None:
        """Install the chart or upgrade it, and wait until the controllers have seen that and all pods exist."""
        done = self.helm(values, *options, release=release, chart=chart)
        assert done.returncode == 0, done.stderr

        def has_pods() -> bool:
            refused = [each["message"] for each in self.objects("events") if each["reason"] == "FailedCreate"]
            assert not refused
            return all(
                each["status"].get("observedGeneration") == each["metadata"]["generation"]
                and each["status"].get("replicas", 0) >= each["spec"]["replicas"]
                for each in self.objects("statefulsets,deployments")
            )

        until(has_pods, what="all pods")

    def objects(self, kinds: str) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = json.loads(self.kubectl("get", kinds, "--output", "json"))["items"]
        return found

    def pods(self) -> dict[str, str]:
        """Return the id of each pod by its name.  A pod that is replaced gets a new id."""
        return {each["metadata"]["name"]: each["metadata"]["uid"] for each in self.objects("pods")}

    def set_ready(self, *names: str, ready: bool = True) -> None:
        """Report the result of the readiness probe, as a kubelet does."""
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready)}]}
        for name in names:
            self.kubectl("patch", "pod", name, "--subresource", "status", "--patch", json.dumps({"status": status}))


@contextlib.contextmanager
def kubernetes() -> Iterator[Kubernetes]:
    if not PROGRAMS.exists():
        pytest.fail("this test needs Kubernetes: run it with `python3 -m scripts.kubernetes`")
    with etcd() as store, directory_of_servers("kubernetes") as folder, reserve(HOST) as kept:
        port, found = kept.getsockname()[1], Kubernetes(folder)
        _write_credentials(found.config, port)
        options = {
            "etcd-servers": store.url.replace("etcd://", "http://"),
            "bind-address": HOST,
            "advertise-address": HOST,
            "secure-port": port,
            "permit-address-sharing": "true",  # share the port with the socket that reserves it
            "endpoint-reconciler-type": "none",  # the default reconciler refuses a loopback address
            "service-cluster-ip-range": "10.96.0.0/16",
            "cert-dir": folder,
            "token-auth-file": folder / "tokens.csv",
            "authorization-mode": "RBAC",
            "service-account-issuer": f"https://{HOST}:{port}",
            "service-account-key-file": folder / "accounts.key",
            "service-account-signing-key-file": folder / "accounts.key",
        }
        command = [PROGRAMS / "kube-apiserver", *(f"--{name}={value}" for name, value in options.items())]
        ready = ("kubectl", "--kubeconfig", found.config, "get", "--raw", "/readyz")
        ServerProcess(command, folder, lambda: found.run(*ready).returncode == 0).start()
        controllers = [f"--kubeconfig={found.config}", f"--controllers={_CONTROLLERS}", "--secure-port=0", "--leader-elect=false"]
        ServerProcess([PROGRAMS / "kube-controller-manager", *controllers], folder, lambda: True).start()
        yield found


def _write_credentials(config: Path, port: int) -> None:
    """Write the files of the API server, and beside them a kubeconfig for its administrator."""
    folder, token = config.parent, secrets.token_hex(16)
    folder.chmod(0o700)
    key = ec.generate_private_key(ec.SECP256R1())
    (folder / "accounts.key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
    (folder / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    server = {"server": f"https://{HOST}:{port}", "certificate-authority": str(folder / "apiserver.crt")}
    content = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    config.write_text(yaml.safe_dump(content))
    config.chmod(0o600)
