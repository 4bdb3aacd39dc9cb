"""What happens to a cluster after its installation, with the commands of the manual, while programs hold locks."""

import json

import pytest

from coord_core.cli.exits import Exit
from tests.deploy.machines import Terminal
from tests.deploy.new_user import application_database
from tests.support.dev_cluster import TIMEOUT_S
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("pods"), pytest.mark.timeout(900)]

BACKUP = "/var/backups/coord/monday.backup"


class Year:
    """Gives and revokes access.  The holders of `/cluster` and `/shop/job` must keep their locks."""

    def __init__(self, user):
        self.user, self.app = user, user.machines["app"]
        self.holders = [user.hold("cluster")]
        self.anna, self.worker = self.page("Give a person access"), self.page("Give a program access")
        self.holders.append(user.hold("job", self.worker))
        self.locks = self.fencing_tokens()
        assert set(self.locks) == {"/cluster", "/shop/job"}
        assert self.code("coord lock /x -- true", self.anna) == Exit.AUTH
        assert self.code("coord -n mail lock /x -- true", self.worker) == Exit.AUTH
        assert self.code("coord access add anna --role admin", self.anna) == Exit.AUTH
        assert self.code("coord access add anna --role admin", user.url) == Exit.AUTH

    def page(self, heading):
        """Run the only command of a section of docs/access.md."""
        (command,) = self.user.commands("docs/access.md", heading)
        return self.app.run(command[1], COORD_ADMIN_URL=self.user.admin_url).strip()

    def admin(self, command, url=""):
        return self.app.run(command, COORD_URL=url or self.user.admin_url).strip()

    def code(self, command, url):
        return int(self.app.run(f"{command} >/dev/null 2>&1 && echo 0 || echo $?", COORD_URL=url))

    def fencing_tokens(self):
        listed = self.app.run("coord -o json locks ls", retried=[Exit.UNAVAILABLE], COORD_URL=self.anna)
        return {row["name"]: row["holder"]["token"] for row in json.loads(listed)["locks"] if row["holder"]}

    def check_holders(self):
        until(lambda: self.fencing_tokens() == self.locks, what="the same holders as before")
        assert [holder.process.poll() for holder in self.holders] == [None, None]

    def leak_and_revoke(self):
        """An administrator's URL leaks, and the thief adds an access token.  A backup is saved before anybody knows."""
        bob = self.admin("coord access add bob --role admin")
        self.thief = self.admin("coord access add metrics --role use", bob)
        holder = self.user.hold("stolen", self.thief, ttl="5s")
        self.user.machines["h2"].run("install -d -o coord -m 700 /var/backups/coord")
        self.user.machines["h2"].run(f"sudo -u coord /opt/coord/bin/coord backup save --to {BACKUP}")
        assert "metrics has 1 token" in self.admin("coord access revoke bob 2>&1")
        assert "by bob" in self.page("See which access tokens are in use")
        self.admin("coord access revoke metrics")
        assert holder.process.wait(TIMEOUT_S) == Exit.LEASE_LOST
        assert "refused the token" in holder.output_lines()[-1]
        assert [self.code("coord status", url) for url in (bob, self.thief)] == [Exit.AUTH] * 2
        self.check_holders()

    def check_restored(self, printed):
        """The backup has the revoked access tokens, and the restore must say so."""
        assert "bob has 1 token" in printed
        assert "metrics has 1 token" in printed
        self.user.wait_for_three()
        for name in ("bob", "metrics"):
            self.admin(f"coord access revoke {name}")
        assert self.code("coord status", self.thief) == Exit.AUTH
        fencing_token = self.admin("coord lock /new -- printenv COORD_FENCING_TOKEN", self.worker)
        assert int(fencing_token) > max(self.locks.values())
        self.page("Revoke an access token")
        assert self.code("coord lock /new -- true", self.worker) == Exit.AUTH


def test_first_year_on_three_machines(user):
    user.follow("docs/running.md", "Three machines")
    user.wait_for_three()
    year, nodes = Year(user), "10.0.0.1,10.0.0.2,10.0.0.4"
    year.leak_and_revoke()

    user.machines["h3"].close()
    new = Terminal(user.machines["h4"], "install", f"coord install --nodes {nodes} --replace", COORD_SECRET=user.secret)
    until(lambda: "coord members remove 10.0.0.3" in user.machines["h4"].journal(), what="advice to remove the lost node")
    year.admin("coord members remove 10.0.0.3")
    assert new.process.wait(TIMEOUT_S) == 0, new.output_lines()
    for machine in ("h1", "h2"):
        user.machines[machine].run(f"sed -i 's/^nodes = .*/nodes = \"{nodes}\"/' /etc/coord/coord.toml")
    user.wait_for_three()
    user.url = user.type("h1", "coord url").strip()
    user.admin_url = user.type("h1", "coord url --admin").strip()
    assert f"@{nodes}?" in user.url
    assert year.code("coord status", year.thief.replace("10.0.0.1,10.0.0.2,10.0.0.3", "10.0.0.4")) == Exit.AUTH
    year.check_holders()

    for machine in ("h1", "h2", "h4"):
        user.machines[machine].run("systemctl stop coord; find /var/lib/coord -mindepth 1 -delete")
    printed = user.type("h2", f"coord recover --from {BACKUP} --to /var/lib/coord 2>&1 && chown -R coord: /var/lib/coord")
    for machine in ("h2", "h1", "h4"):
        user.type(machine, "systemctl start coord")
    year.check_restored(printed)


def test_first_year_on_postgresql(user):
    with application_database() as (server, engine):
        user.follow("docs/running.md", "On your PostgreSQL", engine)
        year = Year(user)
        year.leak_and_revoke()

        user.machines["h1"].close()
        user.type("h3", f"coord install --engine {engine[1]}")
        user.wait_for_three()
        assert year.code("coord status", year.thief.replace("10.0.0.1,10.0.0.2", "10.0.0.3")) == Exit.AUTH
        year.check_holders()

        for machine in ("h2", "h3"):
            user.type(machine, "systemctl stop coord")
        server.execute("DROP DATABASE app WITH (FORCE)")
        server.execute("CREATE DATABASE app OWNER app")
        printed = user.type("h2", f"coord recover --from {BACKUP} --to /etc/coord/engine 2>&1")
        for machine in ("h2", "h3"):
            user.type(machine, "systemctl start coord")
        year.check_restored(printed)
        user.machines.close()
