"""Builds the container image, and runs the nodes of the compose files: `python -m tests.deploy.image`; five minutes.

Needs root, podman (`python3 -m scripts.deps image`), the tools that `make test-more` installs, and micromamba, mamba or conda.  The
base image is Debian with conda-forge's Python, so that no registry of images is needed; PYTHON_IMAGE names another one.
"""

import json
import os
import re
import resource
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import yaml

from scripts.environment import install_from_conda_forge
from tests.deploy.charts import ROOT, TOOLS
from tests.support.waiting import until

#: The version of Python in the Dockerfile's own base image.
[PYTHON] = re.findall(r"^ARG PYTHON_IMAGE=\S+:([\d.]+)", (ROOT / "deploy/Dockerfile").read_text(), re.MULTILINE)
BASE, IMAGE, PROJECT = f"localhost/coord-test-python:{PYTHON}", "localhost/coord-test", "coord-test"
POSTGRESQL = "localhost/coord-test-postgresql"
_POSTGRESQL_DOCKERFILE = """
FROM {base}
RUN apt-get update && apt-get install --yes --no-install-recommends postgresql
CMD cd /var/lib/postgresql/data && chown postgres . && \\
    exec setpriv --reuid postgres --regid postgres --clear-groups sh -c 'PATH=$(echo /usr/lib/postgresql/*/bin):$PATH; \\
    [ -e PG_VERSION ] || initdb -A trust . && echo host all all all trust >> pg_hba.conf; exec postgres -D . -c listen_addresses=*'
"""
AUTHORITIES = "/etc/ssl/certs/ca-certificates.crt"


class Podman:
    """Runs podman, with limits that it may set on every machine."""

    def __init__(self, folder: Path) -> None:
        limits = {"nofile": resource.RLIMIT_NOFILE, "nproc": resource.RLIMIT_NPROC}
        most = {name: min(10_000, resource.getrlimit(kind)[1] % 2**63) for name, kind in limits.items()}
        settings = folder / "containers.conf"
        ulimits = [f"{name}={number}:{number}" for name, number in most.items()]
        # Debian's crun refuses machines that have both versions of control groups.
        settings.write_text(f'[containers]\ndefault_ulimits = {json.dumps(ulimits)}\n[engine]\nruntime = "runc"\n')
        self._environment = {**os.environ, "CONTAINERS_CONF": str(settings)}
        self._compose_file = folder / "compose.yaml"

    def __call__(self, *words: str, check: bool = True) -> str:
        """Return what it prints.  `check`: it must succeed."""
        return self._run("podman", *words, check=check)

    def wait_healthy(self, container: str) -> None:
        """Repeat the health check, as Docker does: on a busy machine, one can exceed its timeout."""
        command = ["podman", "healthcheck", "run", container]
        until(lambda: subprocess.run(command, env=self._environment, check=False).returncode == 0, f"a healthy {container}")

    def compose(self, *words: str) -> None:
        self._run(str(TOOLS / "podman-compose"), "--project-name", PROJECT, "--file", str(self._compose_file), *words)

    def _run(self, *command: str, check: bool = True) -> str:
        """Run a command.  Show its errors only if it fails: without systemd, podman warns that it cannot run health checks."""
        done = subprocess.run(command, env=self._environment, capture_output=True, text=True, check=False)
        if check and done.returncode:
            sys.exit(f"{' '.join(command)} has failed:\n{done.stdout}{done.stderr}")
        return done.stdout

    def write_compose_file(self, content: Mapping[str, object]) -> None:
        self._compose_file.write_text(yaml.safe_dump(content))


def make_base(podman: Podman, folder: Path) -> None:
    """Make an image of Debian with Python, once."""
    if podman("images", "--quiet", BASE):
        return
    system = folder / "system"
    command = ["debootstrap", "--variant=minbase", "--include=ca-certificates,tzdata", "stable", str(system)]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    install_from_conda_forge(system / "opt/python", f"python={PYTHON}")
    # This Python would look for time zones in the folder into which it was installed.
    variables = ["--change", "ENV PATH=/usr/sbin:/usr/bin:/opt/python/bin", "--change", "ENV PYTHONTZPATH=/usr/share/zoneinfo"]
    with subprocess.Popen(["tar", "-C", system, "-c", "."], stdout=subprocess.PIPE) as archive:
        subprocess.run(["podman", "import", "--quiet", *variables, "-", BASE], stdin=archive.stdout, check=True)


def build(podman: Podman, folder: Path, base: str) -> None:
    # The build may use this machine's network, and trusts the authorities that this machine trusts.
    trusted = folder / "pip.conf"
    trusted.write_text(f"[global]\ncert = {AUTHORITIES}\n")
    volumes = ["--volume", f"{AUTHORITIES}:{AUTHORITIES}:ro", "--volume", f"{trusted}:/etc/pip.conf:ro"]
    options = ["--format", "docker", "--network", "host", "--build-arg", f"PYTHON_IMAGE={base}", *volumes]
    podman("build", "--quiet", *options, "--file", f"{ROOT}/deploy/Dockerfile", "--tag", IMAGE, str(ROOT))
    print("the image has", podman("run", "--rm", "--entrypoint", "python3", IMAGE, "--version"), end="", file=sys.stderr)


def build_postgresql(podman: Podman, folder: Path, base: str) -> None:
    """Make an image that takes the place of the official one, once."""
    if not podman("images", "--quiet", POSTGRESQL):
        (folder / "Dockerfile").write_text(_POSTGRESQL_DOCKERFILE.format(base=base))
        podman("build", "--quiet", "--format", "docker", "--network", "host", "--tag", POSTGRESQL, str(folder))


def write_files(podman: Podman, folder: Path, file: str, names: Sequence[str]) -> None:
    """Write a compose file with other images, and without ports on this machine."""
    content = yaml.safe_load((ROOT / "deploy" / file).read_text())
    for service in content["services"].values():
        service["image"] = IMAGE if service.pop("build", None) else POSTGRESQL
        service.pop("ports", None)
    podman.write_compose_file(content)
    (folder / ".env").write_text(podman("run", "--rm", IMAGE, "init", *names))


def check_nodes(podman: Podman, names: Sequence[str], tolerates: int) -> None:
    podman.compose("up", "--detach", "--no-build")
    nodes = [f"{PROJECT}_{name}_1" for name in names]

    def status() -> bool:
        found = json.loads(podman("exec", nodes[0], "coord", "-o", "json", "status", check=False) or "{}")
        return bool(found) and len(found["nodes"]) == len(nodes) and found["tolerates"] >= tolerates

    until(status, what="nodes that work")
    for node in nodes:
        podman.wait_healthy(node)
        assert podman("exec", node, "id", "--user") == "10001\n"
    until(lambda: "The console is at https://" in podman("logs", f"{PROJECT}_console_1"), what="the console")
    podman.wait_healthy(f"{PROJECT}_console_1")
    assert podman("exec", nodes[1], "coord", "lock", "/jobs/nightly", "--", "echo", "done") == "done\n"
    assert "admin" in podman("exec", nodes[1], "coord", "access", "ls"), "it has COORD_URL, but uses its secret"
    podman("exec", nodes[1], "coord", "topic", "create", "/kept")
    podman("stop", *nodes)
    codes = [podman("inspect", "--format", "{{.State.ExitCode}}", node).strip() for node in nodes]
    assert codes == ["0"] * len(nodes), codes
    # Recreate the containers, with new addresses and the same volumes.
    podman.compose("down")
    podman.compose("up", "--detach", "--no-build")
    until(status, what="the same nodes")
    assert "/kept" in podman("exec", nodes[0], "coord", "topic", "ls")


def check_one_line(podman: Podman, folder: Path) -> None:
    """Add the manual's line to an application's compose file.  A program that has only the URL gets a lock."""
    [line] = [each for each in (ROOT / "deploy" / "README.md").read_text().splitlines() if each.startswith("  coord: {")]
    made = podman("run", "--rm", IMAGE, "init", "coord")
    (folder / "coord.env").write_text(f"{made}COORD_ENGINE=postgresql://postgres@db/postgres\n")
    url = [each for each in made.splitlines() if each.startswith("COORD_URL=")]
    program = {"image": IMAGE, "entrypoint": ["sleep"], "command": ["infinity"], "environment": url}
    database = {"image": POSTGRESQL, "tmpfs": ["/var/lib/postgresql/data"]}
    podman.write_compose_file(
        {"services": {"db": database, "app": program, "coord": yaml.safe_load(line)["coord"] | {"image": IMAGE}}}
    )
    podman.compose("up", "--detach")
    assert podman("exec", f"{PROJECT}_app_1", "coord", "--timeout", "60s", "lock", "/job", "--", "echo", "done") == "done\n"


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="coord-image-") as name:
        folder = Path(name)
        podman = Podman(folder)
        if not (base := os.environ.get("PYTHON_IMAGE", "")):
            make_base(podman, folder)
        build(podman, folder, base or BASE)
        build_postgresql(podman, folder, base or BASE)
        for file, names, tolerates in (("compose.yaml", ("n1", "n2", "n3"), 1), ("compose-postgresql.yaml", ("n1", "n2"), 0)):
            write_files(podman, folder, file, names)
            try:
                check_nodes(podman, names, tolerates)
            finally:
                podman.compose("down", "--volumes")
        try:
            check_one_line(podman, folder)
        finally:
            podman.compose("down", "--volumes")
    print("the image works: the nodes of both compose files kept their cluster in new containers", file=sys.stderr)


if __name__ == "__main__":
    main()
