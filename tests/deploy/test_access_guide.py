"""Access control and one file for all machines, with the commands that the pages show."""

import re
from pathlib import Path

import pytest

from tests.deploy.administrator import ADDRESSES, DESK, INSTALL, Administrator, blocks
from tests.support.databases.processes import directory_of_servers
from tests.support.databases.servers import postgresql
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("pods"), pytest.mark.timeout(900), pytest.mark.needs("curl")]

ACCESS_FILE = '"/etc/coord/tokens.toml"'


def install_access_file(admin: Administrator, node: str, **settings: str) -> None:
    """Install the access file on a node.  `settings`: the node's, if its file in the manual has no `access_file`."""
    admin.copy("tokens.toml", node)
    admin.do(node, "install -o coord -m 400 tokens.toml /etc/coord/")
    admin.configure(node, **settings)
    admin.do(node, "coord config check --config /etc/coord/coord.toml")


def turn_access_control_on(admin: Administrator) -> None:
    admin.do(DESK, "coord tokens add shop-worker --role use --namespace /shop --out shop-worker.token")
    admin.do(DESK, "coord tokens add prometheus --role monitor --out prometheus.token")
    for node in admin.nodes:
        install_access_file(admin, node, access_file=ACCESS_FILE)
    (script,) = (text for text in blocks("sh") if "ssh" in text)
    admin.machines.run(script)
    admin.wait_healthy()


def scrape(admin: Administrator, host: str) -> str:
    """Fetch metrics as Prometheus does, which checks the host's name or address in the certificate."""
    asking = 'curl --silent --show-error --fail --cacert /etc/coord/ca.pem -H "Authorization: Bearer $(cat prometheus.token)"'
    return admin.desk.run(f"{asking} https://{host}:7480/metrics")


def test_node_is_added_to_a_cluster_with_access_control(tmp_path: Path) -> None:
    """`systemctl start` would fail without an approval."""
    with Administrator(tmp_path) as admin:
        turn_access_control_on(admin)
        admin.do(DESK, "coord tls node n4 --host 10.0.0.4 --host n4")
        admin.install("n4")
        admin.configure("n4")
        install_access_file(admin, "n4", access_file=ACCESS_FILE)
        (section,) = re.findall(r"^## Add a node\n(.*?)^## ", (Path("docs/maintenance.md")).read_text(), re.MULTILINE | re.DOTALL)
        for where, command in re.findall(r"^ *(h4)?\$ (.*?)(?: +#.*)?$", section, re.MULTILINE):
            admin.do("n4" if where else DESK, command)
        admin.nodes["n4"] = ADDRESSES["n4"]
        until(lambda: admin.parts().get("n4") == "voter", what="a fourth voter")
        for target in re.findall(r'"(10\.0\.0\.\d):7480"', "".join(blocks("yaml"))):
            assert "coord_raft_has_leader 1" in scrape(admin, target)


class WithTheSameFile(Administrator):
    """An administrator whose nodes all have the same configuration file."""

    def _per_node_settings(self, node: str) -> dict[str, str]:
        section = Path("docs/authority.md").read_text().partition("## One file for all machines\n")[2].partition("\n## ")[0]
        return dict(re.findall(r"^\| `(\w+)` \| `(.+?)` \|", section, re.MULTILINE))


def test_all_machines_can_use_the_same_configuration_file(tmp_path: Path) -> None:
    with WithTheSameFile(tmp_path) as admin:
        turn_access_control_on(admin)
        for node in admin.nodes:
            assert "coord_raft_has_leader 1" in scrape(admin, node)
            assert "leader: ok" in admin.desk.run(f"curl --silent --fail --cacert /etc/coord/ca.pem https://{node}:7480/readyz")


class WithoutDisks(Administrator):
    """An administrator whose nodes keep their data in a database."""

    def __init__(self, folder: Path, engine: str) -> None:
        super().__init__(folder, example="engine_file")
        self._engine = engine

    def _per_node_settings(self, node: str) -> dict[str, str]:
        return {}

    def set_up(self) -> None:
        self.do(DESK, "coord tls init")
        self.do(DESK, "coord tokens add shop-worker --role use --namespace /shop --out shop-worker.token")
        for node in self.nodes:
            self.do(DESK, f"coord tls node {node} --host {node}.example.com")
            self.install(node)
            self.machine(node).write("/etc/coord/engine", self._engine)
            self.machine(node).run("chown coord /etc/coord/engine; chmod 400 /etc/coord/engine")
            install_access_file(self, node)
        self.install_client()
        for node in self.nodes:
            self.do(node, INSTALL)


def test_programs_use_their_own_access_tokens_at_nodes_without_a_disk(tmp_path: Path) -> None:
    with directory_of_servers("sockets") as sockets:
        sockets.chmod(0o777)
        with postgresql(f"unix_socket_directories={sockets}") as server:
            engine = f"postgresql+psycopg://coord@/postgres?host={sockets}&port={server.port}"
            with WithoutDisks(tmp_path / "machines", engine) as admin:
                files = "ca=/etc/coord/ca.pem&token_file=shop-worker.token"
                for node in admin.nodes:
                    url = f"coords://{node}.example.com:7400/shop?{files}"
                    assert admin.desk.run("coord lock /nightly -- echo 'my turn'", COORD_URL=url) == "my turn\n"
