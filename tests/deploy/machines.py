"""Machines as the manual describes them, made of Linux namespaces: they run the manual's commands unchanged.

Each machine has the address that the manual gives it, its own /etc, /var/lib and processes, and a `systemctl` that runs the
unit of `coord install`.  All processes of a machine end with it, and all machines end with the process that made them.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import pytest

from tests.deploy.service import HERE, ROOT, located
from tests.support.cluster.namespaces import PROGRAMS, Namespaces, NotAllowed
from tests.support.dev_cluster import COORD, TIMEOUT_S
from tests.support.programs import program
from tests.support.waiting import until

#: The files of /etc that programs need, taken from the real machine.
_HOST_ETC_FILES = ("alternatives", "ld.so.cache", "login.defs", "nsswitch.conf")
_BOOT_SCRIPT = """
mount --bind "$0" /mnt && mount --bind /mnt/etc /etc && mount --bind /mnt/var/lib /var/lib && mount --bind /mnt/var/log /var/log &&
hostname "$1" &&
echo up && exec env --ignore-signal=CHLD cat
"""
# Python and these sources may be in a user's home directory.  So the user `coord` may read everything, but write only its own
# files.
_AS_USER = 'setpriv --reuid "$user" --regid "$user" --clear-groups --inh-caps +dac_read_search --ambient-caps +dac_read_search'
_PROGRAMS = {
    "bin/sudo": f"""
if [ "$1" = -u ]; then user=$2; shift 2; exec {_AS_USER} "$@"; fi
exec "$@"
""",
    "bin/systemctl": f'PYTHONPATH={ROOT} exec {sys.executable} -m tests.deploy.service "$@"\n',
    "bin/journalctl": f'[ "$1 $2 $3" = "-u coord -g" ] && exec grep -e "$4" {HERE}/journal\n',
    # On a busy machine, the default of 10 s may not be enough for a request.
    "opt/coord/bin/coord": f'exec {" ".join(COORD)} --timeout {TIMEOUT_S:g}s "$@"\n',
}
#: Timeout of any command on a machine, which may start several nodes one after the other.
_RUN_S_MAX = 400


def _node_on(machine: str) -> str:
    """Return the name of a machine's node, which is also its host name: nodes can find each other by it."""
    return machine.replace("h", "n")


class Machine:
    def __init__(self, name: str, network: Namespaces, folder: Path, hosts: str) -> None:
        """`hosts`: text of `/etc/hosts`."""
        self.name, self.folder, self._hosts = name, folder, hosts
        self._populate_root_directory()
        separate = ["unshare", "--mount", "--uts", "--pid", "--mount-proc", "--fork", "--kill-child"]
        boot = [*separate, "sh", "-c", _BOOT_SCRIPT, str(folder), _node_on(name)]
        self._first = subprocess.Popen(
            network.command(name, boot), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        assert self._first.stdout is not None
        if self._first.stdout.readline() != "up\n":
            _, output_lines = self._first.communicate()
            raise NotAllowed(f"a machine cannot be made of namespaces: {output_lines}")
        first = Path(f"/proc/{self._first.pid}/task/{self._first.pid}/children").read_text().strip()
        self._write_program("enter", self._nsenter_script(first))

    def _populate_root_directory(self) -> None:
        for place in ("bin", "etc/systemd/system", "root", "opt/coord/bin", "var/lib", "var/log"):
            (self.folder / place).mkdir(parents=True)
        for name in _HOST_ETC_FILES:
            if os.path.exists(f"/etc/{name}"):
                subprocess.run(["cp", "-a", f"/etc/{name}", self.folder / "etc"], check=True)
        (self.folder / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
        (self.folder / "etc/group").write_text("root:x:0:\n")
        (self.folder / "etc/hosts").write_text(self._hosts)
        for name, text in _PROGRAMS.items():
            self._write_program(name, text)

    def _write_program(self, name: str, text: str) -> None:
        path = self.folder / name
        path.write_text(f"#!/bin/sh\n{text}")
        path.chmod(0o755)

    def _nsenter_script(self, first: str) -> str:
        path = f"{HERE}/bin:{HERE}/opt/coord/bin:{os.environ['PATH']}"
        entering = f"nsenter --target {first} --mount --uts --net --pid"
        return f'exec {entering} env PATH="{path}" HOME={HERE}/root sh -e -c "cd\n$*"\n'

    def command(self, line: str, **variables: str) -> Sequence[str]:
        """Return the command that runs a shell line on this machine, as root and in root's directory."""
        exports = "".join(f"export {name}='{value}'\n" for name, value in variables.items())
        return [str(self.folder / "enter"), located(exports + line)]

    def run(self, line: str, *, retried: Collection[int] = (), **variables: str) -> str:
        """Run a shell line to its end, and return what it prints.  `retried`: exit codes after which it is run again."""

        def run_once() -> subprocess.CompletedProcess[str] | None:
            done = subprocess.run(self.command(line, **variables), capture_output=True, text=True, check=False, timeout=_RUN_S_MAX)
            return None if done.returncode in retried else done

        done = until(run_once, what=f"{self.name}$ {line}")
        assert done.returncode == 0, (
            f"{self.name}$ {line}\nexit code {done.returncode}\n{done.stdout}{done.stderr}\n{self.journal()}"
        )
        return str(done.stdout)

    def journal(self) -> str:
        """Return what the node has logged."""
        path = self.folder / "journal"
        return path.read_text() if path.exists() else ""

    def write(self, place: str, text: str) -> None:
        path = Path(str(self.folder) + place)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(located(text))

    def close(self) -> None:
        if self._first.returncode is None:
            self._first.kill()
            self._first.communicate()


class Terminal:
    """A command that stays running on a machine."""

    def __init__(self, machine: Machine, name: str, line: str, **variables: str) -> None:
        self._machine, self._name = machine, name
        self._output = machine.folder / f"{name}.output"
        command = machine.command(f"echo $$ > {name}.pid; exec {line}", **variables)
        with self._output.open("wb") as file:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)

    def output_lines(self) -> list[str]:
        return self._output.read_text().splitlines()

    def wait_for(self, pattern: str) -> str:
        """Wait for an output line that matches the pattern, and return it."""

        def found() -> str:
            line = next((line for line in self.output_lines() if re.search(pattern, line)), "")
            assert line or self.process.poll() is None, f"{self._name} has ended:\n{self._output.read_text()}"
            return line

        line: str = until(found, what=f"{pattern!r} in the output of {self._name}")
        return line

    def interrupt(self) -> int:
        """Press Ctrl-C, and return the exit code."""
        self._machine.run(f"kill -INT $(cat {self._name}.pid)")
        return self.process.wait(TIMEOUT_S)


class Machines:
    """A set of machines, indexed by name.  `close` ends all."""

    def __init__(self, folder: Path, addresses: Mapping[str, str]) -> None:
        self._folder = folder
        self._machines: dict[str, Machine] = {}
        hosts = "127.0.0.1 localhost\n" + "".join(
            f"{address} {_node_on(name)} {_node_on(name)}.example.com\n" for name, address in addresses.items()
        )
        for name in PROGRAMS:
            program(name)
        try:
            self.network = Namespaces([*addresses])
            for name, address in addresses.items():
                self.network.add_address(name, address)
                self._machines[name] = Machine(name, self.network, folder / name, hosts)
        except (NotAllowed, OSError) as error:
            self.close()
            pytest.skip(str(error))
        programs = folder / "programs"
        programs.mkdir()
        (programs / "ssh").write_text(f'#!/bin/sh\nhost=$1\nshift\nexec {folder}/$host/enter "$*"\n')
        (programs / "ssh").chmod(0o755)

    def __getitem__(self, name: str) -> Machine:
        return self._machines[name]

    def run(self, script: str) -> None:
        """Run a script that does all of its work by `ssh`, which reaches these machines only."""
        environment = {**os.environ, "PATH": f"{self._folder / 'programs'}:{os.environ['PATH']}"}
        subprocess.run(["sh", "-e", "-c", script], env=environment, check=True, timeout=_RUN_S_MAX)

    def copy(self, source: str, file: str, target: str, name: str = "") -> None:
        """Copy a file from root's directory on one machine to that of another, under another name if there is one."""
        shutil.copy(self[source].folder / "root" / file, self[target].folder / "root" / (name or Path(file).name))

    def close(self) -> None:
        for machine in self._machines.values():
            machine.close()
        if hasattr(self, "network"):
            self.network.close()
