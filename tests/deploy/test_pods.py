"""The pods of the Helm chart form a cluster, and programs keep their locks whatever Kubernetes does with the pods."""

from pathlib import Path
from typing import Any

import pytest
import yaml

from coord_core.cli.exits import Exit
from coord_core.cli.main import run
from tests.deploy.charts import ROOT, SECRET, SECURE, init, render
from tests.deploy.pods import Pods
from tests.deploy.relay import Relay
from tests.support.databases.servers import postgresql
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("pods"), pytest.mark.timeout(900)]


class Program:
    """A program that holds a lock for as long as it runs, and connects by the name of the client service."""

    def __init__(self, pods: Pods, url: str) -> None:
        self._pods = pods
        self._process = pods.run_outside(url, "lock", "/jobs/nightly", "--ttl", "5m", "--", "sleep", "infinity")
        until(lambda: self._fencing_token() or self._process.poll() is not None, what="the lock")
        self._first = self._fencing_token()

    def check(self) -> None:
        """Check that it has held the lock all the time: a new grant would have a larger fencing token."""
        assert self._process.poll() is None
        assert self._fencing_token() == self._first > 0

    def end(self) -> None:
        """Check it once more, and stop it.  It still reaches the cluster, so the lock is free long before the lease expires."""
        self.check()
        self._process.terminate()
        until(lambda: not self._fencing_token(), what="the release of the lock")

    def _fencing_token(self) -> int:
        """Return the fencing token of the lock; 0 if it is free."""
        rows = [line.split("\t") for line in self._pods.execute("locks", "ls", "-o", "plain").splitlines()]
        return int(rows[0][4]) if rows else 0


def certificate(folder: Path, asked: dict[str, Any]) -> dict[str, bytes]:
    """Return the files of the secret that cert-manager makes for a `Certificate`."""
    if not folder.exists():
        assert run(["tls", "init", "--dir", str(folder)]) == Exit.OK
    hosts = [word for name in asked["spec"]["dnsNames"] for word in ("--host", name)]
    assert run(["tls", "node", "all", "--renew", "--dir", str(folder), *hosts]) == Exit.OK
    names = {"tls_crt": "all.pem", "tls_key": "all.key", "ca_crt": "ca.pem"}
    return {key: (folder / name).read_bytes() for key, name in names.items()}


def write_cluster_secret(pods: Pods) -> str:
    """Make the secret as the manual does, and return the URL for programs."""
    made = init("coord.locks.svc")
    pods.write_secret(SECRET["clusterSecret"], COORD_SECRET=made["COORD_SECRET"].encode())
    return made["COORD_URL"]


def pod_of_manual(name: str) -> dict[str, Any]:
    """Return a pod that the manual uses."""
    found: dict[str, Any] = yaml.safe_load((ROOT / "deploy" / f"{name}.yaml").read_text())
    return found


def test_program_keeps_its_lock_while_pods_change_addresses_and_certificates(tmp_path: Path) -> None:
    objects, authority = render(**SECURE), tmp_path / "authority"
    asked = objects["Certificate/coord"]
    with Pods(tmp_path, 3) as pods:
        pods.write_secret(asked["spec"]["secretName"], **certificate(authority, asked))
        pods.write_secret(SECURE["tokenSecret"], token=(authority / "token").read_bytes())
        pods.apply(objects)
        program = Program(pods, "coords://coord.locks.svc:7400?ca=/etc/coord/tls/ca.crt&token_file=/etc/coord/token/token")

        for name in ("coord-0", "coord-1", "coord-2"):
            pods.reschedule(name)
            program.check()

        pods.write_secret(asked["spec"]["secretName"], **certificate(authority, asked))
        for name in ("coord-0", "coord-1", "coord-2"):
            until(lambda name=name: "has read again" in pods.log(name), what=f"{name} reading its new certificate")  # type: ignore[misc]
        program.check()

        for name in ("coord-1", "coord-2"):
            pods.stop(name)
        until(lambda: not pods.passes("readinessProbe", "coord-0"), what="the last node missing the others")
        until(lambda: pods.passes("livenessProbe", "coord-0"), what="a node that has no majority, and that a restart does not help")
        # Apply the original objects again, as after `replicas` was lowered by mistake.
        pods.apply(objects)
        pods.wait_members()
        program.end()


def test_cluster_grows_from_one_node_to_five_and_shrinks_again(tmp_path: Path) -> None:
    with Pods(tmp_path, 5) as pods:
        url = write_cluster_secret(pods)
        pods.apply(render(**SECRET, replicas=1))
        program = Program(pods, url)
        for replicas in (3, 5):
            pods.apply(render(**SECRET, replicas=replicas))
            pods.wait_members()
            assert len(pods.running) == replicas
            program.check()

        for name in ("coord-4", "coord-3"):
            pods.remove_member(name)
            assert pods.exit_code(name) == Exit.UNUSABLE_DATA
        pods.apply(render(**SECRET, replicas=3))
        program.end()


def test_program_keeps_its_lock_during_a_rollout_of_database_backed_pods(tmp_path: Path) -> None:
    with postgresql() as database, Pods(tmp_path, 6) as pods, Relay(pods.network, database.port) as relay:
        engine = {"url": f"postgresql://coord@{relay.address}/postgres"}
        objects, authority = render(**SECURE, engine=engine), tmp_path / "authority"
        asked = objects["Certificate/coord"]
        pods.write_secret(asked["spec"]["secretName"], **certificate(authority, asked))
        pods.write_secret(SECURE["tokenSecret"], token=(authority / "token").read_bytes())
        pods.apply(objects)
        files = "ca=/etc/coord/tls/ca.crt&token_file=/etc/coord/token/token"
        program = Program(pods, f"coords://coord.locks.svc:7400?{files}")
        pods.wait_members()
        former = {*pods.running}

        pods.apply(render(**SECURE, engine=engine, podAnnotations={"example.com/changed": "yes"}))
        program.check()
        pods.wait_members()
        assert len(pods.running) == 2
        assert former.isdisjoint(pods.running)

        relay.cut()
        until(lambda: not any(pods.passes("readinessProbe", name) for name in pods.running), what="pods that miss their database")
        until(lambda: all(pods.passes("livenessProbe", name) for name in pods.running), what="pods that a restart does not help")
        relay.restore()
        pods.wait_ready()
        program.end()


def test_program_keeps_its_lock_when_database_backed_pods_are_killed(tmp_path: Path) -> None:
    """With a cluster secret, pods need no names: they send clients their addresses."""
    with postgresql() as database, Pods(tmp_path, 4) as pods, Relay(pods.network, database.port) as relay:
        pods.write_secret("database", url=f"postgresql://coord@{relay.address}/postgres\n".encode())
        objects = render(**SECRET, engine={"secret": "database"})
        url = write_cluster_secret(pods)
        pods.apply(objects)
        program = Program(pods, url)
        for name in pods.running:
            pods.kill(name)
            pods.apply(objects)
            program.check()
        program.end()


def test_lost_volumes_are_replaced(tmp_path: Path) -> None:
    """One lost volume is replaced automatically, and two of three with the pod that the manual uses."""
    objects = render(insecure=True)
    with Pods(tmp_path, 3) as pods:
        pods.apply(objects)
        program = Program(pods, "coord://coord.locks.svc:7400")
        pods.lose_volume("coord-1")
        pods.apply(objects)
        pods.wait_members()
        program.end()
        pods.execute("topic", "create", "/kept")
        pods.wait_stored("coord-0")

        pods.lose_volume("coord-2")
        pods.lose_volume("coord-1")
        pods.stop("coord-0")
        pods.run_once(pod_of_manual("pod-recover"))
        pods.apply(objects)
        pods.wait_members()
        assert "/kept" in pods.execute("topic", "ls")


def test_cluster_switches_from_its_own_ca_to_a_cluster_secret_and_rotates_the_secret(tmp_path: Path) -> None:
    objects, authority = render(**SECURE), tmp_path / "authority"
    old, new = init("coord.locks.svc"), init("coord.locks.svc")
    with Pods(tmp_path, 3) as pods:
        pods.write_secret("coord-tls", **certificate(authority, objects["Certificate/coord"]))
        pods.write_secret(SECURE["tokenSecret"], token=(authority / "token").read_bytes())
        pods.apply(objects)
        program = Program(pods, "coords://coord.locks.svc:7400?ca=/etc/coord/tls/ca.crt&token_file=/etc/coord/token/token")
        pods.write_secret("coord", COORD_SECRET=old["COORD_SECRET"].encode())
        pods.apply(render(**SECURE, **SECRET))
        program.end()

        program = Program(pods, old["COORD_URL"])
        pods.apply(render(**SECRET))
        pods.write_secret("coord", COORD_SECRET=f"{old['COORD_SECRET']},{new['COORD_SECRET']}".encode())
        until(lambda: all("has read again" in pods.log(name) for name in pods.running), what="nodes reading both secrets")
        program.end()

        program = Program(pods, new["COORD_URL"])
        pods.write_secret("coord", COORD_SECRET=new["COORD_SECRET"].encode())
        until(lambda: all(pods.log(name).count("has read again") > 1 for name in pods.running), what="nodes reading the new secret")
        pods.reschedule("coord-0")
        program.end()


def test_cluster_moves_from_its_volumes_into_a_database(tmp_path: Path) -> None:
    with postgresql() as database, Pods(tmp_path, 2) as pods, Relay(pods.network, database.port) as relay:
        pods.apply(render(insecure=True, replicas=1))
        pods.execute("topic", "create", "/kept")
        pods.stop("coord-0")
        pods.write_secret("coord-database", url=f"postgresql://coord@{relay.address}/postgres\n".encode())
        pods.run_once(pod_of_manual("pod-move"))
        pods.apply(render(insecure=True, engine={"secret": "coord-database"}))
        assert "/kept" in pods.execute("topic", "ls")
