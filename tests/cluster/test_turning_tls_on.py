"""The steps of docs/running.md#turn-tls-on-in-a-running-cluster, with three real nodes."""

import pytest

import coord_core
from coord_core.cli.exits import Exit
from tests.support.cluster.nodes import TIMEOUT_S, Nodes
from tests.support.dev_cluster import COORD, coord
from tests.support.waiting import until


@pytest.mark.slow
def test_cluster_keeps_its_data_and_accepts_only_the_new_url(tmp_path):
    with Nodes(3, tmp_path, network="loopback") as nodes:
        nodes.start_all()
        nodes.wait_caught_up()
        with nodes.connect(ttl="5m") as program:
            program.value("/setting").set(b"kept")
            program.topic("/orders").publish(b"first")
            old_grant = program.lock("/job").acquire(timeout=TIMEOUT_S)
            printed = coord("init", ",".join(map(nodes.network.address, nodes.names))).stdout
        variables = dict(line.split("=", 1) for line in printed.splitlines())

        for name in nodes.names:
            assert nodes.stop(name) == Exit.OK
        secret = tmp_path / "secret"
        secret.touch(0o600)
        secret.write_text(variables["COORD_SECRET"])
        for name in nodes.names:
            nodes.commands[name] = [*COORD, "server", "--quick-start", "--secret-file", str(secret)]
            nodes.start(name)

        url = variables["COORD_URL"]
        until(lambda: "tolerates 1 more failure" in coord("--url", url, "status").stdout, "all nodes with TLS")
        with coord_core.connect(f"{url}&ttl=5m&timeout=60s") as program:
            assert program.value("/setting").get().value == b"kept"
            assert [message.payload for message in program.topic("/orders").read("earliest")] == [b"first"]
            assert program.lock("/job").acquire(timeout=TIMEOUT_S).token > old_grant.token
        refused = coord("--url", nodes.url(), "--timeout", "60s", "status")
        assert refused.returncode == Exit.UNAVAILABLE
        assert "coords://" in refused.stdout + refused.stderr
