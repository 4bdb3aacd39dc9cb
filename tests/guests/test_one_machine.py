"""A node, its console and its backup under a real systemd."""

import shlex

import pytest

from coord_core import __version__
from coord_core.cli.exits import Exit
from tests.guests import manual
from tests.guests.site import SWITCH
from tests.guests.system import PREVIOUS_RELEASE, PREVIOUS_SOURCE

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

CONSOLE_ANSWERS = "curl --fail --cacert <(coord tls ca) https://10.0.0.1:7490/livez"
AUTHORITIES = "-c 'import ssl; print(len(ssl.create_default_context().get_ca_certs()))'"


def test_node_and_console_come_back_after_a_reboot_and_a_long_lease_outlasts_it(site):
    h1 = site.set_up_one_machine()
    site.add_console_and_backup()
    site.hold(["job"], url=f"{site.url}&ttl=10m")
    token = site.fencing_token()

    h1.reboot()

    site.check_held(["job"])
    assert site.fencing_token() > token
    h1.wait_for(CONSOLE_ANSWERS)
    assert h1.unit("coord-backup.timer") == "active"
    assert h1.run("systemctl is-system-running") == "running"


def check_programs(site, release, environment):
    """Check that the node, the console, the command and the backup run one release, and that the lock is still held."""
    h1 = site.guests["h1"]
    assert site.releases() == [release]
    assert release in h1.run("coord --version")
    h1.wait_for(CONSOLE_ANSWERS)
    for unit in ("coord", "coord-console"):
        h1.run(f"grep --quiet --fixed-strings {environment}/lib /proc/{h1.unit(unit, 'MainPID')}/maps")
    h1.run("systemctl start coord-backup")
    site.check_held(["job"])


def test_upgrade_from_the_last_release_and_the_way_back_work_with_a_strict_umask(previous_site):
    site = previous_site
    h1 = site.set_up_one_machine()
    site.add_console_and_backup(source=PREVIOUS_SOURCE)
    site.hold(["job"], url=f"{site.url}&ttl=10m")  # a busy host can take longer than the default TTL to restart the only node
    assert h1.run("/opt/coord/bin/python3 --version").startswith("Python 3.11.")
    invocation = h1.unit("coord", "InvocationID")

    site.prepare_upgrade("h1")
    assert h1.unit("coord", "InvocationID") == invocation
    check_programs(site, PREVIOUS_RELEASE, "/opt/coord")

    site.follow(SWITCH, on="h1")
    check_programs(site, __version__, f"/opt/coord-{__version__}")
    assert h1.run(f"/opt/coord/bin/python3 {AUTHORITIES}") == h1.run(f"/usr/bin/python3 {AUTHORITIES}")
    assert site.machine_version() == 6
    token = site.fencing_token()

    site.follow("docs/upgrade.md: Go back", on="h1")
    check_programs(site, PREVIOUS_RELEASE, f"/opt/coord-{PREVIOUS_RELEASE}")
    assert site.fencing_token() > token

    site.follow(SWITCH, on="h1")
    site.end_hold("h1")
    h1.run(manual.mentioned("docs/upgrade.md: 3. Finish", f"rm -rf /opt/coord-{PREVIOUS_RELEASE}"))
    h1.run("coord install")  # it refuses a unit that differs from its own
    check_programs(site, __version__, f"/opt/coord-{__version__}")


def test_new_installation_is_upgraded_by_the_same_commands(site):
    """This release plays the next one, in an environment with another name."""
    site.set_up_one_machine()
    site.add_console_and_backup()
    site.hold(["job"], url=f"{site.url}&ttl=10m")

    for place in ("docs/upgrade.md: 1. Build the new environment", SWITCH):
        script = "\n".join(command for _, command in manual.commands(place))
        site.type("h1", script.replace(f"coord-{__version__}", "coord-next"))

    check_programs(site, __version__, "/opt/coord-next")


def test_certificate_of_the_console_has_an_address_that_comes_up_late(site):
    h1 = site.set_up_one_machine()
    site.add_console_and_backup()
    h1.run("systemctl mask systemd-networkd.service systemd-networkd.socket")
    h1.reboot()
    h1.wait_for("curl --insecure https://127.0.0.1:7490/livez")
    assert h1.unit("coord") != "active"

    h1.run("systemctl unmask systemd-networkd.service systemd-networkd.socket; systemctl start systemd-networkd")

    h1.wait_for("systemctl is-active coord")
    h1.run(CONSOLE_ANSWERS)


def test_visitor_logs_in_to_the_console_through_nginx(site):
    h1 = site.set_up_one_machine()
    site.add_console_and_backup()
    site.hold(["job"])
    place = "docs/console.md: Behind a proxy"
    manual.write_files(place, h1)
    for machine, command in manual.commands(place):
        site.type(machine, command)
    [location] = manual.blocks(place, "nginx")
    h1.run("openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=h1 -keyout /etc/nginx/key.pem -out /etc/nginx/cert.pem")
    server = f"server {{ listen 8443 ssl; ssl_certificate cert.pem; ssl_certificate_key key.pem;\n{location}}}"
    h1.write("/etc/nginx/conf.d/coord.conf", server)
    h1.run("systemctl start nginx")
    h1.wait_for(CONSOLE_ANSWERS)

    browser = "curl --insecure --fail --location --cookie jar --cookie-jar jar --header 'Origin: https://h1:8443'"
    site.type("app", f"{browser} --data-urlencode 'token={site.url}' https://h1:8443/coord/login")

    assert "/job" in site.type("app", f"{browser} https://h1:8443/coord/locks")


def test_node_is_started_again_until_its_directory_is_free(site):
    """flock plays a predecessor whose disk hangs."""
    h1 = site.set_up_one_machine()
    h1.run("systemctl stop coord; systemd-run --quiet --unit predecessor flock /var/lib/coord/lock sleep infinity")
    h1.wait_for("! flock --nonblock /var/lib/coord/lock true")
    assert not h1.succeeds("systemctl start coord")
    assert "is in use" in h1.log()

    h1.run("systemctl stop predecessor")

    h1.wait_for("systemctl is-active coord")
    site.fencing_token()


def test_unit_gives_up_on_a_damaged_directory(site):
    h1 = site.set_up_one_machine()
    h1.run("systemctl stop coord; shred --iterations 1 --exact /var/lib/coord/coord.db*")

    assert not h1.succeeds("systemctl start coord")

    assert int(h1.unit("coord", "ExecMainStatus")) == Exit.UNUSABLE_DATA
    assert h1.unit("coord") == "failed"


@pytest.mark.parametrize(
    "folder",
    ["/home/a:b", "/home/a: %h ${HOME} $$ ;#é\\n\\", "/srv/a: %h ${HOME} $$ ;#é\\n 'b' \"c\"\\"],
    ids=["colon", "mounted", "writable"],
)
def test_node_runs_with_special_characters_in_its_paths(site, folder):
    site.boot("h1", "app")
    h1 = site.guests["h1"]
    data_dir = shlex.quote(f"{folder}/data")
    site.type("h1", "coord init 10.0.0.1")
    site.type("h1", f"coord install --nodes 10.0.0.1 --data-dir {data_dir}")
    token = site.fencing_token()

    config_file = shlex.quote(f"{folder}/coord.toml")
    h1.run(f"mv /etc/coord/coord.toml {config_file}")
    site.type("h1", f"coord install --force --config {config_file}")

    assert site.fencing_token() > token
    h1.run(f"test -s {data_dir}/coord.db")
    assert h1.run("systemd-analyze verify --man=no coord.service 2>&1") == ""


def test_node_runs_from_an_environment_with_special_characters_in_its_path(site):
    site.boot("h1", "app")
    h1 = site.guests["h1"]
    folder = "/home/a %h$b"
    h1.run(f"umask 022; cp -aL /opt/coord '{folder}'; rm '{folder}/bin/coord'")
    site.type("h1", "coord init 10.0.0.1")

    h1.run(f"'{folder}/bin/python3' -m coord_core.cli.main install --nodes 10.0.0.1", stdin=site.secret)

    assert folder in h1.unit("coord", "ExecStart")
    assert site.fencing_token() > 0


def test_service_can_be_removed_and_brought_back_until_its_data_is_deleted(site):
    h1 = site.set_up_one_machine()
    site.add_console_and_backup()
    token = site.fencing_token()

    site.follow("docs/running.md: Remove the service")
    assert h1.run("systemctl list-units --all --no-legend 'coord*'; find /etc/systemd -name 'coord*'") == ""
    assert not h1.succeeds("pgrep --euid coord")

    h1.run(manual.mentioned("docs/running.md: Remove the service", "coord install"))
    assert site.fencing_token() > token

    site.add_console_and_backup()
    site.follow("docs/running.md: Remove the service")
    site.follow("docs/running.md: Delete the data and the programs")
    assert h1.run("find /etc /opt /usr/local /var/backups /var/lib -name 'coord*' -not -name 'stamp-*'") == ""
    assert not h1.succeeds("id coord")
