"""What `coord install` says about the node that it has started.  `test_secret.py` tests its input."""

import asyncio
import os
from dataclasses import replace

import pytest

from coord_core.cli import target
from coord_core.cli.commands import install
from coord_core.cli.exits import CommandFailed
from coord_core.cli.settings import Settings
from coord_core.config import ServerConfig, StorageConfig
from coord_core.config.secret import new_secret
from tests.support.servers import TIMEOUT_S, Nodes
from tests.support.waiting import until_async

SECRET, OTHER = (new_secret(),), (new_secret(),)


@pytest.fixture
async def nodes(tmp_path, monkeypatch):
    nodes = Nodes(tmp_path)
    monkeypatch.setattr(target, "ASK_S", TIMEOUT_S)
    monkeypatch.setattr(install, "_SETTLE_S", 0)
    monkeypatch.setattr(
        install, "_service_state", lambda: (True, nodes.running["n1"].progress().line) if nodes.running else (False, "ended")
    )
    yield nodes
    await nodes.stop_all()


async def check(nodes, **fields):
    config = replace(nodes.config("n1", secret=SECRET), **fields)
    return await asyncio.to_thread(install._check_node, Settings(timeout=TIMEOUT_S), config)


async def test_node_passes_only_while_it_runs(nodes):
    await nodes.cluster("n1", secret=SECRET)
    assert await check(nodes) == ""
    await nodes.stop("n1")
    with pytest.raises(CommandFailed, match="ended"):
        await check(nodes)


async def test_first_founder_says_for_which_nodes_it_waits(nodes):
    node = await nodes.start("n1", init=True, founders=("n1", "n2"), secret=SECRET)
    await until_async(lambda: node.progress().awaits_nodes, "a founder that waits")
    assert "waits for n2" in await check(nodes)


@pytest.mark.parametrize(("secret", "reason"), [(SECRET, "another cluster"), (OTHER, "another secret")], ids=["same", "other"])
async def test_node_that_has_kept_a_cluster_of_its_own_fails(nodes, secret, reason):
    await nodes.cluster("n1", secret=SECRET)
    other = await nodes.start("n2", init=True, secret=secret)
    await other.wait_formed()
    with pytest.raises(CommandFailed, match=reason):
        await check(nodes, join=(other.client_address,))


async def test_node_without_disk_space_fails(nodes):
    node = await nodes.start("n1", open_storage=None, init=True, secret=SECRET, storage=StorageConfig(low_bytes=2**50))
    await node.wait_formed()
    await until_async(lambda: node.status().disk == "low", "a measured disk")
    with pytest.raises(CommandFailed, match="disk"):
        await check(nodes)


def test_start_does_not_wait_for_a_database_forever(tmp_path, monkeypatch):
    for name, text in {"systemctl": '[ "$1" = show ] || exec sleep 3600; echo StatusText=waits', "journalctl": ""}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(install, "_DATABASE_S_MAX", 0)
    monkeypatch.setattr(install, "_POLL_INTERVAL_S", 0)
    with pytest.raises(CommandFailed, match="waits"):
        install._restart_service(Settings(), ServerConfig(engine="postgresql://db/app"))
