"""Every operation of docs/maintenance.md, with the commands that the page shows.  Programs keep their locks meanwhile."""

from pathlib import Path

import pytest

from tests.deploy.administrator import ADDRESSES, DESK, INSTALL, SERVER, Administrator, blocks
from tests.deploy.holders import Programs
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("pods"), pytest.mark.timeout(900), pytest.mark.needs("openssl")]


# --- the operations, in the order of the page -------------------------------------------------------------------------------------


def start_a_killed_node(admin: Administrator) -> None:
    leader = admin.status()["leader"]
    admin.kill(leader)
    admin.do(leader, "systemctl start coord")


def replace_a_lost_node(admin: Administrator) -> None:
    admin.kill("n3")
    admin.machine("n3").run("rm -r /var/lib/coord")
    admin.configure("n3", replace="true")
    admin.do("n3", "systemctl start coord")


def replace_a_node_that_would_form_a_cluster(admin: Administrator) -> None:
    """Replace a node whose configuration file has `init`."""
    admin.kill("n1")
    admin.machine("n1").run("find /var/lib/coord -mindepth 1 -delete")
    admin.configure("n1", init="true", join="")
    admin.do_until_leader_is_known("n1", f"{SERVER} --join 10.0.0.2:7400 --replace")
    admin.do("n1", "systemctl start coord")


def restart_one_by_one(admin: Administrator) -> None:
    (script,) = (text for text in blocks("sh") if "ssh" in text)
    admin.machines.run(script)


def let_another_node_lead(admin: Administrator) -> None:
    admin.do(DESK, "coord members transfer-leader")


def add_a_node(admin: Administrator) -> None:
    admin.do(DESK, "coord tls node n4 --host 10.0.0.4 --host n4")
    admin.install("n4")
    admin.configure("n4")
    admin.do("n4", INSTALL)
    # `systemctl start` may return before the new node has reached a running one, so poll.
    until(lambda: "n4" in admin.do("n4", "coord members ls"), what="the new member")
    admin.nodes["n4"] = ADDRESSES["n4"]
    until(lambda: admin.parts().get("n4") == "voter", what="a fourth voter")


def remove_a_node(admin: Administrator) -> None:
    admin.do(DESK, "coord members remove n1")
    del admin.nodes["n1"]
    until(lambda: "n1 stops: NodeRemoved" in admin.machine("n1").journal(), what="the end of n1")


def change_an_address(admin: Administrator) -> None:
    former, address = admin.nodes["n2"], "10.0.0.12"
    admin.machines.network.remove_address("h2", former)
    admin.machines.network.add_address("h2", address)
    admin.nodes["n2"] = address
    admin.desk.run(f"coord tls node n2 --renew --host {address}")
    admin.install("n2")
    admin.configure("n2", listen=f'"{address}:7400"', http=f'"{address}:7480"')
    admin.do("n2", "systemctl restart coord")


def change_the_token(admin: Administrator) -> None:
    admin.do(DESK, "openssl rand -hex 32 > token.new")
    admin.do(DESK, "cat token.new token > token.both")
    for file in ("token.both", "token.new"):
        with admin.reading("token"):
            for node in admin.nodes:
                admin.copy(file, node)
                admin.do(node, f"install -o coord -m 400 {file} /etc/coord/token")
        # Once the nodes have read the new token file, give the clients the new access token.
        admin.install_client(token="token.new")
    admin.desk.run("mv token.new token")


def renew_a_certificate(admin: Administrator) -> None:
    with admin.reading("NODE.pem"):
        for node in admin.nodes:
            admin.do(DESK, f"coord tls node {node} --renew")
            admin.install(node)


def change_the_authority(admin: Administrator) -> None:
    admin.do(DESK, "coord tls init --dir new")
    for node, address in admin.nodes.items():
        admin.do(DESK, f"coord tls node {node} --host {address} --host {node} --dir new")
    admin.do(DESK, "cat ca.pem new/ca.pem > both.pem")
    for authority, folder, changed in (
        ("both.pem", ".", "ca.pem"),
        ("both.pem", "new", "NODE.pem"),
        ("new/ca.pem", "new", "ca.pem"),
    ):
        with admin.reading(changed):
            for node in admin.nodes:
                admin.install(node, folder=folder, authority=authority)
        admin.install_client(authority=authority)


def reload_files(admin: Administrator) -> None:
    with admin.reading("token"):
        for node in admin.nodes:
            admin.do(node, "systemctl reload coord")


def hold_the_machine_version(admin: Administrator) -> None:
    version = admin.status()["machine_version"]
    for node in admin.nodes:
        admin.do(node, "systemctl stop coord")
        admin.configure(node, hold_version=str(version))
        admin.do(node, "systemctl start coord")
        admin.do(node, "coord status")
    for node in admin.nodes:
        admin.configure(node, hold_version="")
        admin.do(node, "systemctl restart coord")


def restart_all_at_once(admin: Administrator) -> None:
    hosts = " ".join(admin.machine(node).name for node in admin.nodes)
    admin.machines.run(f"for host in {hosts}; do ssh $host sudo systemctl restart coord & done; wait")


OPERATIONS = (
    start_a_killed_node,
    replace_a_lost_node,
    replace_a_node_that_would_form_a_cluster,
    restart_one_by_one,
    let_another_node_lead,
    add_a_node,
    remove_a_node,
    change_an_address,
    change_the_token,
    renew_a_certificate,
    change_the_authority,
    reload_files,
    hold_the_machine_version,
    Administrator.back_up,
)


def test_programs_keep_their_locks_during_all_maintenance(tmp_path: Path) -> None:
    with Administrator(tmp_path) as admin:
        programs = Programs(admin, ttl="5m")
        for operation in (*OPERATIONS, restart_all_at_once):
            operation(admin)
            admin.wait_healthy()
            programs.check(operation.__name__)
        programs.end()
