"""Production with one secret, as the README and the first sections of docs/running.md show it.  No other command is run."""

import re

import pytest

from coord_core.cli.exits import Exit
from tests.deploy.new_user import NewUser, application_database
from tests.deploy.service import ROOT
from tests.support.waiting import until

pytestmark = [pytest.mark.xdist_group("pods"), pytest.mark.timeout(900)]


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
    with application_database() as (_, engine):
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
