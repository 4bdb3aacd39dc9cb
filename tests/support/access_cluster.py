"""A cluster with TLS and an access token for each role."""

import asyncio
import ssl
import threading
import urllib.error
import urllib.request
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import coord_core
from coord_core.access import Role
from coord_core.access.entries import hash_of
from coord_core.access.identity import NODE_URI
from coord_core.cli.exits import Exit
from tests.support.authority import Authority
from tests.support.dev_cluster import coord
from tests.support.servers import Nodes

#: Access tokens in addition to those that are named after their roles, each with its role and namespaces.
EXTRA_TOKENS = {"shop": ("use", '["/shop"]'), "shop-operator": ("operate", '["/shop"]'), "mail": ("use", '["/mail"]')}


class Cluster:
    """A cluster that runs in a background thread, so that the tests can make blocking calls."""

    def __init__(self, folder: Path) -> None:
        self.authority = Authority(folder / "ours")
        access = folder / "tokens.toml"
        entries = {role.name.lower(): (role.name.lower(), "") for role in Role} | EXTRA_TOKENS
        access.write_text(
            "\n".join(
                f'[{name}]\nrole = "{role}"\nhashes = ["{hash_of(name)}"]\n'
                + (f"namespaces = {namespaces}\n" if namespaces else "")
                for name, (role, namespaces) in entries.items()
            )
        )
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()
        self.nodes = Nodes(folder)
        self.servers = self.run(self._start_nodes({"token": "the cluster's", "access_file": access, "http": "127.0.0.1:0"}))
        self.addresses = ",".join(server.client_address for server in self.servers)
        self._clients: dict[str, coord_core.Client] = {}
        self._numbers = count(1)

    async def _start_nodes(self, fields: dict[str, Any]) -> Sequence[Any]:
        names = ("n1", "n2", "n3")
        first = await self.nodes.start(
            "n1", init=True, founders=names, tls=self.authority.issue("n1", uri=f"{NODE_URI}n1"), **fields
        )
        for name in names[1:]:
            await self.nodes.start(
                name, join=(first.peer_address,), tls=self.authority.issue(name, uri=f"{NODE_URI}{name}"), **fields
            )
        await self.nodes.leader_after_startup()
        return list(self.nodes.running.values())

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(60)

    def url(self, token: str, namespace: str = "") -> str:
        return f"coords://{token.replace(' ', '%20')}@{self.addresses}{namespace}?ca={self.authority.file}"

    def client(self, token: str, namespace: str = "") -> coord_core.Client:
        """Return the client for an access token.  It is connected once and then reused."""
        url = self.url(token, namespace)
        if url not in self._clients:
            self._clients[url] = coord_core.Client(url)
        return self._clients[url]

    @property
    def owner(self) -> coord_core.Client:
        """A client with all permissions."""
        return self.client("the cluster's")

    def path(self, name: str = "x") -> str:
        """Return an unused path."""
        return f"/shop/{name}-{next(self._numbers)}"

    def command(self, token: str, *words: str, expected: Exit = Exit.OK) -> None:
        """Run `coord`.  Raises `PermissionError` if the access token does not allow the command."""
        done = coord("--url", self.url(token), *words)
        if done.returncode == Exit.AUTH:
            assert f"the token {token!r}" in done.stderr
            raise PermissionError
        assert done.returncode == expected, done.stderr

    def get(self, token: str, path: str) -> str:
        """Send a GET request to a node.  Raises `PermissionError` if the access token does not allow it."""
        headers = {"Authorization": f"Bearer {token}"}
        request = urllib.request.Request(f"https://{self.servers[0].http_address}{path}", headers=headers)
        context = ssl.create_default_context(cafile=str(self.authority.file))
        try:
            with urllib.request.urlopen(request, timeout=60, context=context) as answer:
                return str(answer.read().decode())
        except urllib.error.HTTPError as error:
            refused = error.code, error.read().decode()
        assert refused[0] == 403
        assert f"the token {token!r}" in refused[1]
        raise PermissionError

    def stop(self) -> None:
        for client in self._clients.values():
            with suppress(coord_core.CoordError):
                client.close()
        self.run(self.nodes.stop_all())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


def work(cluster: Cluster, token: str) -> None:
    path = cluster.path()
    group = cluster.owner.group(path)
    group.callback("double")(lambda number: 2 * number)
    member = group.join()
    try:
        assert cluster.client(token).group(path).member(member).execute("double", 2) == 4
    finally:
        member.leave()
