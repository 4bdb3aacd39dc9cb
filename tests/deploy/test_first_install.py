"""Production with one secret, as the README and the first sections of docs/running.md show it.  No other command is run."""

import re
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from coord_core.cli.exits import Exit
from tests.deploy.machines import Machines, Terminal
from tests.deploy.service import ROOT
from tests.support.databases.processes import directory_of_servers
from tests.support.databases.servers import postgresql
from tests.support.waiting import until

pytestmark = [pytest.mark.xdist_group("pods"), pytest.mark.timeout(900)]


class NewUser:
    """A simulated user who types the commands of a section, and pastes what `coord init` has printed."""

    def __init__(self, machines: Machines) -> None:
        self.machines = machines
        self.secret = self.url = ""
        #: The number of commands on each machine.
        self.typed: Counter[str] = Counter()

    def follow(self, page: str, heading: str, replacing: tuple[str, str] = ("", "")) -> str:
        """Run the commands of a section, and return what the last one has printed."""
        section = (ROOT / page).read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]
        commands = re.findall(r"^ *(\w+)\$ (.*?)(?: +#.*)?$", section, re.MULTILINE)
        return [self.type(machine, command.replace(*replacing)) for machine, command in commands][-1]

    def type(self, machine: str, command: str) -> str:
        self.typed[machine] += 1
        command = command.replace("coords://...", self.url)
        pasted = f"echo {self.secret} | " if command.startswith(("coord install", "cat >>")) else ""
        printed = self.machines[machine].run(pasted + command, retried=[Exit.UNAVAILABLE] if "status" in command else [])
        if command.startswith("coord init"):
            values = dict(line.split("=", 1) for line in printed.splitlines())
            self.secret, self.url = values["COORD_SECRET"], values["COORD_URL"]
        return printed

    def wait_for_three(self) -> None:
        status = self.machines["app"].run
        until(lambda: "tolerates 1 more" in status("coord status || true", COORD_URL=self.url), what="three healthy nodes")

    def hold(self, name: str) -> Terminal:
        holder = Terminal(
            self.machines["app"],
            name,
            f"coord lock /{name} -- sh -c 'echo held; exec sleep infinity'",
            COORD_URL=self.url + "&ttl=2m",
        )
        holder.wait_for("^held$")
        return holder

    def check_held(self, name: str, holder: Terminal) -> None:
        self.machines["app"].run(f"coord lock --wait 0 /{name} -- true || [ $? = {Exit.NOT_ACQUIRED:d} ]", COORD_URL=self.url)
        assert f"/{name}" in self.machines["app"].run("coord locks ls", COORD_URL=self.url)
        assert holder.process.poll() is None, holder.output_lines()

    def check_tls(self, address: str) -> None:
        """Check that the node accepts only TLS, and that no file but its own has the secret."""
        app = self.machines["app"]
        app.run("coord tls ca > ca.pem", COORD_URL=self.url)
        verifying = f"-CAfile ca.pem -verify_return_error -verify_hostname n{address[-1]}"
        app.run(f"openssl s_client {verifying} -connect {address}:7400 </dev/null")
        plain = self.url.replace("coords://:", "coord://").partition("?")[0]
        assert "coords://" in app.run("coord status 2>&1 || true", COORD_URL=plain)
        node = self.machines[f"h{address[-1]}"]
        assert node.run(f"grep -rl {self.secret} /etc /var/lib /mnt/journal") == "/etc/coord/secret\n"
        assert node.run("stat -c '%U %a' /etc/coord/secret") == "coord 600\n"


@pytest.fixture
def user(tmp_path: Path) -> Iterator[NewUser]:
    addresses = {"h1": "10.0.0.1", "h2": "10.0.0.2", "h3": "10.0.0.3", "app": "10.0.0.100"}
    with closing(Machines(tmp_path, addresses)) as machines:
        yield NewUser(machines)


@pytest.mark.more
def test_single_node_installs_with_three_commands_and_can_grow_to_three_nodes(user: NewUser) -> None:
    assert user.follow("README.md", "Production") == "one at a time\n"
    assert user.typed.total() == 3
    user.check_tls("10.0.0.1")
    holder = user.hold("job")
    user.url = user.follow("docs/running.md", "Grow from one node to three").strip()
    user.wait_for_three()
    user.machines["h1"].run("systemctl stop coord")
    user.check_held("job", holder)
    assert holder.interrupt() == Exit.INTERRUPTED


@pytest.mark.slow
def test_three_nodes_install_with_two_commands_each_and_can_rotate_their_secret(user: NewUser) -> None:
    user.follow("docs/running.md", "Three machines")
    assert max(user.typed.values()) == 2
    user.wait_for_three()
    user.check_tls("10.0.0.2")
    nodes, old_url, old = ("h1", "h2", "h3"), user.url, user.hold("old")
    add, remove = re.findall(r"h1\$ (.*/etc/coord/secret.*?)(?: +#.*)?$", (ROOT / "docs/maintenance.md").read_text(), re.MULTILINE)
    user.type("app", "coord init 10.0.0.1,10.0.0.2,10.0.0.3")
    for node in nodes:
        user.type(node, add)
    user.wait_for_three()
    new = user.hold("new")
    user.check_held("old", old)
    assert old.interrupt() == Exit.INTERRUPTED
    for node in nodes:
        user.type(node, remove)
    assert user.type("h3", "coord url") == f"{user.url}\n"
    until(lambda: "another secret" in user.machines["app"].run("coord status 2>&1 || true", COORD_URL=old_url))
    user.check_held("new", new)


@pytest.mark.slow
def test_nodes_that_use_postgresql_install_with_one_command_each(user: NewUser) -> None:
    """The database is on the machine that runs the tests, so they reach it by its socket."""
    with directory_of_servers("sockets") as sockets:
        sockets.chmod(0o777)
        with postgresql(f"unix_socket_directories={sockets}") as server:
            server.execute("CREATE ROLE app LOGIN")
            server.execute("CREATE DATABASE app OWNER app")
            engine = ("postgresql://app@db.example.com/app", f"'postgresql://app@/app?host={sockets}&port={server.port}'")
            assert user.follow("docs/running.md", "On your PostgreSQL", engine) == "one at a time\n"
            assert (user.typed["h1"], user.typed["h2"]) == (1, 1)
            user.check_tls("10.0.0.2")
            holder = user.hold("job")
            user.machines["h1"].run("systemctl stop coord")
            user.check_held("job", holder)
            user.machines.close()


def test_manual_starts_with_the_commands_of_the_readme() -> None:
    def commands(page: str, heading: str) -> list[str]:
        section = (ROOT / page).read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]
        return re.findall(r"^(\w+\$ .*?)(?: +#.*)?$", section, re.MULTILINE)

    assert commands("docs/running.md", "One machine") == commands("README.md", "Production")
