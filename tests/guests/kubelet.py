"""Follows deploy/README.md under a real kubelet: an install, a rolling upgrade and a deleted leader, while a pod holds a lock.

`python -m tests.guests.kubelet` needs root, two processors, the network, and micromamba, mamba or conda.  It installs Kubernetes
into build/guests/kubernetes.  kubelet.sh starts Kubernetes in a container, so your own kubeconfig is not used.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from scripts import deps
from scripts.environment import install_from_conda_forge
from scripts.kubernetes import VERSION
from tests.guests import manual, system
from tests.guests.container import Container
from tests.guests.guest import Guest
from tests.guests.network import Network
from tests.guests.site import INSTALL_PYTHON
from tests.guests.system import FOLDER, PREVIOUS_SOURCE, ROOT, SOURCE, SYSTEM
from tests.support.waiting import until

_PAGE = "deploy/README.md"
_PREFIX = FOLDER / "kubernetes"
_PROGRAMS = ("kubectl", "kubelet", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "coredns")
_PACKAGES = "containerd runc containernetworking-plugins etcd-server iptables"
_PODS = ("coord-0", "coord-1", "coord-2")
_COORD = "kubectl -n locks exec coord-0 -- coord"
_LOCK = "/job"
_TIMEOUT_S = 400
_DIAGNOSIS = """
set +e
kubectl get pods --all-namespaces
kubectl events --all-namespaces --types=Warning
tail --lines 20 /var/log/pods/*/*/*.log
"""


def install_tools() -> None:
    deps.install(deps.MACHINES)
    system.build()
    subprocess.run(["make", "--silent", "build/deploy-tools/.installed"], cwd=ROOT, check=True)
    if not any(_PREFIX.glob(f"conda-meta/kubernetes-node-{VERSION}-*.json")):
        install_from_conda_forge(_PREFIX, "coredns", *(f"kubernetes-{part}={VERSION}" for part in ("server", "client", "node")))


def build_layer(folder: Path) -> Path:
    """Return a layer with the programs of Kubernetes.  apt runs outside a guest, because guests cannot reach a mirror."""
    script = f"""
        mkdir layer work root
        mount -t overlay overlay -o lowerdir="$0",upperdir=layer,workdir=work root
        mount -t proc proc root/proc
        cp /etc/resolv.conf root/etc
        chroot root apt-get update -qq
        DEBIAN_FRONTEND=noninteractive chroot root apt-get install -qq --no-install-recommends {_PACKAGES}
        : >root/etc/resolv.conf
    """
    isolated = ["unshare", "--mount", "--pid", "--fork", "--kill-child"]
    done = subprocess.run([*isolated, "sh", "-ec", script, SYSTEM], cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    programs = folder / "layer/usr/local/bin"
    programs.mkdir(parents=True)
    for name in _PROGRAMS:
        shutil.copy(_PREFIX / "bin" / name, programs)
    shutil.copy(ROOT / "build/deploy-tools/bin/helm", programs)
    shutil.copy(Path(__file__).with_suffix(".sh"), programs)
    return folder / "layer"


def start_kubernetes(guest: Guest) -> None:
    guest.run("kubelet.sh start")
    guest.wait_for("kubectl wait node/h1 --for=condition=Ready --timeout=0", timeout_s=_TIMEOUT_S)
    guest.run("kubectl apply -f /srv/kubernetes/volumes.yaml")


def commands(heading: str) -> list[str]:
    return [command for _, command in manual.commands(f"{_PAGE}: {heading}")]


def push_image(guest: Guest, source: str) -> str:
    """Stand in for `docker tag` and `docker push`, and return the name that the release's own page gives the image."""
    page = system.inside(f"{source}/{_PAGE}").read_text()
    [image] = re.findall(r"\$ docker tag coord (\S+)\n\$ docker push \1\n", page)
    guest.run(f"kubelet.sh push {source} {image}")
    return image


def type_in(guest: Guest, source: str, lines: Sequence[str]) -> None:
    """Run commands in the copy of a release, beside the page's file of values."""
    [values] = manual.blocks(f"{_PAGE}: Kubernetes", "yaml")
    guest.write(f"{source}/{values.splitlines()[0].removeprefix('# ')}", values)
    for line in lines:
        guest.run(f"cd {source}\n{line}")


def wait_for_nodes(guest: Guest) -> None:
    command = manual.mentioned(f"{_PAGE}: Kubernetes", "kubectl -n locks rollout status statefulset/coord")
    guest.run(f"{command} --timeout={_TIMEOUT_S}s")
    guest.wait_for(f"{_COORD} status --check")


def ask(guest: Guest, words: str) -> dict[str, Any]:
    return json.loads(guest.run(f"{_COORD} -o json {words}"))


def pod_ids(guest: Guest) -> set[str]:
    return set(guest.run(f"kubectl -n locks get pods {' '.join(_PODS)} --no-headers -o custom-columns=:metadata.uid").split())


def releases(guest: Guest) -> list[str]:
    return [node["version"] for node in ask(guest, "status")["nodes"]]


def start_program(guest: Guest, name: str, image: str) -> None:
    """Start a pod that waits for the lock, prints its fencing token, and keeps the lock.  Kubernetes does not restart it."""
    command = ["coord", "lock", _LOCK, "--", "sh", "-c", "printenv COORD_FENCING_TOKEN; exec sleep infinity"]
    container = {"name": name, "image": image, "command": command, "envFrom": [{"secretRef": {"name": "coord-url"}}]}
    spec = {"restartPolicy": "Never", "automountServiceAccountToken": False, "containers": [container]}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
    guest.run("kubectl -n shop create -f -", stdin=json.dumps(pod))


def printed_tokens(guest: Guest, name: str) -> list[int]:
    return [int(line) for line in guest.attempt(f"kubectl -n shop logs {name}").stdout.splitlines() if line.isdigit()]


def install(guest: Guest) -> str:
    """Install the last release with its own chart, and return its image."""
    image = push_image(guest, PREVIOUS_SOURCE)
    _tag, _push, *steps, check = commands("Kubernetes")
    type_in(guest, PREVIOUS_SOURCE, steps)
    wait_for_nodes(guest)
    guest.run(check)
    print(f"install: the nodes run {', '.join(releases(guest))}")
    return image


def hold_lock(guest: Guest, image: str) -> int:
    """Start a holder and a waiter, and return the holder's fencing token."""
    guest.run("kubectl create namespace shop")
    guest.wait_for("kubectl -n shop get serviceaccount default")  # until it exists, Kubernetes refuses pods
    type_in(guest, PREVIOUS_SOURCE, commands("Connect programs"))
    start_program(guest, "holder", image)
    [token] = until(lambda: printed_tokens(guest, "holder"), what="the holder gets the lock", poll_s=1)
    start_program(guest, "waiter", image)
    until(lambda: ask(guest, f"locks show {_LOCK}")["waiters"], what="the waiter joins the queue", poll_s=1)
    print(f"lock: one pod holds {_LOCK} with the fencing token {token}, and another pod waits for it")
    return token


def check_held(guest: Guest, token: int) -> None:
    holders = ask(guest, f"locks show {_LOCK}")["holders"]
    assert [holder["token"] for holder in holders] == [token], holders
    phases = guest.run("kubectl -n shop get pods holder waiter -o jsonpath='{.items[*].status.phase}'")
    assert phases == "Running Running", f"the holder and the waiter are {phases}"
    assert not printed_tokens(guest, "waiter"), "the waiter has got the lock"
    print(f"  the holder still has the lock with the fencing token {token}, and the waiter still waits")


def upgrade(guest: Guest) -> None:
    release = push_image(guest, SOURCE).rpartition(":")[2]
    old_ids = pod_ids(guest)
    type_in(guest, SOURCE, commands("Upgrade")[:2])  # the other commands are for `updateStrategy: OnDelete`
    wait_for_nodes(guest)
    assert old_ids.isdisjoint(pod_ids(guest)), "the upgrade has not replaced all pods"
    running = releases(guest)
    assert running == [release] * len(_PODS), running
    print(f"upgrade: Kubernetes replaced all three pods, and the nodes run {', '.join(running)}")


def delete_leader(guest: Guest) -> None:
    before = ask(guest, "status")
    leader = before["leader"]
    guest.run(f"kubectl -n locks delete pod {leader}")
    guest.wait_for(f"kubectl -n locks wait pod/{leader} --for=condition=Ready --timeout=0", timeout_s=_TIMEOUT_S)
    wait_for_nodes(guest)
    after = ask(guest, "status")
    assert after["term"] > before["term"], "there was no election"
    print(f"deleted leader: {leader} led and was deleted; its new pod is ready, and {after['leader']} leads")


def release_lock(guest: Guest, token: int) -> None:
    """Show that the waiter could have got the lock."""
    guest.run("kubectl -n shop delete pod holder")
    [next_token] = until(lambda: printed_tokens(guest, "waiter"), what="the waiter gets the lock", poll_s=1)
    assert next_token > token, next_token
    print(f"release: the holder's pod was deleted, and the waiter got the lock with the fencing token {next_token}")


def follow_page(guest: Guest) -> None:
    image = install(guest)
    token = hold_lock(guest, image)
    upgrade(guest)
    check_held(guest, token)
    delete_leader(guest)
    check_held(guest, token)
    release_lock(guest, token)


def main() -> None:
    install_tools()
    with ExitStack() as cleanup:
        network = Network(cleanup)
        guest = Container("h1", network, [build_layer(network.folder)])
        manual.Reader({"h1": guest}).follow(INSTALL_PYTHON, on="h1")
        start_kubernetes(guest)
        try:
            follow_page(guest)
        except AssertionError as error:
            error.add_note(guest.attempt(_DIAGNOSIS).stdout)
            raise


if __name__ == "__main__":
    if os.geteuid() != 0:
        sys.exit("only root can build and boot the guests")
    sys.stdout.reconfigure(line_buffering=True)
    main()
