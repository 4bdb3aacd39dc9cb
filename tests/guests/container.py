"""A guest that shares the host's kernel: systemd-nspawn boots it, with systemd as its first process."""

import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.guests.guest import Guest
from tests.guests.network import Network, children, remove_cgroups
from tests.support.waiting import TIMEOUT_S, until

_REBOOT_EXIT_CODE = 133
_CGROUPS = Path("/sys/fs/cgroup")


class Container(Guest):
    def __init__(self, name: str, network: Network, layers: Sequence[Path] = (), *, has_volume: bool = False) -> None:
        """Make the container, and boot it.  `has_volume`: the node's data is not on the overlay, which `coord doctor` refuses."""
        super().__init__(name, network, layers)
        if has_volume:
            network.run(f"cd '{self.folder}'; mkdir -m 700 volume root/var/lib/coord; mount --bind volume root/var/lib/coord")
        self._cgroups = [own / f"coord-{self.folder.name}" for own in _own_cgroups()]
        network.cgroups += self._cgroups
        self.boot()

    def boot(self) -> None:
        self.network.run(f"""
            ip netns add {self.name}
            ip link add {self.name} up master lan type veth peer name eth0 address {self.mac_address} netns {self.name}
        """)
        for cgroup in self._cgroups:
            cgroup.mkdir()
        join_cgroups = "".join(f"echo 0 >'{cgroup}/cgroup.procs'; " for cgroup in self._cgroups)
        nspawn = [
            *("systemd-nspawn", "--boot", "--register=no", "--keep-unit", "--resolv-conf=off", "--link-journal=no"),
            *("--console=read-only", "--capability=CAP_NET_ADMIN", f"--machine={self.name}", f"--directory={self.root}"),
            f"--network-namespace-path=/run/netns/{self.name}",
        ]
        console = self.folder / "console.log"
        with console.open("ab") as log:
            command = self.network.command("sh", "-ec", f'{join_cgroups}exec "$@"', "sh", *nspawn)
            self._nspawn = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)

        def find_init() -> int:
            assert self._nspawn.poll() is None, f"{self.name} does not boot:\n{console.read_text()}"
            return _descendant_named("systemd", self._nspawn.pid)

        self._init_pid = until(find_init, what=f"systemd starts on {self.name}")
        self.wait_for("systemctl is-system-running | grep -Ex 'running|degraded'")

    def enter(self) -> list[str]:
        environment = ["env", "-i", "HOME=/root", "LANG=C.UTF-8", "PATH=/usr/local/bin:/usr/sbin:/usr/bin"]
        return ["nsenter", "--all", "--target", str(self._init_pid), *environment, "bash", "-c"]

    def reboot(self) -> None:
        self.attempt("systemctl reboot")
        assert self._wait_for_end() == _REBOOT_EXIT_CODE
        self.boot()

    def halt(self) -> None:
        self.attempt("systemctl poweroff")
        assert self._wait_for_end() == 0

    def kill(self) -> None:
        """End all processes at once, and take the machine off the network."""
        os.kill(self._init_pid, signal.SIGKILL)
        self._wait_for_end()

    def _wait_for_end(self) -> int:
        code = self._nspawn.wait(2 * TIMEOUT_S)
        self.network.run(f"ip link delete {self.name}; ip netns delete {self.name}")
        remove_cgroups(self._cgroups)
        return code


def _own_cgroups() -> list[Path]:
    """Return this process's control groups in the hierarchies that systemd uses to keep track of processes."""
    if (_CGROUPS / "cgroup.procs").exists():
        hierarchies = {"": _CGROUPS}
    else:
        hierarchies = {"": _CGROUPS / "unified", "name=systemd": _CGROUPS / "systemd"}
    found = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers in hierarchies and hierarchies[controllers].exists():
            found.append(hierarchies[controllers] / path.lstrip("/"))
    return found


def _descendant_named(name: str, pid: int) -> int:
    """Return the process id, or 0."""
    try:
        if Path(f"/proc/{pid}/comm").read_text().strip() == name:
            return pid
        return max((_descendant_named(name, child) for child in children(pid)), default=0)
    except FileNotFoundError, ProcessLookupError:  # nspawn's helpers are short-lived
        return 0
