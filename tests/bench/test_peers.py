"""The comparison with other systems: its tables are correct, and its client for coord runs."""

import asyncio

import pytest

from bench.cluster import Cluster
from bench.peers import measures, report
from bench.peers.coord import CoordClient
from bench.peers.results import Results
from bench.peers.rounds import FIGURES
from bench.peers.systems import SYSTEMS


def line(system: str, measure: str, users: int = 1, **figures: object) -> dict[str, object]:
    return {"system": system, "measure": measure, "users": users, **figures}


def cells(table: str) -> dict[str, list[str]]:
    """Return the cells of each row, by the row's first cell."""
    rows = [[cell.strip() for cell in row.strip("|").split("|")] for row in table.splitlines()]
    return {row[0]: row[1:] for row in rows}


def test_first_table_shows_each_systems_guarantees_beside_its_figures():
    """A rate alone would favor systems that can lose acknowledged writes."""
    lines = [
        *(line("coord", "pairs", 64, a_second=rate) for rate in (3000.0, 2000.0, 9000.0)),
        *(line("redis", "pairs", 64, a_second=rate) for rate in (1000.0, 1000.0, 1000.0)),
        line("coord", "fan-out", p50_ms=2.5),
        line("nats", "fan-out", p50_ms=1.0),
    ]
    found = cells(report.main_table(Results(lines)))
    assert found[""] == ["coord", "Redis", "NATS"]
    assert found['"done" means that the write is'] == ["synced on 2 of 3 disks", "in memory", "written by 2 of 3, synced later"]
    assert found["fencing token with a lock"] == ["yes", "no", ""]
    assert found["locks a second, 64 users"] == ["3000", "1000", ""]
    assert found["coord ÷ theirs: locks, 64 users"] == ["", "3", ""]
    assert found["coord − theirs: ms to subscriber"] == ["", "", "+1.5"]
    assert "writes a second, 1 user" not in found, "a row without any figure"


def test_every_system_states_its_guarantees():
    for system in SYSTEMS.values():
        assert system.guarantees.done
        locks = (
            system.guarantees.lock_lasts,
            system.guarantees.server_dies,
            system.guarantees.token,
            system.guarantees.next_holder,
        )
        assert all(locks) if "pairs" in system.measures else not any(locks), system.name


def test_ratio_above_one_means_that_coord_is_better_for_rates_and_times():
    """Higher is better for rates, and lower for times.  A table that mixed them up would favor the slower system."""
    lines = [
        line("coord", "pairs", 64, a_second=3000.0),
        line("etcd", "pairs", 64, a_second=1000.0),
        line("coord", "resign", took_ms=4.0),
        line("etcd", "resign", took_ms=2.0),
    ]
    found = cells(report.full_table(Results(lines)))
    assert found["lock pairs a second"] == ["64", "3000", "1000 (3)"]
    assert found["ms from resign to the next leader"] == ["1", "4.0, worst 4.0", "2.0, worst 2.0 (0.5)"]


def test_speed_ratio_compares_systems_within_the_same_benchmark_round():
    """The second round was ten times as slow for both.  The medians alone would say that coord is 20 times as fast."""
    rates = {"coord": (2000.0, 200.0, 2000.0), "etcd": (1000.0, 100.0, 100.0)}
    lines = [line(name, "pairs", a_second=rate, round=number) for name in rates for number, rate in enumerate(rates[name])]
    assert Results(lines).ratio(("pairs", 1), "etcd") == 2


def test_rounds_of_two_files_are_not_mixed_up():
    rates = {"a": (2000.0, 1000.0), "b": (20.0, 5.0)}
    lines = [
        line(name, "pairs", a_second=rate, round=0, run=run)
        for run in rates
        for name, rate in zip(("coord", "etcd"), rates[run], strict=True)
    ]
    assert Results(lines).ratio(("pairs", 1), "etcd") == 3


def test_median_of_all_rounds_is_shown_and_failures_are_reported():
    lines = [
        *(line("coord", "reads", 64, a_second=rate) for rate in (100.0, 900.0, 200.0)),
        line("etcd", "reads", 64, error="Unavailable: gone"),
    ]
    assert cells(report.full_table(Results(lines)))["linearizable reads a second"] == ["64", "200"]
    assert report.errors(lines) == ["etcd reads 64: Unavailable: gone"]


def test_report_rows_match_the_measures_that_the_systems_support():
    """A misspelled measure would be left out silently."""
    rows = {figure.measure for figure in FIGURES} | {"elections"}
    assert rows == set().union(*(system.measures for system in SYSTEMS.values()))


@pytest.mark.slow
def test_coord_client_supports_every_measure():
    """Each measure runs once on a single node.  `make bench` produces real figures."""

    async def run(url: str) -> dict[str, float]:
        client = CoordClient([url], ttl_s=60)
        await client.open(2)
        rates = {what: (await measures.rate(client, what, 2, 0.01))["a_second"] for what in ("pairs", "writes", "reads", "publish")}
        handovers = await measures.handovers(client, 2, 1)
        heard = asyncio.get_running_loop().create_future()
        await client.subscribe(heard.set_result)
        await client.publish(measures.message())
        assert len(await asyncio.wait_for(heard, 60)) == 128
        await client.campaign("election")
        await client.resign()
        await client.client.close()
        return {**rates, "handovers": handovers["a_second"]}

    with Cluster(1) as cluster:
        found = asyncio.run(run(cluster.url))
    assert all(rate > 0 for rate in found.values())
