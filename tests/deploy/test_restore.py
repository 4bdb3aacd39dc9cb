"""A cluster is restored from a backup with the commands of docs/failures.md."""

from pathlib import Path

import pytest

from tests.deploy.administrator import Administrator
from tests.deploy.holders import Programs

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("pods"), pytest.mark.timeout(900)]


def test_cluster_is_restored_from_a_backup(tmp_path: Path) -> None:
    """The result is another cluster, so programs must be restarted.  Their new locks have larger fencing tokens."""
    with Administrator(tmp_path) as admin:
        former = Programs(admin, ttl="15s")
        admin.back_up()
        for node in admin.nodes:
            admin.machine(node).run("systemctl stop coord; find /var/lib/coord -mindepth 1 -delete")

        admin.machine("n2").run("install -D /var/backups/coord/monday.backup /mnt/coord/monday.backup")
        admin.do("n2", "/opt/coord/bin/coord recover --from /mnt/coord/monday.backup --to /var/lib/coord")
        admin.do("n2", "chown -R coord: /var/lib/coord")
        admin.do("n2", "systemctl start coord")
        admin.do("n1", "systemctl start coord")
        admin.do("n3", "systemctl start coord")
        admin.wait_healthy()
        former.lose()
        programs = Programs(admin, ttl="5m")
        programs.check("recover")
        assert min(programs.tokens.values()) > max(former.tokens.values())
