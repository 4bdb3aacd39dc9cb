"""Checks the histories that the clients recorded, and describes each violation and where to find it.

- Registers and the locks that change: one order of all operations of a key must exist (`tests.simulator.linearizability`).
- Every lock: fencing tokens rise with every grant, and no two clients ever considered themselves the holder at the same time.
- Read-write locks: no client held the lock while another one held it for writing.
- Barriers: parties that passed together had all arrived before the first of them passed.
- Counters: acknowledged increments are counted, refused ones are not, and those with an unknown outcome may be.
- An operation that was reported as definitely not applied is never seen by any client.
"""

import itertools
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from msgspec import structs

from tests.simulator.history import Observed
from tests.simulator.linearizability import CheckResult, CheckStatus, check_history
from tests.simulator.models import (
    Acquire,
    Delete,
    Deleted,
    HeldBy,
    Holds,
    LockModel,
    QueryHolder,
    Read,
    RegisterModel,
    Release,
    Released,
    Seen,
    Write,
    Written,
)
from tests.torture.actor import ONE_LOCK, PARTIES
from tests.torture.records import Believed, Called, LivenessProved, Returned, SessionStateChanged, read

#: The limit of the linearizability search for one key.
STEPS_MAX = 2_000_000
#: The error codes that are allowed for an operation that was not applied.
REFUSALS = {"Unavailable", "Busy", "SessionExpired"}
#: The results which show that the cluster works.
SUCCESS_RESULTS = {"seen", "written", "deleted", "holds", "held", "released", "met", "published"}


@dataclass
class Operation:
    """A call and its return; None: it never returned."""

    file: str
    called: Called
    returned: Returned | None = None
    #: How many sessions its client has lost before it returned.
    sessions_lost: int = 0

    @property
    def result(self) -> str:
        return "unknown" if self.returned is None else self.returned.result

    def __str__(self) -> str:
        return f"{self.called.client} {self.called.action} {self.called.key} {self.called.value} -> {self.returned or 'no answer'}"


@dataclass
class Evidence:
    """All records of a run."""

    operations: list[Operation] = field(default_factory=list)
    beliefs: dict[tuple[str, int], Believed] = field(default_factory=dict)
    turns: Counter[str] = field(default_factory=Counter)
    proved: set[str] = field(default_factory=set)

    @classmethod
    def of(cls, directory: Path) -> Evidence:
        evidence = cls()
        for path in sorted(directory.glob("*.jsonl")):
            evidence._read_file(path)
        evidence.operations.sort(key=lambda one: one.called.at)
        return evidence

    def _read_file(self, path: Path) -> None:
        calls: dict[int, Operation] = {}
        for record in read(path):
            match record:
                case Called():
                    calls[record.number] = Operation(path.name, record)
                case Returned():
                    calls[record.number].returned = record
                case Believed():
                    # A later record of the same grant covers a longer time.
                    self.beliefs[record.key, record.token] = record
                case SessionStateChanged():
                    self.turns[record.state] += 1
                    for one in calls.values() if record.state == "lost" else ():
                        one.sessions_lost += one.called.client == record.client and one.returned is None
                case LivenessProved():
                    self.proved.add(record.client)
        self.operations += calls.values()

    def by_key(self) -> dict[str, list[Operation]]:
        found: dict[str, list[Operation]] = defaultdict(list)
        for one in self.operations:
            found[one.called.key].append(one)
        return found


@dataclass
class CheckReport:
    violations: list[str] = field(default_factory=list)
    #: Keys for which the linearizability search reached its limit.
    undecided: list[str] = field(default_factory=list)
    checked: int = 0


def check_evidence(evidence: Evidence) -> CheckReport:
    check_report = CheckReport()
    for key, operations in sorted(evidence.by_key().items()):
        prefix = key.split("/")[1]
        if prefix in ("registers", "proofs"):
            _check_register(key, operations, check_report)
        elif prefix == "locks" and key != ONE_LOCK:
            _check_lock(key, operations, check_report)
        elif prefix == "counters":
            check_report.violations += _check_counter(key, operations)
        elif prefix == "barriers":
            check_report.violations += _check_barrier(key, operations)
        if prefix == "locks":
            check_report.violations += _check_tokens(key, operations)
    check_report.violations += _check_mutual_exclusion(evidence.beliefs.values())
    check_report.violations += _check_refusals(evidence.operations)
    return check_report


# --- linearizability --------------------------------------------------------------------------------------------------------------


def _check_register(key: str, operations: Sequence[Operation], check_report: CheckReport) -> None:
    observed = [_to_observed(one, _register_action(one.called), _register_outcome(one)) for one in _possibly_applied(operations)]
    model = RegisterModel(observed)
    _add_check_result(key, len(observed), check_history(model, model.known_effects(observed), steps_max=STEPS_MAX), check_report)


def _check_lock(key: str, operations: Sequence[Operation], check_report: CheckReport) -> None:
    operations = _with_an_acquire_for_each_grant(operations)
    observed = [_to_observed(one, _lock_action(one.called), _lock_outcome(one)) for one in _possibly_applied(operations)]
    model = LockModel(observed)
    _add_check_result(key, len(observed), check_history(model, model.known_effects(observed), steps_max=STEPS_MAX), check_report)


def _with_an_acquire_for_each_grant(operations: Sequence[Operation]) -> list[Operation]:
    """An acquire that loses its session goes on in the next one.  So it may have had one grant in each, of which it never learned.

    If another client has seen such a grant, that gets its own label, and an acquire of unknown outcome.
    """
    found = list(operations)
    for acquire in (one for one in operations if one.called.action == "acquire" and one.sessions_lost):
        label = acquire.called.value
        looks = [(at, one.returned) for at, one in enumerate(found) if one.result == "held" and one.returned.value == label]
        last = acquire.returned.token if acquire.result == "holds" else max((seen.token for _, seen in looks), default=0)
        for token in sorted({seen.token for _, seen in looks if seen.token < last})[: acquire.sessions_lost]:
            found.append(Operation(acquire.file, structs.replace(acquire.called, value=f"{label}@{token}")))
            for at, seen in looks:
                if seen.token == token:
                    found[at] = Operation(found[at].file, found[at].called, structs.replace(seen, value=f"{label}@{token}"))
    return found


def _possibly_applied(operations: Sequence[Operation]) -> Iterator[Operation]:
    return (one for one in operations if one.result != "denied")


def _to_observed(one: Operation, action: Any, outcome: Any) -> Observed[Any, Any]:
    """Convert an operation.  A call and a return in the same nanosecond count as concurrent, so calls come first."""
    returned = None if outcome is None or one.returned is None else 2 * one.returned.at + 1
    return Observed(one.called.client, one.called.key, action, 2 * one.called.at, returned, outcome)


def _register_action(called: Called) -> Read | Write | Delete:
    match called.action:
        case "get":
            return Read()
        case "delete":
            return Delete(called.expected)
        case _:
            return Write(called.value.encode(), called.expected)


def _register_outcome(one: Operation) -> Seen | Written | Deleted | None:
    match one.returned:
        case Returned(result="seen", version=version, value=value):
            return Seen(version, value.encode())
        case Returned(result="written", version=version):
            return Written(version)
        case Returned(result="deleted"):
            return Deleted()
        case _:
            return None


def _lock_action(called: Called) -> Acquire | Release | QueryHolder:
    match called.action:
        case "acquire":
            return Acquire(called.value)
        case "release":
            return Release(called.token)
        case _:
            return QueryHolder()


def _lock_outcome(one: Operation) -> Holds | HeldBy | Released | None:
    match one.returned:
        case Returned(result="holds", token=token):
            return Holds(token)
        case Returned(result="held", token=token, value=label):
            return HeldBy(token, label)
        case Returned(result="released"):
            return Released()
        case _:
            return None


def _add_check_result(key: str, count: int, check_result: CheckResult, check_report: CheckReport) -> None:
    check_report.checked += count
    if check_result.check_status is CheckStatus.UNDECIDED:
        check_report.undecided.append(key)
    elif check_result.check_status is CheckStatus.NOT_LINEARIZABLE:
        last = "; ".join(map(str, check_result.longest[-4:]))
        stuck = "; ".join(map(str, check_result.stuck))
        check_report.violations.append(f"{key} is not linearizable: after {last} none of these fits: {stuck}")


# --- other checks -----------------------------------------------------------------------------------------------------------------


def _check_tokens(key: str, operations: Sequence[Operation]) -> Iterator[str]:
    """Check that a grant that started after another one ended has a higher fencing token, and that no token is issued twice."""
    grants = [one for one in operations if one.result == "holds" and one.returned is not None]
    seen: dict[int, Operation] = {}
    highest, by_return = 0, iter(sorted(grants, key=lambda one: one.returned.at if one.returned else 0))
    earlier = next(by_return, None)
    for one in sorted(grants, key=lambda one: one.called.at):
        assert one.returned is not None
        while earlier is not None and earlier.returned is not None and earlier.returned.at < one.called.at:
            highest, earlier = max(highest, earlier.returned.token), next(by_return, None)
        if one.returned.token <= highest:
            yield f"{key}: a token does not rise: {one}, after one of {highest}"
        if one.returned.token in seen:
            yield f"{key}: a token was given twice: {one} and {seen[one.returned.token]}"
        seen[one.returned.token] = one


def _check_mutual_exclusion(beliefs: Sequence[Believed] | Any) -> Iterator[str]:
    for key, group in itertools.groupby(sorted(beliefs, key=lambda one: (one.key, one.began)), key=lambda one: one.key):
        # The holders that may still overlap with the next holder: the last holder, or the last writer and all readers after it.
        before: list[Believed] = []
        for later in group:
            for earlier in before:
                if earlier.reads and later.reads:
                    continue
                if earlier.until > later.began:
                    yield f"{key}: two believed that they held it: {earlier} and {later}"
                if earlier.token >= later.token:
                    yield f"{key}: an older token was believed in later: {earlier} and {later}"
            before = [*before, later] if later.reads else [later]


def _check_barrier(key: str, operations: Sequence[Operation]) -> Iterator[str]:
    """Check that parties passed together.  A party that is missing from a generation may be one that never got a response."""
    meetings: dict[int, list[Operation]] = defaultdict(list)
    for one in operations:
        if one.returned is not None and one.result == "met":
            meetings[one.returned.version].append(one)
    missing = 0
    for generation, met in sorted(meetings.items()):
        places = sorted(one.returned.token for one in met if one.returned is not None)
        if len(set(places)) < len(places) or not set(places) <= set(range(PARTIES)):
            yield f"{key}: {places} are the places of {generation}"
        if max(one.called.at for one in met) > min(one.returned.at for one in met if one.returned is not None):
            yield f"{key}: somebody came to meeting {generation} after another one had gone on: {[str(one) for one in met]}"
        missing += PARTIES - len(places)
    unknown = sum(one.result == "unknown" for one in operations)
    if missing > unknown:
        yield f"{key}: {missing} are missing at the meetings, and {unknown} waits are of unknown outcome"


def _check_counter(key: str, operations: Sequence[Operation]) -> Iterator[str]:
    """Check the counter's final value, which is the last one that any client saw."""
    written = [int(one.called.value) for one in operations if one.result == "written"]
    unknown = sum(one.result == "unknown" for one in operations)
    for count, times in Counter(written).items():
        if times > 1:
            yield f"{key}: {times} clients were told that they had counted to {count}"
    final = next((one for one in reversed(operations) if one.called.action == "get" and one.returned is not None), None)
    if final is None or final.returned is None:
        yield f"{key}: nobody has read it at the end"
        return
    counted = int(final.returned.value or 0)
    if not len(written) <= counted <= len(written) + unknown:
        yield f"{key}: it counted to {counted}; {len(written)} were acknowledged and {unknown} are unknown"


def _check_refusals(operations: Sequence[Operation]) -> Iterator[str]:
    denied = {
        one.called.value: one for one in operations if one.result == "denied" and one.called.action in ("set", "cas", "acquire")
    }
    for one in operations:
        if one.returned is not None and one.result in ("seen", "held") and one.returned.value in denied:
            yield f"{denied[one.returned.value]} took effect: {one}"
        if one.returned is not None and one.result == "denied" and one.returned.value not in REFUSALS:
            yield f"an answer that nobody should get: {one}"
