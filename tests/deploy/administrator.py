"""Simulates an administrator who runs a cluster with the commands that the pages for operators show: see `PAGES`."""

import json
import re
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import Any

from coord_core.cli.exits import Exit
from tests.deploy.machines import Machine, Machines, Terminal
from tests.deploy.service import ROOT
from tests.support.dev_cluster import coord
from tests.support.waiting import until

#: The address of each node.  Node n1 runs on the machine h1, and so on.
ADDRESSES = {f"n{number}": f"10.0.0.{number}" for number in range(1, 5)}
#: The machine of the client programs, which is also the administrator's own.
DESK = "desk"
#: The command that starts a node for the first time.
INSTALL = "coord install --config /etc/coord/coord.toml"
#: The command that runs a node in the foreground.
SERVER = "sudo -u coord /opt/coord/bin/coord server --config /etc/coord/coord.toml"


PAGES = "".join(
    (ROOT / "docs" / name).read_text()
    for name in (
        "running.md",
        "authority.md",
        "maintenance.md",
        "upgrade.md",
        "failures.md",
        "access.md",
        "access-files.md",
        "monitoring.md",
        "database.md",
    )
)


def blocks(language: str) -> list[str]:
    """Return the code blocks of the pages that have this language."""
    found = re.findall(rf"^( *)```{language}\n(.*?)^\1```$", PAGES, re.MULTILINE | re.DOTALL)
    return [textwrap.dedent(text) for _, text in found]


def _manual_commands() -> set[str]:
    text = re.sub(r" *\\\n *", " ", "".join(blocks("console")))
    lines = re.findall(r"^(?:h\d)?\$ (.*)$", text, re.MULTILINE) + re.findall(r"`([^`\n]+)`", PAGES)
    return {_generalize_command(re.sub(r"\s+# .*", "", line)) for line in lines}


def _generalize_command(command: str) -> str:
    return re.sub(r"\bn\d\b", "NODE", re.sub(r"\b10\.0\.0\.\d+", "ADDRESS", command))


SHOWN = _manual_commands()


class Administrator:
    """A context manager that runs a cluster of three nodes."""

    def __init__(self, folder: Path, *, example: str = 'name = "n1"') -> None:
        """Skips the test if this machine has no namespaces.

        `example`: a setting by which to find the configuration file in the manual.
        """
        self._example = example
        addresses = {name.replace("n", "h"): address for name, address in ADDRESSES.items()}
        self.machines = Machines(folder, {**addresses, DESK: "10.0.0.100"})
        self.desk = self.machines[DESK]
        #: The nodes of the cluster, and where they are.
        self.nodes = {name: ADDRESSES[name] for name in ("n1", "n2", "n3")}
        self._settings: dict[str, dict[str, str]] = {name: {} for name in ADDRESSES}

    def __enter__(self) -> Administrator:
        try:
            self.set_up()
        except BaseException:
            self.machines.close()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.machines.close()

    def machine(self, node: str) -> Machine:
        return self.machines[node.replace("n", "h")]

    def do(self, where: str, command: str) -> str:
        """Run a command that a page shows, on the machine of a node or on `DESK`.  Return what it prints.

        It is retried while the nodes elect a leader, or one of them seems to be down because it has stalled.
        """
        machine = self.desk if where == DESK else self.machine(where)
        return machine.run(self._require_in_manual(command), retried=(Exit.UNAVAILABLE, Exit.UNSAFE), COORD_URL=self.url())

    def kill(self, node: str) -> None:
        """Kill a node and wait for its exit, because starting a service does nothing while its old process exists."""
        self.machine(node).run("kill -KILL $(cat /mnt/pid); while kill -0 $(cat /mnt/pid) 2>/dev/null; do sleep 0.05; done")

    def do_until_leader_is_known(self, node: str, command: str) -> None:
        """Run a node by hand until its log names the leader, and stop it with Ctrl-C."""
        terminal = Terminal(self.machine(node), "by-hand", self._require_in_manual(command))
        terminal.wait_for(r"the leader is n\d")
        assert terminal.interrupt() == 0, terminal.output_lines()

    def _require_in_manual(self, command: str) -> str:
        assert _generalize_command(command) in SHOWN, f"the manual does not show this command: {command}"
        return command

    # --- files --------------------------------------------------------------------------------------------------------------------

    def install(self, node: str, *, folder: str = ".", authority: str = "ca.pem") -> None:
        """Copy a node's files to its machine, and install them.  `folder`: where its certificate is, on the desk."""
        if "coord" not in (self.machine(node).folder / "etc/passwd").read_text():
            self.do(node, "useradd --system --home-dir /var/lib/coord --shell /usr/sbin/nologin coord")
        for file in ("token", f"{folder}/{node}.pem", f"{folder}/{node}.key"):
            self.copy(file, node)
        self.copy(authority, node, "ca.pem")
        self.do(node, "install -d /etc/coord")
        self.do(node, f"install -m 644 ca.pem {node}.pem /etc/coord/")
        self.do(node, f"install -o coord -m 400 token {node}.key /etc/coord/")

    def copy(self, file: str, node: str, name: str = "") -> None:
        self.machines.copy(DESK, file, self.machine(node).name, name)

    def install_client(self, *, token: str = "token", authority: str = "ca.pem") -> None:
        self.desk.run(f"install -D -m 400 {token} /etc/coord/token && install -m 644 {authority} /etc/coord/ca.pem")

    def configure(self, node: str, **settings: str) -> None:
        """Write the node's file as the manual shows it, with other values for some settings.  An empty one removes a setting."""
        self._settings[node] |= settings
        text = next(text for text in blocks("toml") if self._example in text)
        for setting, value in (self._per_node_settings(node) | self._settings[node]).items():
            text = re.sub(rf"^{setting} = .*\n", "", text, flags=re.MULTILINE)
            text = f"{setting} = {value}\n{text}" if value else text
        self.machine(node).write("/etc/coord/coord.toml", text)

    def _per_node_settings(self, node: str) -> dict[str, str]:
        """Return the settings that the manual tells the reader to change: those that differ between the machines."""
        address = ADDRESSES[node]
        return {"name": f'"{node}"', "listen": f'"{address}:7400"', "http": f'"{address}:7480"'}

    @contextmanager
    def reading(self, *files: str) -> Iterator[None]:
        """Change files of all nodes, and wait until these have read them.  `NODE` in a file's name is the node's."""

        def times_read(node: str, file: str) -> int:
            # `journalctl -g` exits with 1 if there is no such line yet.
            lines = self.machine(node).run("journalctl -u coord -g 'read again' || true").splitlines()
            return sum(f"/etc/coord/{file.replace('NODE', node)}" in line for line in lines)

        before = {(node, file): times_read(node, file) for node in self.nodes for file in files}
        yield
        for (node, file), times in before.items():
            until(lambda n=node, f=file, t=times: times_read(n, f) > t, what=f"{node} having read {file}")  # type: ignore[misc]

    # --- the cluster --------------------------------------------------------------------------------------------------------------

    def set_up(self) -> None:
        self.do(DESK, "coord tls init")
        for node, address in self.nodes.items():
            self.do(DESK, f"coord tls node {node} --host {address} --host {node}")
            self.install(node)
            self.configure(node)
        self.install_client()
        for node in self.nodes:
            self.do(node, INSTALL)
        self.wait_healthy()

    def url(self, **options: str) -> str:
        """Return what the manual calls COORD_URL."""
        nodes = ",".join(f"{address}:7400" for address in self.nodes.values())
        more = "".join(f"&{name}={value}" for name, value in options.items())
        return f"coords://{nodes}?ca=/etc/coord/ca.pem&token_file=/etc/coord/token{more}"

    def ask(self, *words: str) -> Any:
        """Run `coord` and return its result, also if it reports a problem.  It runs in this process, which is quicker."""
        url = self.url().replace("/etc/coord", f"{self.desk.folder}/etc/coord")
        done = self.machines.network.run(lambda: coord("--url", url, "-o", "json", *words))
        return json.loads(done.stdout or "{}")

    def status(self) -> dict[str, Any]:
        """Return the status once there is a leader."""

        def with_leader() -> dict[str, Any] | None:
            found = self.ask("status")
            return found if found.get("leader") else None

        found: dict[str, Any] = until(with_leader, what="a leader")
        return found

    def wait_healthy(self) -> None:
        until(lambda: self.status()["tolerates"] == 1, what="a cluster that tolerates the failure of a node")

    def parts(self) -> dict[str, str]:
        """Return whether each member is a voter or a learner."""
        return {each["name"]: each["part"] for each in self.ask("members", "ls").get("members", [])}

    def tokens(self) -> dict[str, int]:
        """Return the fencing token of each lock that is held."""
        found = until(lambda: self.ask("locks", "ls"), what="a list of the locks")
        return {row["name"]: row["holder"]["token"] for row in found["locks"] if row["holder"]}

    def back_up(self) -> None:
        self.do("n2", "install -d -o coord -m 700 /var/backups/coord")
        saving = "/opt/coord/bin/coord backup save --to /var/backups/coord/monday.backup"
        self.do("n2", f"sudo -u coord {saving}")
        self.do("n2", "coord backup verify /var/backups/coord/*.backup")
