"""A network of Linux namespaces: each host has its own, and a hub routes between them.

A routing rule in the hub, `from A to B blackhole`, silently drops packets in one direction, as a broken switch does: TCP
retransmits, and neither side gets an error.  Needs Linux, iproute2 and the right to create namespaces (root).

The namespaces have no names on the machine.  Each lives as long as a process in it, and that process exits when this one does, even
if this one is killed.
"""

import ctypes
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PORT = 7400
_CLONE_NEWNET = 0x40000000
_TIMEOUT_S = 60.0

PROGRAMS = ("unshare", "nsenter", "ip")


class NotAllowed(Exception):
    """Network namespaces are not available on this machine, or to this user."""


class _Namespace:
    """One namespace, kept alive by a process that exits when its standard input closes."""

    def __init__(self) -> None:
        self._holder = subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self.pid = self._holder.pid
        self.path = f"/proc/{self.pid}/ns/net"
        ours, end = os.readlink("/proc/self/ns/net"), time.monotonic() + _TIMEOUT_S
        while self._namespace_id() == ours:
            if self._holder.poll() is not None or time.monotonic() > end:
                self.close()
                raise NotAllowed("network namespaces cannot be made here")
            time.sleep(0.002)

    def _namespace_id(self) -> str:
        try:
            return os.readlink(self.path)
        except OSError:
            raise NotAllowed("network namespaces cannot be made here") from None

    def ip(self, *lines: str) -> None:
        """Run iproute2 commands in the namespace.  Raises an error if one fails."""
        done = subprocess.run(
            ["nsenter", f"--net={self.path}", "ip", "-batch", "-"],
            input="\n".join(lines),
            capture_output=True,
            text=True,
            check=False,
            timeout=_TIMEOUT_S,
        )
        if done.returncode:
            raise NotAllowed(f"ip refused {lines}: {done.stderr.strip()}")

    def close(self) -> None:
        self._holder.kill()
        self._holder.wait()
        if self._holder.stdin is not None:
            self._holder.stdin.close()


class Namespaces:
    kind = "network namespaces"
    #: The address of the namespace that routes between the hosts.  Every host can reach it.
    hub = "10.77.1.1"

    def __init__(self, hosts: Sequence[str]) -> None:
        """Raises `NotAllowed`."""
        if any(shutil.which(program) is None for program in PROGRAMS):
            raise NotAllowed("unshare, nsenter or ip is missing (util-linux, iproute2)")
        self._numbers = {host: number for number, host in enumerate(hosts, start=1)}
        self._blocked: set[tuple[str, str]] = set()
        self._namespaces: dict[str, _Namespace] = {}
        self._watcher = ThreadPoolExecutor(1, initializer=self._enter_hub_namespace)
        try:
            self._hub = _Namespace()
            self._namespaces[""] = self._hub
            self._hub.ip("link set lo up")
            self.run(lambda: Path("/proc/sys/net/ipv4/ip_forward").write_text("1"))
            for host in hosts:
                self._add_host(host)
        except (NotAllowed, OSError, subprocess.SubprocessError) as error:
            self.close()
            raise NotAllowed(str(error)) from error

    def address(self, node: str) -> str:
        return f"{self._host_address(node)}:{PORT}"

    def listening(self, node: str) -> list[str]:
        return ["--listen", self.address(node), "--insecure"]

    def command(self, host: str, command: Sequence[str]) -> list[str]:
        return ["nsenter", f"--net={self._namespaces[host].path}", "--", *command]

    def run[T](self, work: Callable[[], T]) -> T:
        """Call `work` in a thread of the hub's namespace.  Threads that `work` starts inherit the namespace."""
        return self._watcher.submit(work).result()

    def block(self, links: Iterable[tuple[str, str]]) -> None:
        new = set(links) - self._blocked
        self._blocked |= new
        self._change_rules("add", new)

    def unblock(self, links: Iterable[tuple[str, str]]) -> None:
        gone = set(links) & self._blocked
        self._blocked -= gone
        self._change_rules("del", gone)

    def heal(self) -> None:
        self.unblock(self._blocked)

    def add_address(self, host: str, address: str) -> None:
        """Let a host be reached at one more address."""
        self._namespaces[host].ip(f"addr add {address}/32 dev eth0")
        self._hub.ip(f"route add {address}/32 via {self._host_address(host)}")

    def remove_address(self, host: str, address: str) -> None:
        self._hub.ip(f"route del {address}/32")
        self._namespaces[host].ip(f"addr del {address}/32 dev eth0")

    def close(self) -> None:
        self._watcher.shutdown(wait=True, cancel_futures=True)
        while self._namespaces:
            self._namespaces.popitem()[1].close()

    def _change_rules(self, verb: str, links: Iterable[tuple[str, str]]) -> None:
        lines = [
            f"rule {verb} from {self._host_address(source)} to {self._host_address(target)} blackhole"
            for source, target in sorted(links)
        ]
        if lines:
            self._hub.ip(*lines)

    def _host_address(self, name: str) -> str:
        return f"10.77.{self._numbers[name]}.2"

    def _add_host(self, host: str) -> None:
        number, space = self._numbers[host], _Namespace()
        self._namespaces[host] = space
        self._hub.ip(
            f"link add h{number} type veth peer name eth0 netns {space.pid}",
            f"addr add 10.77.{number}.1/24 dev h{number}",
            f"link set h{number} up",
        )
        space.ip(
            "link set lo up",
            f"addr add 10.77.{number}.2/24 dev eth0",
            "link set eth0 up",
            f"route add default via 10.77.{number}.1",
        )

    def _enter_hub_namespace(self) -> None:
        """Move the current thread into the hub's namespace.  Threads and processes that it starts inherit that."""
        libc = ctypes.CDLL(None, use_errno=True)
        handle = os.open(self._hub.path, os.O_RDONLY)
        try:
            if libc.setns(handle, _CLONE_NEWNET):
                raise NotAllowed(os.strerror(ctypes.get_errno()))
        finally:
            os.close(handle)
