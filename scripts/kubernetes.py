"""Tests the Helm chart against a real API server and controllers of Kubernetes; one minute.

`python3 -m scripts.kubernetes [OPTIONS OF PYTEST]` installs Kubernetes from conda-forge into build/kubernetes (600 MB), and etcd
from Debian.  It needs micromamba, mamba or conda.  The servers listen on loopback, and your own kubeconfig is not used.
"""

import subprocess
import sys

from scripts import deps
from scripts.environment import ROOT, install_from_conda_forge

PREFIX = ROOT / "build" / "kubernetes"
VERSION = "1.34.3"


def install() -> None:
    if not any(PREFIX.glob(f"conda-meta/kubernetes-server-{VERSION}-*.json")):
        install_from_conda_forge(PREFIX, *(f"kubernetes-{part}={VERSION}" for part in ("server", "client")))


if __name__ == "__main__":
    install()
    deps.install({"etcd-server": "etcd"})
    subprocess.run(["make", "--silent", "setup", "build/deploy-tools/.installed"], cwd=ROOT, check=True)
    tests = [ROOT / ".venv/bin/python", "-m", "pytest", "-q", "-m", "slow", "tests/deploy/test_kubernetes.py", *sys.argv[1:]]
    sys.exit(subprocess.run(tests, cwd=ROOT, check=False).returncode)
