"""Three nodes under a real systemd: restarts, an upgrade, a lost machine and a restore."""

import pytest

from coord_core import __version__
from coord_core.cli.exits import Exit
from tests.guests import manual
from tests.guests.guest import ADDRESSES
from tests.guests.site import NODES, SWITCH
from tests.guests.system import PREVIOUS_RELEASE, PREVIOUS_SOURCE

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

FIREWALL = """
table ip firewall {
  chain input {
    type filter hook input priority 0
    ip saddr { 10.0.0.1, 10.0.0.2, 10.0.0.3 } drop
  }
}
"""
#: The unlucky order of a rolling restart: the node that has just become the leader is the next one.
RESTART_LEADERS = """
restarts=0
until [ $restarts = 15 ]; do
  for host in h1 h2 h3; do
    if curl --silent --fail --insecure https://$host:7480/leader; then
      ssh $host systemctl restart coord
      restarts=$((restarts + 1))
      break
    fi
  done
done
"""


def leader(site):
    """Return the leader's machine."""
    address = site.guests["h1"].run("coord -o json status | python3 -c 'import json; print(json.load(open(0))[\"leader\"])'")
    return next(name for name in NODES if ADDRESSES[name] == address)


def test_lock_is_kept_through_a_rolling_restart_and_a_reboot_of_the_leader(site):
    site.set_up_three_machines()
    site.hold(["job"])
    invocations = {site.guests[name].unit("coord", "InvocationID") for name in NODES}

    [loop] = manual.blocks("docs/maintenance.md: Restart the nodes one by one", "sh")[:1]
    site.guests["app"].run(loop)
    assert invocations.isdisjoint(site.guests[name].unit("coord", "InvocationID") for name in NODES)
    site.guests[leader(site)].reboot()

    site.wait_until_healthy()
    site.check_held(["job"])


def test_lock_is_kept_through_an_upgrade_from_the_last_release_and_the_way_back(previous_site):
    site = previous_site
    site.set_up_three_machines()
    for name in NODES:
        site.add_console_and_backup(name, source=PREVIOUS_SOURCE)
        site.prepare_upgrade(name)
    site.hold(["job"])

    for place, release in ((SWITCH, __version__), ("docs/upgrade.md: Go back", PREVIOUS_RELEASE), (SWITCH, __version__)):
        for name in NODES:
            site.follow(place, on=name)
            site.guests[name].wait_for(manual.mentioned(SWITCH, "coord status --check"))
        assert site.releases() == [release] * len(NODES)
        site.check_held(["job"])
        assert site.machine_version() == 6

    site.end_hold(*NODES)
    site.guests["h1"].run(manual.mentioned("docs/upgrade.md: 3. Finish", "coord doctor"))
    site.check_held(["job"])


def test_lost_machine_is_replaced_while_a_lock_is_held(site):
    site.set_up_three_machines()
    site.hold(["job"])
    [install] = [command for machine, command in manual.commands("docs/running.md: Three machines") if machine == "h3"]

    site.boot("h3")
    with pytest.raises(AssertionError, match="installed, but its node does not work"):
        site.type("h3", install)
    h3 = site.guests["h3"]
    assert int(h3.unit("coord", "ExecMainStatus")) == Exit.CONFLICT
    assert h3.unit("coord") == "failed", "the unit gives up"

    site.boot("h3")
    site.type("h3", f"{install} {manual.mentioned('docs/failures.md: Replace a lost node', '--replace')}")
    site.wait_until_healthy()
    site.guests["h1"].kill()

    site.check_held(["job"])


def test_removed_node_leaves_no_failed_unit(site):
    site.set_up_three_machines()
    site.add_console_and_backup()
    h1 = site.guests["h1"]
    site.guests["h2"].run(f"coord members remove {h1.address}")
    h1.wait_for("systemctl is-failed coord")

    site.follow("docs/running.md: Remove the service")

    assert h1.run("systemctl is-system-running") == "running"


def test_cluster_is_restored_from_the_nightly_backup(site):
    site.set_up_three_machines()
    site.coord("topic publish /orders first")
    site.add_console_and_backup("h2")
    token = site.fencing_token()
    h2 = site.guests["h2"]
    h2.run("coord backup verify /var/backups/coord/*; mkdir /mnt/coord; cp /var/backups/coord/* /mnt/coord/monday.backup")
    for name in NODES:
        site.guests[name].run("systemctl stop coord; find /var/lib/coord -mindepth 1 -delete")

    place = "docs/failures.md: Restore the cluster"
    site.follow(place)
    for name in ("h1", "h3"):
        site.guests[name].run(manual.mentioned(place, "systemctl start coord"))

    h2.wait_for("coord status | grep 'tolerates 1 more'")
    assert "first" in site.coord("topic subscribe /orders --from earliest --limit 1 -- cat")
    assert site.fencing_token() > token


def test_locks_are_kept_through_rolling_restarts_behind_haproxy(site):
    site.set_up_three_machines()
    site.boot("lb")
    place = "docs/monitoring.md: Load balancers and tunnels"
    for name in NODES:
        site.follow(place, on=name)
    [configuration] = manual.blocks(place, "text")
    site.guests["lb"].run("cat >>/etc/haproxy/haproxy.cfg; systemctl start haproxy", stdin=configuration)
    nodes = ",".join(ADDRESSES[name] for name in NODES)
    site.guests["app"].run("nft --file -", stdin=FIREWALL)
    url = site.url.replace(nodes, ADDRESSES["lb"])
    names = [f"job-{number}" for number in range(8)]
    site.hold(names, url=url)

    site.guests["lb"].run(RESTART_LEADERS)

    site.check_held(names, url=url)
