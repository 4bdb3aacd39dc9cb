"""Stores access tokens in a cluster, and tries what each of them may do.  They are valid only in that cluster's recorded data."""

from collections.abc import Callable

import coord_core
from coord_core.cli.exits import Exit
from tests.support.dev_cluster import coord

CLUSTER_TOKEN = "the-token-of-the-recorded-cluster"


def _access(url: str, *words: str) -> str:
    done = coord("--url", url, "access", *words)
    assert done.returncode == Exit.OK, done.stderr
    return done.stdout.strip()


def add_first(url: str) -> dict[str, str]:
    """Add three names; return their access tokens."""
    return {
        "reader": _access(url, "add", "anna", "--role", "read", "--expires", "2100-01-01", "--token-only"),
        "worker": _access(url, "add", "shop-worker", "--role", "use", "--namespace", "/shop", "--token-only"),
        "revoked": _access(url, "add", "bob", "--role", "admin", "--token-only"),
    }


def change(url: str) -> dict[str, str]:
    """Revoke one name, and give another a second access token; return that."""
    _access(url, "revoke", "bob")
    return {"worker's second": _access(url, "add", "shop-worker", "--token-only")}


#: The actions that each access token may perform.
RIGHTS = {
    "reader": ["read in /shop", "read elsewhere"],
    "worker": ["read in /shop", "write in /shop"],
    "worker's second": ["read in /shop", "write in /shop"],
    "revoked": [],
}
_ACTIONS: dict[str, Callable[[coord_core.Client], object]] = {
    "read in /shop": lambda client: client.value("/shop/value").get(),
    "read elsewhere": lambda client: client.value("/mail/value").get(),
    "write in /shop": lambda client: client.value("/shop/value").set(b"x"),
    "write elsewhere": lambda client: client.value("/mail/value").set(b"x"),
}


def allowed_actions(url: str) -> list[str]:
    """Return what the access token of this URL may do."""
    allowed = []
    for name, action in _ACTIONS.items():
        try:
            with coord_core.Client(url) as client:
                action(client)
        except coord_core.AuthenticationFailed, coord_core.PermissionDenied:
            continue
        allowed.append(name)
    return allowed
