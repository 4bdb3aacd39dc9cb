"""Runs the pods of the Helm chart without Kubernetes: each is a process in a network namespace of its own.

The command, the environment, the files and the probes come from the rendered StatefulSet or Deployment.  A pod has a new address
whenever it starts.  Names resolve to pods as with the chart's services, by a file that is mounted over /etc/hosts.
"""

import itertools
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
from collections.abc import Mapping, Sequence
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from types import TracebackType
from typing import Any

import pytest

from coord_core.cli.exits import Exit
from tests.deploy.charts import NAMESPACE, RELEASE
from tests.support.cluster.die_with_parent import tied_to_parent
from tests.support.cluster.namespaces import PROGRAMS, Namespaces, NotAllowed
from tests.support.dev_cluster import COORD
from tests.support.programs import program
from tests.support.waiting import until

#: The host name of a client machine that is not a pod.
OUTSIDE = "outside"
#: The maximum number of starts of one pod.
_STARTS_MAX = 6
_TIMEOUT_S = 60.0
#: A PATH that contains `coord`, as in the image.
_PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
_MOUNT_HOSTS_SCRIPT = 'mount --bind "$0" /etc/hosts && mount --bind "$1" /etc/nsswitch.conf && shift && exec "$@"'


class Pods:
    """Context manager.  `apply` does what Kubernetes does when the chart is installed or upgraded."""

    def __init__(self, folder: Path, pods_max: int) -> None:
        """`pods_max`: how many pods there can be.  With a Deployment, those that have ended count, too."""
        self._folder = folder
        self._addresses = {f"{RELEASE}-{number}": itertools.count(1) for number in range(pods_max)}
        self._unused = iter(self._addresses)
        hosts = [f"{name}/{life}" for name in self._addresses for life in range(1, _STARTS_MAX + 1)]
        for name in PROGRAMS:
            program(name)
        try:
            self.network = Namespaces([*hosts, OUTSIDE])
        except NotAllowed as error:
            pytest.skip(str(error))
        self._hosts, self._order = folder / "hosts", folder / "nsswitch.conf"
        self._order.write_text("hosts: files\n")
        self._set: dict[str, Any] = {}
        #: Whether names also resolve to pods that are not ready.
        self._resolves_unready_pods = False
        #: The host and the process of each running pod.
        self._running: dict[str, tuple[str, subprocess.Popen[bytes]]] = {}
        self._others: list[subprocess.Popen[bytes]] = []
        self._update_hosts_file()

    def __enter__(self) -> Pods:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        for process in [*self._others, *(process for _, process in self._running.values())]:
            process.kill()
            process.wait()
        self.network.close()

    # --- what Kubernetes does -----------------------------------------------------------------------------------------------------

    def write_secret(self, name: str, **files: bytes) -> None:
        """Write the files of a secret in one step, as a kubelet does: by a link to a new folder.  `ca_crt` means `ca.crt`."""
        folder = self._folder / "secrets" / name
        fresh = folder / f"..{len(list(folder.glob('..2*'))) + 2000}"
        fresh.mkdir(parents=True)
        for key, content in files.items():
            file = key if key.isupper() else key.replace("_", ".")
            (fresh / file).write_bytes(content)
            if not (link := folder / file).is_symlink():
                link.symlink_to(Path("..data") / link.name)
        (folder / "..new").symlink_to(fresh.name)
        (folder / "..new").rename(folder / "..data")

    def apply(self, objects: Mapping[str, dict[str, Any]]) -> None:
        """Start missing pods, stop those that are too many, and replace the others if their template has changed.

        As in Kubernetes, the rollout continues only when all pods are ready.
        """
        for each in objects.values():
            if each["kind"] == "Secret":
                self.write_secret(each["metadata"]["name"], **{key: text.encode() for key, text in each["stringData"].items()})
        self._resolves_unready_pods = objects[f"Service/{RELEASE}-nodes"]["spec"].get("publishNotReadyAddresses", False)
        if deployment := objects.get(f"Deployment/{RELEASE}"):
            self._apply_deployment(deployment["spec"])
        else:
            self._apply_stateful_set(objects[f"StatefulSet/{RELEASE}"]["spec"])

    def _apply_deployment(self, spec: dict[str, Any]) -> None:
        """Start one new pod after the other.  When it is ready, stop an old one."""
        former, self._set = self._set, spec
        assert spec["strategy"]["rollingUpdate"] == {"maxSurge": 1, "maxUnavailable": 0}
        old = [*self._running] if former and former["template"] != spec["template"] else []
        while len(self._running) - len(old) < spec["replicas"]:
            self.start(next(self._unused))
            self.wait_ready()
            if old:
                name = old.pop(0)
                assert self.stop(name) == 0, self.log(name)

    def _apply_stateful_set(self, spec: dict[str, Any]) -> None:
        former, self._set = self._set, spec
        assert spec["serviceName"] == f"{RELEASE}-nodes"
        names = [f"{RELEASE}-{number}" for number in range(self._set["replicas"])]
        for name in reversed([*self._running]):
            if name not in names:
                self.stop(name)
        old = [name for name in names if name in self._running]
        for name in names:
            if name not in old:
                self.start(name)
                if self._set.get("podManagementPolicy") != "Parallel":
                    self.wait_ready()
        self.wait_ready()
        if former and former["template"] != self._set["template"]:
            for name in reversed(old):
                self.reschedule(name)

    def start(self, name: str) -> None:
        """Start a pod at an address that no pod has had."""
        host = f"{name}/{next(self._addresses[name])}"
        command = self._set["template"]["spec"]["containers"][0]["command"]
        with (self._folder / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                self._command_on_host(host, command),
                env=self._environment(name, host),
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._running[name] = (host, process)
        self._update_hosts_file()

    def stop(self, name: str) -> int:
        """End a pod, and return the exit code of its node."""
        _, process = self._running.pop(name)
        process.send_signal(signal.SIGTERM)
        self._update_hosts_file()
        return process.wait(_TIMEOUT_S)

    def reschedule(self, name: str) -> None:
        """Move a pod to another machine: it has its volume and its name there, and another address."""
        assert self.stop(name) == 0, self.log(name)
        self.start(name)
        self.wait_ready()

    def kill(self, name: str) -> None:
        """End a pod as the failure of its machine does."""
        _, process = self._running.pop(name)
        process.kill()
        process.wait()

    def lose_volume(self, name: str) -> None:
        """End a pod and its volume.  The next one of this name starts on an empty one."""
        self.stop(name)
        shutil.rmtree(self._folder / name)

    def run_once(self, manifest: dict[str, Any]) -> None:
        """Run a pod that ends."""
        pod, name = manifest["spec"], manifest["metadata"]["name"]
        container = pod["containers"][0]
        command = [self._map_volume_paths(word, pod, name) for word in container["command"]]
        folder = self._map_volume_paths(container.get("workingDir", "/"), pod, name)
        subprocess.run(self.network.command(OUTSIDE, command), cwd=folder, env={"PATH": _PATH}, check=True)

    def wait_ready(self) -> None:
        """Wait until all pods are ready.  Then the name of the service resolves to one of them."""
        for name in self._running:
            until(lambda name=name: self.passes("readinessProbe", name), f"readiness of {name}", timeout_s=_TIMEOUT_S)  # type: ignore[misc]
        # Check all pods together, because one that was ready a moment ago may know no leader now.
        until(lambda: self._update_hosts_file() == self.running, "the readiness of all pods at the same time", timeout_s=_TIMEOUT_S)

    @property
    def running(self) -> list[str]:
        """The names of all running pods."""
        return [*self._running]

    # --- inspecting pods ----------------------------------------------------------------------------------------------------------

    def log(self, name: str) -> str:
        return (self._folder / f"{name}.log").read_text()

    def passes(self, kind: str, name: str) -> bool:
        """Probe a pod as a kubelet does, which does not verify certificates."""
        container = self._set["template"]["spec"]["containers"][0]
        asked, ports = container[kind]["httpGet"], {each["name"]: each["containerPort"] for each in container["ports"]}
        address, timeout_s = (self._ip(self._running[name][0]), ports[asked["port"]]), container[kind]["timeoutSeconds"]

        def ask() -> bool:
            connection = HTTPConnection(*address, timeout=timeout_s)
            if asked["scheme"] == "HTTPS":
                connection = HTTPSConnection(*address, timeout=timeout_s, context=ssl._create_unverified_context())
            try:
                connection.request("GET", asked["path"])
                return connection.getresponse().status == 200
            except OSError, HTTPException:
                return False
            finally:
                connection.close()

        return self.network.run(ask)

    def exit_code(self, name: str) -> int:
        """Wait until a node has ended by itself."""
        return self._running[name][1].wait(_TIMEOUT_S)

    def execute(self, *words: str) -> str:
        """Run `coord` in the first pod, like `kubectl exec`, and return what it prints."""
        done = self._execute(*words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def _execute(self, *words: str) -> subprocess.CompletedProcess[str]:
        name = min(self._running)
        host, _ = self._running[name]
        command = self._command_on_host(host, ["coord", "--timeout", f"{_TIMEOUT_S:g}s", *words])
        return subprocess.run(command, env=self._environment(name, host), capture_output=True, text=True, check=False)

    def remove_member(self, name: str) -> None:
        """Remove a node from the cluster.  This is refused while others seem to be down, because they have stalled."""

        def is_removed() -> bool:
            done = self._execute("members", "remove", name)
            assert done.returncode in (Exit.OK, Exit.UNSAFE), done.stderr
            return done.returncode == Exit.OK

        until(is_removed, f"the removal of {name}", timeout_s=_TIMEOUT_S)

    def members(self) -> dict[str, dict[str, Any]]:
        """Return what `coord members ls` shows, by name."""
        return {each["name"]: each for each in json.loads(self.execute("members", "ls", "-o", "json"))["members"]}

    def wait_members(self) -> None:
        """Wait until the members of the cluster are the running pods.

        A standby pod is ready before it has connected to a new owner, which lists it only then.
        """
        until(lambda: self.members().keys() == self._running.keys(), "the running pods as members", timeout_s=_TIMEOUT_S)

    def wait_stored(self, name: str) -> None:
        """Wait until a node has on its own disk what was acknowledged: a majority of the others is enough for an answer."""
        until(lambda: self.members()[name]["lag"] == 0, f"the whole log on {name}", timeout_s=_TIMEOUT_S)

    def run_outside(self, url: str, *words: str) -> subprocess.Popen[bytes]:
        """Start `coord` on a machine that is not a pod's."""
        with (self._folder / "outside.log").open("ab") as log:
            process = subprocess.Popen(
                self._command_on_host(
                    OUTSIDE, [*COORD, "--url", self._map_volume_paths(url, self._set["template"]["spec"], ""), *words]
                ),
                stdout=log,
                stderr=log,
            )
        self._others.append(process)
        return process

    # --- internals ----------------------------------------------------------------------------------------------------------------

    def _command_on_host(self, host: str, command: Sequence[str]) -> list[str]:
        names = ["unshare", "--mount", "sh", "-c", _MOUNT_HOSTS_SCRIPT, str(self._hosts), str(self._order)]
        return tied_to_parent(self.network.command(host, [*names, *command]))

    def _ip(self, host: str) -> str:
        return self.network.address(host).partition(":")[0]

    def _update_hosts_file(self) -> list[str]:
        """Write the hosts file: the names of all running pods, and that of the client service, which resolves to a ready pod.

        Return the pods that are ready.
        """
        addresses = {name: self._ip(host) for name, (host, _) in self._running.items()}
        ready = [name for name in addresses if self.passes("readinessProbe", name)]
        lines = [f"127.0.0.1 localhost\n{self._ip(OUTSIDE)} {OUTSIDE}\n"]
        for name in addresses if self._resolves_unready_pods else ready:
            # Only pods of a StatefulSet have a host name that DNS knows.  CoreDNS makes a name for others.
            own = name if "serviceName" in self._set else addresses[name].replace(".", "-")
            lines.append(f"{addresses[name]} {own}.{RELEASE}-nodes.{NAMESPACE}.svc\n")
        lines += [f"{addresses[name]} {RELEASE}.{NAMESPACE}.svc\n" for name in ready[:1]]
        # Rewrite the file in place, because it is mounted as the pods' /etc/hosts.  A pod that reads it meanwhile may find no name.
        if not self._hosts.exists() or self._hosts.read_text() != "".join(lines):
            self._hosts.write_text("".join(lines))
        return ready

    def _environment(self, name: str, host: str) -> dict[str, str]:
        found = {"PATH": _PATH, "PYTHONPATH": os.environ.get("PYTHONPATH", ""), "COORD_QUICK_START": "true"}
        fields = {"metadata.name": name, "status.podIP": self._ip(host)}
        for each in self._set["template"]["spec"]["containers"][0]["env"]:
            value = each["value"] if "value" in each else fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
            value = re.sub(r"\$\((\w+)\)", lambda variable: found[variable[1]], value)
            found[each["name"]] = self._map_volume_paths(value, self._set["template"]["spec"], name)
        return found

    def _map_volume_paths(self, text: str, pod: Mapping[str, Any], name: str) -> str:
        """Replace the paths of a pod's volumes by folders of this test."""
        volumes = {each["name"]: each for each in pod["volumes"]}

        def folder(volume: str) -> Path:
            found = volumes.get(volume, {})
            if "secret" in found:
                return self._folder / "secrets" / found["secret"]["secretName"]
            if "persistentVolumeClaim" in found:
                of_claim, _, owner = found["persistentVolumeClaim"]["claimName"].partition("-")
                return self._folder / owner / of_claim
            return self._folder / name / volume

        places = {each["mountPath"]: folder(each["name"]) for each in pod["containers"][0]["volumeMounts"]}
        return re.sub("|".join(map(re.escape, places)), lambda found: str(places[found[0]]), text)
