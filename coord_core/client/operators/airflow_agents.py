"""How `coord airflow-agent` says why it is no candidate, for the status page and the console.  It does not need Airflow.

An agent's metadata in its group is the name of its deployment.  While its health check fails, the reason follows the name.  So
`coord group ls` shows the reason, and it ends with the agent.
"""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from coord_core.protocol.groups import MEMBER_METADATA_BYTES_MAX

DEFAULT_GROUP = "/airflow/deployments"
#: Maximum number of groups that `read_unhealthy_agents` reads.
_GROUPS_MAX = 50
_NO_CANDIDATE = " is no candidate in "


@dataclass(frozen=True, slots=True)
class UnhealthyAgent:
    """An agent whose health check fails."""

    group: str
    deployment: str
    host: str
    #: A sentence without a full stop, which names the deployment, the election and the health URL.
    reason: str


def agent_metadata(member: str, election: str, fault: str = "") -> bytes:
    """Return an agent's metadata.  `fault`: why its health check fails, if it does."""
    text = f"{member}{_NO_CANDIDATE}{election}: {fault}" if fault else member
    return text.encode(errors="replace")[:MEMBER_METADATA_BYTES_MAX]


async def read_unhealthy_agents(client: Any, groups: Iterable[str]) -> list[UnhealthyAgent]:
    """Search the first of these groups, and those with the default name before all others."""
    paths = sorted(groups, key=lambda path: not path.endswith(DEFAULT_GROUP))[:_GROUPS_MAX]
    members = await asyncio.gather(*(client.group(path).members() for path in paths))
    return [
        UnhealthyAgent(path, member.owner.label, member.owner.host, member.metadata.decode(errors="replace"))
        for path, of_group in zip(paths, members, strict=True)
        for member in of_group
        if member.metadata.startswith(f"{member.owner.label}{_NO_CANDIDATE}".encode())
    ]
