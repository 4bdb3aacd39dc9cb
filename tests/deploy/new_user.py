"""Types the commands of the manual for a cluster with a secret."""

import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from coord_core.cli.exits import Exit
from tests.deploy.machines import Machines, Terminal
from tests.deploy.service import ROOT
from tests.support.databases.processes import directory_of_servers
from tests.support.databases.servers import postgresql
from tests.support.waiting import until


class NewUser:
    """A simulated user who types the commands of a section, and pastes what `coord init` has printed."""

    def __init__(self, machines: Machines) -> None:
        self.machines = machines
        self.secret = self.url = self.admin_url = ""
        #: The number of commands on each machine.
        self.typed: Counter[str] = Counter()

    def commands(self, page: str, heading: str) -> list[tuple[str, str]]:
        """Return the commands of a section, each with the machine in its prompt."""
        section = (ROOT / page).read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]
        return re.findall(r"^ *(\w*)\$ (.*?)(?: +#.*)?$", section, re.MULTILINE)

    def follow(self, page: str, heading: str, replacing: tuple[str, str] = ("", "")) -> str:
        """Run the commands of a section, and return what the last one has printed."""
        return [self.type(machine, command.replace(*replacing)) for machine, command in self.commands(page, heading)][-1]

    def type(self, machine: str, command: str) -> str:
        self.typed[machine] += 1
        command = command.replace("coords://...", self.url)
        pasted = f"echo {self.secret} | " if command.startswith(("coord install", "cat >>")) else ""
        printed = self.machines[machine].run(pasted + command, retried=[Exit.UNAVAILABLE] if "status" in command else [])
        if command.startswith("coord init"):
            values = dict(line.split("=", 1) for line in printed.splitlines())
            self.secret, self.url, self.admin_url = values["COORD_SECRET"], values["COORD_URL"], values["COORD_ADMIN_URL"]
        return printed

    def wait_for_three(self) -> None:
        status = self.machines["app"].run
        until(lambda: "tolerates 1 more" in status("coord status || true", COORD_URL=self.url), what="three healthy nodes")

    def hold(self, name: str, url: str = "", ttl: str = "2m") -> Terminal:
        holder = Terminal(
            self.machines["app"],
            name,
            f"coord lock /{name} -- sh -c 'echo held; exec sleep infinity'",
            COORD_URL=f"{url or self.url}&ttl={ttl}",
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


@contextmanager
def application_database() -> Iterator[tuple[Any, tuple[str, str]]]:
    """Start a PostgreSQL.  Yield it, and the manual's URL with its own: the machines reach it by its socket."""
    with directory_of_servers("sockets") as sockets:
        sockets.chmod(0o777)
        with postgresql(f"unix_socket_directories={sockets}") as server:
            server.execute("CREATE ROLE app LOGIN")
            server.execute("CREATE DATABASE app OWNER app")
            yield server, ("postgresql://app@db.example.com/app", f"'postgresql://app@/app?host={sockets}&port={server.port}'")
