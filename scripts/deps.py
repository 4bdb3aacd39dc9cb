"""Installs what tests need, from Debian or Ubuntu: nothing for `make test`, `more` for `make test-more`, `image` or `model`."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

#: For each package, a program on the PATH or a file which shows that it is installed.
TEST = {
    "redis-server": "redis-server",
    "curl": "curl",
    "jq": "jq",
    "nodejs": "node",
}
POSTGRESQL = {"postgresql": "/usr/lib/postgresql/*/bin/postgres"}
MORE = POSTGRESQL | {
    "rabbitmq-server": "/usr/lib/rabbitmq/bin/rabbitmq-server",
    "prometheus": "promtool",
    "mariadb-server-core": "/usr/sbin/mariadbd",
    "mariadb-client-core": "/usr/sbin/mariadbd",
    "pgbouncer": "/usr/sbin/pgbouncer",
    "etcd-server": "etcd",
    "etcd-client": "etcdctl",
    "chromium": "chromium",
    "golang-go": "go",
    "php-cli": "php",
    "php-curl": "/usr/lib/php/*/curl.so",
}
#: Packages to build and run the container image.
IMAGE = {name: name for name in ("podman", "debootstrap", "runc", "iptables")} | {
    "netavark": "/usr/lib/podman/netavark",
    "aardvark-dns": "/usr/lib/podman/aardvark-dns",
}
GROUPS = {"": TEST, "more": TEST | MORE, "image": IMAGE, "model": {"default-jre-headless": "java"}}
#: Tests start their own servers.  Debian starts these as services, too.
SERVICES = {"rabbitmq-server": "rabbitmq-server", "prometheus": "prometheus", "pgbouncer": "pgbouncer", "etcd-server": "etcd"}


def _is_installed(mark: str) -> bool:
    return any(Path("/").glob(mark[1:])) if mark.startswith("/") else shutil.which(mark) is not None


def install(packages: dict[str, str]) -> None:
    """Install the packages that are missing, and disable their services."""
    missing = [name for name, mark in packages.items() if not _is_installed(mark)]
    if not missing:
        return
    print("installing", *missing, "(Debian/Ubuntu)", flush=True)
    sudo = [] if os.geteuid() == 0 else ["sudo"]
    subprocess.run([*sudo, "apt-get", "update", "-qq"], check=True)
    apt = ["env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "install", "-y", "-qq", "--no-install-recommends"]
    subprocess.run([*sudo, *apt, *missing], check=True, stdout=subprocess.DEVNULL)
    for service in (SERVICES[name] for name in missing if name in SERVICES):
        for command in (["service", service, "stop"], ["update-rc.d", service, "disable"]):
            subprocess.run([*sudo, *command], check=False, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


if __name__ == "__main__":
    install(GROUPS["".join(sys.argv[1:])])
