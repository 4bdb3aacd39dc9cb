"""Sequential models for `linearizability`: a register with versions, and a lock with fencing tokens.

Each written value is unique, and each grant has a fencing token.  So if an operation has an unknown outcome, the history shows
whether another client has seen its effect.  If none has, the operation can be left out.  `known_effects` does this, so that the
search need not guess.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from tests.simulator.history import Observed

# --- a register -----------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Read:
    def __str__(self) -> str:
        return "get"


@dataclass(frozen=True, slots=True)
class Write:
    #: The value is unique in the whole history.
    value: bytes
    #: The version that the write replaces; None: any.
    expected: int | None = None

    def __str__(self) -> str:
        return f"set {self.value!r}" + ("" if self.expected is None else f" over {self.expected}")


@dataclass(frozen=True, slots=True)
class Delete:
    expected: int | None = None

    def __str__(self) -> str:
        return "delete" + ("" if self.expected is None else f" of {self.expected}")


@dataclass(frozen=True, slots=True)
class Seen:
    """The register, as a read or a refused write has returned it."""

    version: int
    value: bytes


@dataclass(frozen=True, slots=True)
class Written:
    version: int


@dataclass(frozen=True, slots=True)
class Deleted:
    pass


type RegisterAction = Read | Write | Delete
type RegisterOutcome = Seen | Written | Deleted
type RegisterOperation = Observed[RegisterAction, RegisterOutcome]

#: (highest version ever, current version, current value); version 0 is "no value".
type RegisterState = tuple[int, int, bytes]


class RegisterModel:
    """A value with compare-and-set, whose versions only rise."""

    def __init__(self, operations: Sequence[RegisterOperation]) -> None:
        #: The version of each value, if any client has seen both together.
        self._versions: dict[bytes, int] = {}
        for operation in operations:
            match operation.action, operation.outcome:
                case Write(value=value), Written(version=version):
                    self._versions[value] = version
                case _, Seen(version=version, value=value) if version:
                    self._versions.setdefault(value, version)
                case _:
                    pass

    def known_effects(self, operations: Sequence[RegisterOperation]) -> list[RegisterOperation]:
        """Return the operations without the open ones that no client has seen."""
        return [
            operation for operation in operations if operation.returned is not None or self._may_affect_result(operation.action)
        ]

    def _may_affect_result(self, action: RegisterAction) -> bool:
        match action:
            case Write(value=value):
                return value in self._versions
            case Delete():
                return True
            case Read():
                return False

    def observes(self, operation: RegisterOperation) -> bool:
        return isinstance(operation.outcome, Seen)

    def initial(self) -> RegisterState:
        return (0, 0, b"")

    def step(self, state: RegisterState, operation: RegisterOperation) -> RegisterState | None:
        highest, version, value = state
        if isinstance(operation.outcome, Seen):
            refused = not isinstance(operation.action, Read)
            if refused and _expected_version(operation.action) in (None, version):
                return None
            return state if (operation.outcome.version, operation.outcome.value) == (version, value) else None
        if _expected_version(operation.action) not in (None, version):
            return None
        match operation.action:
            case Write(value=written):
                new = self._versions[written]
                return (new, new, written) if new > highest else None
            case Delete():
                return (highest, 0, b"")
            case Read():
                return state


def _expected_version(action: RegisterAction) -> int | None:
    return None if isinstance(action, Read) else action.expected


# --- a lock ---------------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Acquire:
    #: The owner's label, which other clients see.  Unique in the whole history.
    label: str

    def __str__(self) -> str:
        return f"acquire as {self.label}"


@dataclass(frozen=True, slots=True)
class Release:
    token: int

    def __str__(self) -> str:
        return f"release {self.token}"


@dataclass(frozen=True, slots=True)
class Lapse:
    """The cluster has ended the grant (expiry, close, cancel).  No client sees when, so this operation is always open."""

    token: int

    def __str__(self) -> str:
        return f"lapse of {self.token}"


@dataclass(frozen=True, slots=True)
class QueryHolder:
    def __str__(self) -> str:
        return "who holds it"


@dataclass(frozen=True, slots=True)
class Holds:
    """The lock was granted."""

    token: int


@dataclass(frozen=True, slots=True)
class HeldBy:
    """The holder that a query or a refused acquire has returned; token 0: there is none."""

    token: int
    label: str


@dataclass(frozen=True, slots=True)
class Released:
    pass


@dataclass(frozen=True, slots=True)
class NotHeld:
    """The release was refused: this token does not hold the lock."""


type LockAction = Acquire | Release | Lapse | QueryHolder
type LockOutcome = Holds | HeldBy | Released | NotHeld
type LockOperation = Observed[LockAction, LockOutcome]

#: (highest fencing token so far, fencing token of the holder or 0).
type LockModelState = tuple[int, int]


class LockModel:
    """A mutex.  Each grant has a higher fencing token than the one before."""

    def __init__(self, operations: Sequence[LockOperation]) -> None:
        #: The fencing token of each acquire, if any client has seen it.
        self._tokens: dict[str, int] = {}
        #: Fencing tokens of grants that certainly ended with a release by their holder.
        self._given_back: set[int] = set()
        for operation in operations:
            match operation.action, operation.outcome:
                case Release(token=token), Released():
                    self._given_back.add(token)
                case Acquire(label=label), Holds(token=token):
                    self._tokens[label] = token
                case _, HeldBy(token=token, label=label) if token:
                    self._tokens.setdefault(label, token)
                case _:
                    pass

    def known_effects(self, operations: Sequence[LockOperation]) -> list[LockOperation]:
        """Return the operations without the open ones that no client has seen, and add a `Lapse` for each grant that was not
        released.

        If an acquire was refused or cancelled, but another client has seen it as the holder, its outcome counts as unknown.
        """
        kept: list[LockOperation] = []
        for operation in operations:
            if isinstance(operation.action, Acquire):
                token = self._tokens.get(operation.action.label)
                if token is not None and token not in self._given_back:
                    kept.append(Observed("-", operation.key, Lapse(token), operation.called))
                elif token is None and operation.returned is None:
                    continue
            elif operation.returned is None and isinstance(operation.action, QueryHolder):
                continue
            kept.append(operation)
        return kept

    def observes(self, operation: LockOperation) -> bool:
        return isinstance(operation.outcome, HeldBy | NotHeld)

    def initial(self) -> LockModelState:
        return (0, 0)

    def step(self, state: LockModelState, operation: LockOperation) -> LockModelState | None:
        highest, holder = state
        match operation.action:
            case Acquire(label=label) if not isinstance(operation.outcome, HeldBy):
                token = self._tokens[label]
                return (token, token) if holder == 0 and token > highest else None
            case Release(token=token) | Lapse(token=token) if not isinstance(operation.outcome, NotHeld):
                return (highest, 0) if holder == token else None
            case Release(token=token) | Lapse(token=token):
                return state if holder != token else None
            case Acquire() | QueryHolder():
                assert isinstance(operation.outcome, HeldBy)
                return state if operation.outcome.token == holder else None
