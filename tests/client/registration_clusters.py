"""Clusters that can be away, and refuse a program's access token: one in this process, and one of three processes with TLS."""

import asyncio
import contextlib
import os
import signal
import subprocess

from coord_core import AsyncClient, SessionState
from coord_core.access.entries import hash_of
from coord_core.server.ports import reserve
from tests.support.dev_cluster import COORD, TIMEOUT_S, coord
from tests.support.servers import install
from tests.support.waiting import until_async


async def until_sessions_are_lost(clients):
    await until_async(lambda: all(client.session.session_id is None for client in clients), "the end of the sessions")


class LocalNode:
    """Time passes through the fixture `pause`.  `url` is for the program, and `admin_url` always works."""

    def __init__(self, nodes, directory, pause):
        self._nodes, self._access, self.pause = nodes, directory / "tokens.toml", pause

    async def start(self):
        self._allow()
        node = await self._start_node()
        self.url = f"coord://app@{node.client_address}/test?timeout=60s"
        self.admin_url = f"coord://admin@{node.client_address}/test"
        return self

    async def _start_node(self):
        await self._nodes.start("n1", init=True, token="admin", access_file=self._access)
        return await self._nodes.leader_after_startup()

    def _allow(self, token="app", role="use", namespace="/test"):
        install(self._access, f'[app]\nrole = "{role}"\nhashes = ["{hash_of(token)}"]\nnamespaces = ["{namespace}"]\n')

    @contextlib.asynccontextmanager
    async def stopped(self, clients):
        await self._nodes.stop("n1")
        await until_async(lambda: all(client.session.state is not SessionState.CONNECTED for client in clients))
        yield
        await self._start_node()

    @contextlib.asynccontextmanager
    async def outage(self, clients):
        async with self.stopped(clients):
            self.pause()
            await until_sessions_are_lost(clients)
            self.pause()  # the first retries time out
            yield

    @contextlib.asynccontextmanager
    async def revoked(self, clients):
        async with self.stopped(clients):
            self._allow(token="another")
            self.pause()
        yield
        self._allow()

    @contextlib.asynccontextmanager
    async def without_rights(self, clients, role="use", namespace="/other"):
        self._allow(role=role, namespace=namespace)
        yield
        self._allow()


class ThreeProcesses:
    """Nodes as `coord init` sets them up, with real time."""

    TTL_S = 6
    #: Longer than a join's timeout, and than the client tries to close a lost session.
    OUTAGE_S = 45

    def __init__(self, directory, stack):
        self._directory, self._token = directory, directory / "token"
        addresses = [f"127.0.0.1:{stack.enter_context(reserve('127.0.0.1')).getsockname()[1]}" for _ in range(3)]
        lines = coord("init", *addresses).stdout.splitlines()
        made = dict(line.split("=", 1) for line in lines if line.startswith("COORD_"))
        self.admin_url, self._nodes = made["COORD_ADMIN_URL"], []
        assert self.admin_url.startswith("coords://")
        for number, address in enumerate(addresses):
            words = [
                "-q",
                "server",
                "--quick-start",
                "--nodes",
                ",".join(addresses),
                "--listen",
                address,
                f"--data-dir={directory}/n{number}",
            ]
            node = stack.enter_context(subprocess.Popen([*COORD, *words], env={**os.environ, "COORD_SECRET": made["COORD_SECRET"]}))
            stack.callback(node.kill)
            self._nodes.append(node)

    async def start(self):
        async with AsyncClient(self.admin_url) as client:
            await client.wait_connected(TIMEOUT_S)
        url = await self._access("add", "app", "--role=use", f"--out={self._token}")
        self.url = f"{url}&ttl={self.TTL_S}s"
        return self

    async def _access(self, *words):
        done = await asyncio.to_thread(coord, "--url", self.admin_url, "access", *words)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    async def _renew_token(self, *options):
        new = self._directory / "new"
        await self._access("add", "app", "--role=use", f"--out={new}", *options)
        new.replace(self._token)

    @contextlib.asynccontextmanager
    async def outage(self, clients):
        for node in self._nodes:
            node.send_signal(signal.SIGSTOP)
        await asyncio.sleep(self.OUTAGE_S)
        yield
        for node in self._nodes:
            node.send_signal(signal.SIGCONT)

    @contextlib.asynccontextmanager
    async def revoked(self, clients):
        await self._access("revoke", "app")
        yield
        await self._renew_token()

    @contextlib.asynccontextmanager
    async def expired(self, clients):
        await self._renew_token("--expires=15s")
        yield
        await self._renew_token("--expires=never")

    @contextlib.asynccontextmanager
    async def without_rights(self, clients):
        await self._renew_token("--namespace=/other")
        yield
        await self._renew_token("--namespace=/kinds")
