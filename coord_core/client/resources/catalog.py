"""Access to a resource by its class: `client.create(path, DistributedLock)` and `client.get(path, DistributedLock)`.

A path has a type only while the cluster stores something under it. So `create` only checks that the path is free or of the
right type, and returns a handle; it creates nothing but topics. `get` requires that the resource exists.
"""

from collections.abc import Callable
from typing import Any

from coord_core.client.arguments import ResourcePath
from coord_core.client.core import Core
from coord_core.errors import InvalidRequest, NotFound, WrongType
from coord_core.protocol.queries import PathInfo, PathState

#: By class name without "Async": the client's method that creates a handle, and the resource's kind in the state machine.
_KINDS: dict[str, tuple[str, str]] = {}


def made_by[C: type](factory: str, *, kind: str = "") -> Callable[[C], C]:
    """Register a class of resources, with the method of the client that makes its handles.

    `kind` is the `Named.kind` of the machine's resource, if that is not the name of the method.
    """

    def register(resource: C) -> C:
        _KINDS[resource.__name__.removeprefix("Async")] = factory, kind or factory
        return resource

    return register


def factory_of(kind: type) -> str:
    """Return the method of a client that makes handles of a class.  Raises `InvalidRequest`."""
    return _factory_and_kind(kind)[0]


def path_of(handle: object, given: ResourcePath) -> ResourcePath:
    """Return the path of a new handle.  A subclass of the client may have changed the path, or returned an object of its own."""
    return getattr(handle, "path", given)


async def check(client: Core, path: ResourcePath, kind: type, *, must_exist: bool) -> None:
    """Raise `WrongType` if the path belongs to another type, and `NotFound` if it must be in use and is not."""
    _, expected = _factory_and_kind(kind)
    state: PathState = await client.driver().ask(PathInfo(client.full_path(path)))
    if state.kind and state.kind != expected:
        raise WrongType(f"{path} is in use as a {state.kind}: choose another path", path=path, type=state.kind)
    if must_exist and not state.kind:
        raise NotFound(f"there is no {expected} {path} at the moment", path=path)


def _factory_and_kind(kind: type) -> tuple[str, str]:
    name: Any = getattr(kind, "__name__", "").removeprefix("Async")
    found = _KINDS.get(name)
    if found is None:
        raise InvalidRequest(f"{kind!r} is not the class of a resource; these are {', '.join(_KINDS)}", field="kind")
    return found
