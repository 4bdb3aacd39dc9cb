"""Errors for requests that need a later version of the machine than the cluster has.

During a rolling upgrade, a node of the previous release would stop at such an entry, and could not start again.
"""

from collections.abc import Sequence

import msgspec

from coord_core.errors import UnsupportedVersion
from coord_core.protocol.members import Member
from coord_core.protocol.results import Failed
from coord_core.protocol.upgrades.versions import NEVER, TABLE

_UPGRADE_ADVICE = "upgrade every node, and remove the setting hold_version if there is one"


def refusal(request: msgspec.Struct, version: int, members: Sequence[Member]) -> Failed | None:
    """Return the failure if a request needs a later version.  `version`: the current one of the machine or the node."""
    if TABLE.needed_by(request) <= version:
        return None
    needed, what = TABLE.newest_in(request)
    if needed == NEVER:
        return Failed("UnsupportedVersion", f"no release of coord supports {what}, so nothing was applied", {"what": what})
    if lacking := [member.name for member in members if member.machine_version < needed]:
        message = (
            f"{what} needs version {needed} of the state machine, and the cluster uses version {version}, because "
            f"{_format_nodes_as_subject(lacking)} not know version {needed}; {_UPGRADE_ADVICE}.  Nothing was applied"
        )
        return Failed("UnsupportedVersion", message, {"what": what, "version": needed, "nodes": ", ".join(lacking)})
    # The leader is about to raise the version.  The client retries automatically.
    return Failed(
        "Unavailable", f"{what} needs version {needed} of the state machine, and the cluster is changing to it; try again", {}
    )


def not_known(error: UnsupportedVersion, version: int, members: Sequence[Member]) -> Failed:
    """Return the failure for a request that this node cannot read.  `version`: the newest one that its release knows."""
    lacking = [member.name for member in members if member.machine_version <= version]
    nodes = _format_nodes_as_subject(lacking)
    message = f"{error.message}; {nodes} not know a later version of the state machine than {version}; {_UPGRADE_ADVICE}"
    return Failed(error.code, f"{message}.  Nothing was applied", {"nodes": ", ".join(lacking)})


def _format_nodes_as_subject(names: Sequence[str]) -> str:
    return f"node {names[0]} does" if len(names) == 1 else f"nodes {', '.join(names)} do"
