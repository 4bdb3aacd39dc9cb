"""The interface that each type of resource implements, and the registry, which refuses a type that lacks a part of it.

The most important rule: *the entry that ends an attachment also frees everything that the attachment holds or waits for, in every
resource.*  Only if that is too much for one entry, later entries free a part of it (`IncrementalCleanup`).  So
`attachments_ended` is mandatory, and a resource without holders says so in code (`WithoutHolders`).

The operations of a resource are functions of (attachment, request, operation).  They return a result, or None if the request
waits.  Then the resource answers it later through `CurrentEntry.reply`.  The machine has checked that the attachment is alive and
the request new.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

import msgspec

from coord_core.machine.base.names import Named
from coord_core.machine.base.sessions import Attachment
from coord_core.protocol.locks import ListedLock
from coord_core.protocol.results import Failed
from coord_core.protocol.unions import Answer, Result
from coord_core.types import RequestNumber

type OperationHandler = Callable[[Attachment, RequestNumber, Any], Result | None]
type QueryHandler = Callable[[Any], Answer]
#: Returns the state of the resource at a path, also if there is none.  `Failed`: the path has another kind of resource.
type StateOf = Callable[[str], Answer]
#: Returns the row of a listing for a path and its resource.
type Lister = Callable[[str, Any], ListedLock]


class Resource(Protocol):
    """One type of resource: all locks, all values."""

    @property
    def operations(self) -> Mapping[type[Any], OperationHandler]: ...

    @property
    def queries(self) -> Mapping[type[Any], QueryHandler]: ...

    @property
    def watched(self) -> Mapping[str, StateOf]:
        """The kinds that clients can subscribe to.  The resource emits all their changes (`Streams.emit`)."""

    def attachments_ended(self, ended: Sequence[Attachment], answer: Failed) -> None:
        """Answer their waiting requests with `answer`, free what they hold, and grant it to the next waiters in the same entry.

        All attachments that end in an entry come in one call, and `alive` is cleared before.  So none of them is granted what
        another one held.
        """

    def actor_left(self, attachment: Attachment, answer: Failed) -> None:
        """End what belongs to the process of a detached session, before the session gets another process or none.

        Answer waits that end with `answer`.  Everything else stays with the attachment.  If the next process asks for it, it must
        get it (`Attachment.detached`).
        """

    def withdraw(self, attachment: Attachment, request: RequestNumber, answer: Result) -> bool:
        """Undo a request: end its wait or release what it was granted, and set its answer.

        Return whether there was anything to undo.
        """

    def holdings(self, attachment: Attachment) -> int:
        """Return the number of items that the attachment holds."""

    def state(self) -> Any:
        """Return plain data that is equal for equal states."""

    @property
    def named(self) -> type[Named]:
        """The class of the resources that paths are bound to."""

    def row(self, path: str, resource: Any) -> tuple[Any, int]:
        """Return the row of a resource for a snapshot, and its approximate size in bytes."""

    def restore(self, rows: msgspec.Raw) -> int:
        """Restore rows from a snapshot; return their number.

        Raises `StorageCorrupt` if they are not rows of this type, and KeyError if an attachment is missing.
        """


class WithoutHolders:
    """Base of resources that no session holds or waits for, such as values: they stay when the session that wrote them ends."""

    __slots__ = ()

    def attachments_ended(self, ended: Sequence[Attachment], answer: Failed) -> None:
        """Nothing to do."""

    def actor_left(self, attachment: Attachment, answer: Failed) -> None:
        """Nothing to do."""

    def withdraw(self, attachment: Attachment, request: RequestNumber, answer: Result) -> bool:
        """Return False: a change cannot be undone, because other clients may have seen it."""
        return False

    def holdings(self, attachment: Attachment) -> int:
        return 0


@runtime_checkable
class IncrementalCleanup(Protocol):
    """A resource of which one attachment can hold too much to free in a single log entry.

    Later entries free the rest (`session_cleanup`).  Until then, it counts as held.  An ended attachment is granted nothing.
    """

    def load(self, attachment: Attachment) -> int:
        """Return the number of items that the attachment holds and waits for."""

    def end_waits(self, attachment: Attachment, answer: Failed) -> None:
        """Answer the waiting requests of an ended attachment.  There are at most WINDOW_REQUESTS_MAX."""

    def free_some(self, attachment: Attachment) -> None:
        """Free what an ended attachment holds until `CurrentEntry.work_left` is used up.  The order depends on the state only."""


@runtime_checkable
class Listable(Protocol):
    """A resource that operators can list (`LockList`)."""

    def listed(self, path: str, resource: Any) -> ListedLock:
        """Return the row for a path and its resource."""


@runtime_checkable
class Checked(Protocol):
    """A resource that can check its own state.  For tests (`tests/simulator/invariants.py`), so it may be slow."""

    def check(self) -> None:
        """Raise AssertionError if an invariant is broken that must hold between any two entries."""


_REQUIRED_METHODS = ("attachments_ended", "actor_left", "withdraw", "holdings", "state", "row", "restore")


class ResourceRegistry:
    __slots__ = ("by_kind", "listed", "operations", "queries", "resources", "sliced", "watched")

    def __init__(self, resources: Iterable[Resource] = ()) -> None:
        #: All resource types, in order of registration.  They clean up after an ended client process in this order.
        self.resources: list[Resource] = []
        #: The resources whose cleanup can span several log entries.
        self.sliced: list[IncrementalCleanup] = []
        self.operations: dict[type[Any], OperationHandler] = {}
        self.queries: dict[type[Any], QueryHandler] = {}
        #: The resources by `Named.kind`.
        self.by_kind: dict[str, Resource] = {}
        #: For each kind that can be subscribed to: the function that returns its current state.
        self.watched: dict[str, StateOf] = {}
        #: The resources that can be listed, by type.
        self.listed: dict[type[Named], Lister] = {}
        for resource in resources:
            self.register(resource)

    def register(self, resource: Resource) -> None:
        """Add a type of resource.  Raises TypeError if it lacks a method, or has an operation of another type."""
        missing = [name for name in _REQUIRED_METHODS if not callable(getattr(resource, name, None))]
        if missing:
            raise TypeError(f"{type(resource).__name__} cannot be registered without {', '.join(missing)}")
        taken = [kind.__name__ for kind in resource.operations if kind in self.operations]
        taken += [kind.__name__ for kind in resource.queries if kind in self.queries]
        taken += [kind for kind in (resource.named.kind,) if kind in self.by_kind]
        if taken:
            raise TypeError(f"{type(resource).__name__} claims what is another's: {', '.join(taken)}")
        self.resources.append(resource)
        if isinstance(resource, IncrementalCleanup):
            self.sliced.append(resource)
        if isinstance(resource, Listable):
            self.listed[resource.named] = resource.listed
        self.operations.update(resource.operations)
        self.queries.update(resource.queries)
        self.by_kind[resource.named.kind] = resource
        self.watched.update(resource.watched)

    def row(self, path: str, resource: Named) -> tuple[str, Any, int]:
        """Return the kind, the row and the approximate size of a resource, for a snapshot."""
        return resource.kind, *self.by_kind[resource.kind].row(path, resource)

    def attachments_ended(self, ended: Sequence[Attachment], answer: Failed) -> None:
        assert not any(attachment.alive for attachment in ended), "attachments end before their holdings are granted to others"
        for resource in self.resources:
            resource.attachments_ended(ended, answer)

    def load(self, attachment: Attachment) -> int:
        """Return the number of items that end with an attachment."""
        return sum(resource.load(attachment) for resource in self.sliced)

    def end_waits(self, attachment: Attachment, answer: Failed) -> None:
        for resource in self.sliced:
            resource.end_waits(attachment, answer)

    def actor_left(self, attachment: Attachment, answer: Failed) -> None:
        for resource in self.resources:
            resource.actor_left(attachment, answer)

    def withdraw(self, attachment: Attachment, request: RequestNumber, answer: Result) -> bool:
        # A request belongs to at most one resource.
        return any(resource.withdraw(attachment, request, answer) for resource in self.resources)

    def holdings(self, attachment: Attachment) -> int:
        return sum(resource.holdings(attachment) for resource in self.resources)
