"""Builds the files of the guests: a Debian system, and the packages that pip and micromamba find in it.

`python -m tests.guests.system` needs root and the network.  The guests themselves reach only each other.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from scripts.environment import install_from_conda_forge
from tests.support.cluster.releases import PREVIOUS_RELEASE_COMMIT

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / "build" / "guests"
SYSTEM = FOLDER / "system"
#: The checkout whose manual and code are tested.  With an earlier release, the tests show which of its faults they find.
CHECKOUT = Path(os.environ.get("TEST_CHECKOUT", ROOT)).resolve()
#: Where a guest has a copy of this checkout, and one of the last release.
SOURCE = "/root/coord"
PREVIOUS_SOURCE = "/root/previous"
PREVIOUS_RELEASE = "0.9.0"

_RELEASE = "bookworm"
#: The Python with which each release's manual installs it: conda-forge's for this one, and Debian's for 0.9.0.
_PYTHONS = {SOURCE: "3.15", PREVIOUS_SOURCE: "3.11"}
#: Where a guest has its copy of conda-forge, with only the packages for Python.
_CHANNELS = "/srv/conda"
_PACKAGES = (
    *("systemd", "systemd-sysv", "udev", "dbus", "linux-image-cloud-amd64", "e2fsprogs", "iproute2", "nftables", "procps"),
    *("python3", "python3-venv", "sudo", "openssh-server", "curl", "redis-server", "haproxy", "nginx-light"),
)
_SET_UP = """
useradd --create-home app
ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519
cp /root/.ssh/id_ed25519.pub /root/.ssh/authorized_keys
printf 'StrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nLogLevel error\n' >/root/.ssh/config
printf '[global]\nno-index = true\nfind-links = /srv/wheels\n' >/etc/pip.conf
echo '/dev/vda / ext4 defaults 0 1' >/etc/fstab
: >/etc/resolv.conf
systemctl --quiet disable redis-server haproxy nginx apt-daily.timer apt-daily-upgrade.timer
systemctl --quiet enable systemd-networkd
"""


def build() -> None:
    """Build Debian if it is missing, and copy the present state of the checkout into it."""
    os.umask(0o022)
    stamp = FOLDER / "recipe"
    recipe = repr((_RELEASE, _PACKAGES, _SET_UP, _PYTHONS))
    if not stamp.exists() or stamp.read_text() != recipe:
        stamp.unlink(missing_ok=True)
        _build_debian()
        _add_conda_forge()
        stamp.write_text(recipe)
    _copy_sources()
    _download_wheels()


def _build_debian() -> None:
    print(f"building Debian in {SYSTEM}, which takes some minutes", flush=True)
    FOLDER.mkdir(parents=True, exist_ok=True)
    subprocess.run(["rm", "-rf", "--one-file-system", SYSTEM], check=True)
    # debootstrap mounts /proc and /sys.  In namespaces of its own, it leaves no mount and no process behind if it is interrupted.
    isolated = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    options = ["--variant=minbase", f"--include={','.join(_PACKAGES)}"]
    subprocess.run([*isolated, "debootstrap", *options, _RELEASE, SYSTEM, *_mirror()], stdout=subprocess.DEVNULL, check=True)
    subprocess.run(["chroot", SYSTEM, "sh", "-ec", _SET_UP], check=True)


def _mirror() -> list[str]:
    """Return this machine's mirror of Debian.  Without one, debootstrap takes its default."""
    command = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Origin: Debian", "Label: Debian"]
    return subprocess.check_output(command, text=True).split()[:1]


def _add_conda_forge() -> None:
    """Install micromamba in the system, and give it a local channel that has Python."""
    with tempfile.TemporaryDirectory(dir=FOLDER) as name:
        folder = Path(name)
        install_from_conda_forge(folder / "tool", "micromamba")
        micromamba = shutil.copy(folder / "tool/bin/micromamba", inside("/usr/local/bin"))
        create = [micromamba, "create", "--quiet", "--yes", "--download-only", "--prefix", folder / "python"]
        packages = ["--override-channels", "--channel", "conda-forge", f"python={_PYTHONS[SOURCE]}"]
        subprocess.run([*create, *packages], env=os.environ | {"CONDA_PKGS_DIRS": str(folder / "cache")}, check=True)
        _write_channel(folder / "cache")
    inside("/etc/conda").mkdir()
    inside("/etc/conda/condarc").write_text(f"channel_alias: file://{_CHANNELS}\n")


def _write_channel(cache: Path) -> None:
    """Make a channel of the packages in a cache of micromamba."""
    indexes = defaultdict(lambda: {"packages": {}, "packages.conda": {}})
    for file in cache.glob("**/info/repodata_record.json"):
        record = json.loads(file.read_text())
        del record["url"], record["channel"]
        archive = file.parents[2] / record["fn"]
        folder = inside(f"{_CHANNELS}/conda-forge/{record['subdir']}")
        folder.mkdir(parents=True, exist_ok=True)
        shutil.copy(archive, folder)
        indexes[folder]["packages.conda" if archive.suffix == ".conda" else "packages"][archive.name] = record
    for folder, index in indexes.items():
        (folder / "repodata.json").write_text(json.dumps(index))


def inside(path: str) -> Path:
    """Return where this machine has a file of the system."""
    return SYSTEM / path.lstrip("/")


def _copy_sources() -> None:
    for source in (SOURCE, PREVIOUS_SOURCE):
        shutil.rmtree(inside(source), ignore_errors=True)
        inside(source).mkdir()
    left_out = ["--exclude=./build", "--exclude=./.*", "--exclude=__pycache__"]
    files = subprocess.check_output(["tar", "-C", CHECKOUT, *left_out, "-c", "."])
    subprocess.run(["tar", "-C", inside(SOURCE), "-x"], input=files, check=True)
    files = subprocess.check_output(["git", "-c", f"safe.directory={ROOT}", "archive", PREVIOUS_RELEASE_COMMIT], cwd=ROOT)
    subprocess.run(["tar", "-C", inside(PREVIOUS_SOURCE), "-x"], input=files, check=True)


def _download_wheels() -> None:
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--only-binary=:all:"]
    for source, python in _PYTHONS.items():
        pins = inside(f"{source}/constraints/dev.txt")
        options = ["--python-version", python, "--constraint", pins, "--dest", inside("/srv/wheels")]
        # hatchling brings packaging, which kombu needs for Redis.
        subprocess.run([*pip, *options, "hatchling", "redis", f"{inside(source)}[console,postgresql]"], check=True)


if __name__ == "__main__":
    if os.geteuid() != 0:
        sys.exit("only root can build and boot the guests")
    build()
