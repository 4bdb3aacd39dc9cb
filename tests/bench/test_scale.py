"""`python -m bench.scale` fills clusters, measures them, and prints lines that fit its table."""

import pytest

from bench import scale
from bench.scale_nodes import ScaleCluster
from bench.scale_rows import ROWS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def test_every_scale_scenario_fills_a_cluster_with_the_requested_amount():
    """`check` compares the cluster's own metrics with the requested amounts."""
    by_clients = [name for name, row in ROWS.items() if row.fill is not None]
    for state, names in (("locks", by_clients), ("messages", [])):
        with ScaleCluster(1) as cluster:
            cluster.write(state, 2)
            cluster.start()
            cluster.wait_until_ready()
            scale.check(cluster, ROWS[state], 2)
            for name in names:
                with scale.filled(cluster, name, ROWS[name], 2):
                    scale.check(cluster, ROWS[name], 2)
            with pytest.raises(RuntimeError, match="the cluster has"):
                scale.check(cluster, ROWS[state], 1_000_000)


def test_scale_scenario_yields_a_result_for_every_table_column():
    found = scale.run("locks", items=20, nodes=3, rounds=1, seconds=0.05)
    cells = [scale.line(which, figures).count("|") for which, figures in found.items()]
    assert cells == [scale.HEADER.splitlines()[0].count("|")] * 2
    assert all(figures["locks 1"][0] > 0 and figures["start_all_s"] > 0 for figures in found.values())
