"""The identity that a made-up node sends in its handshake."""

from msgspec.structs import replace

from coord_core.machine import VERSION_MAX
from coord_core.protocol.messages import PeerIdentity


def peer_identity(*fields, known_version=VERSION_MAX, **named) -> PeerIdentity:
    """Return a `PeerIdentity` of a node that runs this release."""
    return replace(PeerIdentity(*fields, **named), known_version=known_version)
