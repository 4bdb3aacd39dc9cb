"""The machines of one test, and the steps of the manual that several tests begin with."""

import json
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from coord_core.cli.exits import Exit
from coord_core.machine import VERSION_MAX
from tests.guests.container import Container
from tests.guests.manual import Reader, mentioned
from tests.guests.network import Network
from tests.guests.system import SOURCE, inside

NODES = ("h1", "h2", "h3")
INSTALL_PYTHON = "docs/running.md: Install Python"
SWITCH = "docs/upgrade.md: 2. Switch the nodes"


def install_coord(network: Network, source: str) -> Path:
    """Install the programs of a release by its own manual, and return the layer that has them."""
    guest = Container("h1", network)
    reader = Reader({"h1": guest})
    if source == SOURCE:
        reader.follow(INSTALL_PYTHON, on="h1")
        guest.run(mentioned(INSTALL_PYTHON, "micromamba update -y --all --always-copy -p /opt/coord-python3.15 -c conda-forge"))
        reader.follow("docs/running.md: Install coord", on="h1")
        guest.run("umask 022; /opt/coord/bin/pip install redis packaging")  # for Celery's workers
    else:
        reader.follow(f"{inside(source)}/docs/running.md: Install coord", on="h1", source=source)
    guest.halt()
    return guest.changes


class Site(Reader):
    """Containers on which coord's programs are installed."""

    def __init__(self, cleanup: ExitStack, layer: Path, *, has_volumes: bool = False) -> None:
        self.guests: dict[str, Container] = {}
        super().__init__(self.guests)
        self.network = Network(cleanup)
        self._layer = layer
        self._has_volumes = has_volumes

    def boot(self, *names: str) -> None:
        """Boot new machines.  A machine that had one of the names is lost."""
        for name in names:
            if name in self.guests:
                self.guests[name].kill()
            self.guests[name] = Container(name, self.network, [self._layer], has_volume=self._has_volumes)

    def set_up_one_machine(self) -> Container:
        self.boot("h1", "app")
        assert self.follow("docs/running.md: One machine") == "one at a time"
        return self.guests["h1"]

    def set_up_three_machines(self) -> None:
        self.boot(*NODES, "app")
        self.follow("docs/running.md: Three machines")
        self.wait_until_healthy()

    def add_console_and_backup(self, name: str = "h1", **source: str) -> None:
        self.follow("docs/running.md: Add the console and a nightly backup", on=name, **source)

    def prepare_upgrade(self, name: str) -> None:
        """Follow the steps of an upgrade that come before the node stops, and keep the way back open."""
        assert self.machine_version(name) == 6
        self.follow("docs/upgrade.md: Hold the machine version", on=name)
        self.follow(INSTALL_PYTHON, on=name)
        self.follow("docs/upgrade.md: 1. Build the new environment", on=name)

    def machine_version(self, name: str = "h1") -> int:
        return int(self.follow("docs/upgrade.md: Before you start", on=name).removeprefix('"machine_version": '))

    def end_hold(self, *names: str) -> None:
        for name in names:
            self.follow("docs/upgrade.md: End the hold", on=name)
            self.guests[name].wait_for("coord status --check")
        self.guests[names[0]].wait_for(f"""coord -o json status | grep '"machine_version": {VERSION_MAX}'""")

    def releases(self) -> list[str]:
        """Return the release that each node reports."""
        return [node["version"] for node in json.loads(self.coord("-o json status"))["nodes"]]

    def wait_until_healthy(self) -> None:
        self.guests["h1"].wait_for("coord status --check")

    def coord(self, words: str) -> str:
        """Run a command as the application's user."""
        return self.type("app", f"COORD_URL='{self.url}' coord {words}")

    def fencing_token(self) -> int:
        return int(self.coord("lock /token -- printenv COORD_FENCING_TOKEN"))

    def hold(self, names: Sequence[str], *, url: str = "") -> None:
        """Start a `coord lock` for each name, whose command never ends."""
        app = self.guests["app"]
        for name in names:
            command = f"coord lock /{name} -- sh -c 'touch /home/app/{name}; exec sleep infinity'"
            app.run(f"systemd-run --quiet --unit holder-{name} --uid app --setenv 'COORD_URL={url or self.url}' {command}")
        for name in names:
            app.wait_for(f"test -e /home/app/{name}")

    def check_held(self, names: Sequence[str], *, url: str = "") -> None:
        """Check that the commands of `hold` still run, and that nobody else gets their locks."""
        app = self.guests["app"]
        for name in names:
            other = app.attempt(f"COORD_URL='{url or self.url}' coord lock --no-wait /{name} -- true")
            assert other.returncode == Exit.NOT_ACQUIRED, f"{other.stderr}\n{app.log()}"
            assert app.unit(f"holder-{name}") == "active", app.log()
