"""Tests the Helm chart against a real API server and controllers of Kubernetes; one minute.

`python3 -m scripts.kubernetes [OPTIONS OF PYTEST]` installs Kubernetes from conda-forge into build/kubernetes (600 MB), and etcd
from Debian.  It needs micromamba, mamba or conda.  The servers listen on loopback, and your own kubeconfig is not used.
"""

import shutil
import subprocess
import sys
from pathlib import Path

from scripts import deps

ROOT = Path(__file__).resolve().parent.parent
PREFIX = ROOT / "build" / "kubernetes"
VERSION = "1.34.3"


def install() -> None:
    if any(PREFIX.glob(f"conda-meta/kubernetes-server-{VERSION}-*.json")):
        return
    installer = next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None)
    if installer is None:
        sys.exit("Kubernetes comes from conda-forge, so install micromamba first: https://mamba.readthedocs.io")
    packages = [f"kubernetes-{part}={VERSION}" for part in ("server", "client")]
    options = ["--yes", "--quiet", "--prefix", str(PREFIX), "--override-channels", "--channel", "conda-forge"]
    subprocess.run([installer, "create", *options, *packages], check=True)


if __name__ == "__main__":
    install()
    deps.install({"etcd-server": "etcd"})
    subprocess.run(["make", "--silent", "setup", "build/deploy-tools/.installed"], cwd=ROOT, check=True)
    tests = [ROOT / ".venv/bin/python", "-m", "pytest", "-q", "-m", "slow", "tests/deploy/test_kubernetes.py", *sys.argv[1:]]
    sys.exit(subprocess.run(tests, cwd=ROOT, check=False).returncode)
