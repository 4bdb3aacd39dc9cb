"""The network between the processes of one cluster, which can silently drop all traffic in one direction.

There are two implementations: `namespaces`, if this process may create them, and the loopback proxies that coord ships for users'
tests.  A *host* is a name.  Nodes and clients run on hosts, and traffic is blocked from one host to another.

`Loopback` is for tests without partitions.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from coord_core.server.ports import reserve
from coord_core.testing.proxies import Proxies
from tests.support.cluster.namespaces import Namespaces, NotAllowed


class Network(Protocol):
    #: A description of the network, for reports.
    kind: str

    def address(self, node: str) -> str:
        """Return the host:port at which clients and peers reach a node."""

    def listening(self, node: str) -> list[str]:
        """Return the flags of `coord server` that make the node reachable at its address."""

    def command(self, host: str, command: Sequence[str]) -> list[str]:
        """Return the command line that runs `command` on a host."""

    def run[T](self, work: Callable[[], T]) -> T:
        """Call `work` in a place that reaches all hosts despite partitions, to observe them."""

    def block(self, links: Iterable[tuple[str, str]]) -> None:
        """Silently drop all traffic from the first host of each pair to the second."""

    def unblock(self, links: Iterable[tuple[str, str]]) -> None: ...

    def heal(self) -> None:
        """Unblock everything."""

    def close(self) -> None:
        """Release all resources.  Idempotent."""


class OneMachine(Proxies):
    """All hosts are this machine.  An observer is an ordinary client here."""

    kind = "userspace proxies"

    def __init__(self, nodes: Sequence[str]) -> None:
        super().__init__(nodes)
        self._blocked: set[tuple[str, str]] = set()

    def block(self, links: Iterable[tuple[str, str]]) -> None:
        new = set(links)
        self._blocked |= new
        super().block(new)

    def unblock(self, links: Iterable[tuple[str, str]]) -> None:
        gone = set(links)
        self._blocked -= gone
        super().unblock(gone)

    def heal(self) -> None:
        self.unblock(self._blocked)

    def command(self, host: str, command: Sequence[str]) -> list[str]:
        return list(command)

    def run[T](self, work: Callable[[], T]) -> T:
        return work()


class Loopback:
    """Plain loopback ports, which cannot be partitioned."""

    kind = "loopback"

    def __init__(self, nodes: Sequence[str]) -> None:
        # The ports stay reserved, so that a node that is down can restart on the same port.
        self._reserved = {node: reserve("127.0.0.1") for node in nodes}

    def address(self, node: str) -> str:
        return f"127.0.0.1:{self._reserved[node].getsockname()[1]}"

    def listening(self, node: str) -> list[str]:
        return ["--listen", self.address(node)]

    def command(self, host: str, command: Sequence[str]) -> list[str]:
        return list(command)

    def run[T](self, work: Callable[[], T]) -> T:
        return work()

    def block(self, links: Iterable[tuple[str, str]]) -> None:
        raise NotImplementedError("choose another network")

    def unblock(self, links: Iterable[tuple[str, str]]) -> None:
        raise NotImplementedError("choose another network")

    def heal(self) -> None:
        pass

    def close(self) -> None:
        for port in self._reserved.values():
            port.close()


def open_network(nodes: Sequence[str], others: Sequence[str] = (), *, kind: str = "auto") -> Network:
    """Return a network of hosts for `nodes` and for clients on `others`.

    `kind`: "namespaces" (raises `NotAllowed` if they are unavailable), "proxy", "auto" (the first that is available), or
    "loopback".
    """
    if kind == "loopback":
        return Loopback(nodes)
    if kind in ("auto", "namespaces"):
        try:
            return Namespaces([*nodes, *others])
        except NotAllowed:
            if kind != "auto":
                raise
    return OneMachine(nodes)


def both_ways(one: Iterable[str], other: Iterable[str]) -> list[tuple[str, str]]:
    """Return the links between two groups of hosts, in both directions."""
    others = list(other)
    return [link for a in one for b in others if a != b for link in ((a, b), (b, a))]


def one_way(sources: Iterable[str], targets: Iterable[str]) -> list[tuple[str, str]]:
    ends = list(targets)
    return [(a, b) for a in sources for b in ends if a != b]
