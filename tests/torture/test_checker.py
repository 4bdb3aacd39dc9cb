"""The history checker detects violations: each of these histories has exactly one, and a correct history has none."""

from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.torture.actor import BARRIER, ONE_LOCK, SHARED
from tests.torture.checker import Evidence, check_evidence
from tests.torture.records import Believed, Called, Record, Recorder, Returned, SessionStateChanged

REGISTER, LOCK, COUNTER = "/registers/0/0", "/locks/0/0", "/counters/a"


class Script:
    """A scripted history, in which each call and return takes the next timestamp."""

    def __init__(self) -> None:
        self.records: list[Record] = []
        self._at = 0
        self._number = 0

    def call(self, client: str, key: str, action: str, *, value: str = "", expected: int | None = None, token: int = 0) -> int:
        self._number += 1
        self.records.append(Called(self._now(), self._number, client, key, action, value, expected, token))
        return self._number

    def returned(self, number: int, result: str, *, version: int = 0, value: str = "", token: int = 0) -> None:
        self.records.append(Returned(self._now(), number, result, version, value, token))

    def wrote(self, value: str, version: int, *, key: str = REGISTER, action: str = "set", expected: int | None = None) -> None:
        self.returned(self.call("a", key, action, value=value, expected=expected), "written", version=version)

    def saw(self, value: str, version: int, *, key: str = REGISTER) -> None:
        self.returned(self.call("b", key, "get"), "seen", version=version, value=value)

    def counted(self, count: int, version: int) -> None:
        self.wrote(str(count), version, key=COUNTER, action="add", expected=version - 1)

    def held(self, client: str, token: int, *, key: str = LOCK, released: bool = True) -> None:
        self.returned(self.call(client, key, "acquire", value=f"{client}/{token}"), "holds", token=token)
        self.believed(client, token, key=key)
        if released:
            self.returned(self.call(client, key, "release", token=token), "released")

    def believed(self, client: str, token: int, *, key: str = LOCK, began: int | None = None, until: int | None = None) -> None:
        start = self._now() if began is None else began
        end = self._now() if until is None else until
        self.records.append(Believed(end, client, key, token, start, end))

    def _now(self) -> int:
        self._at += 1
        return self._at


@pytest.fixture
def script() -> Script:
    return Script()


def violations(script: Script, tmp_path: Path) -> list[str]:
    write(tmp_path / "clients.jsonl", script.records)
    check_report = check_evidence(Evidence.of(tmp_path))
    assert check_report.undecided == []
    return check_report.violations


def write(path: Path, records: Iterable[Record]) -> None:
    recorder = Recorder(path)
    for record in records:
        recorder.write(record)


def test_correct_history_has_no_violations(script: Script, tmp_path: Path):
    """Otherwise the other tests would prove nothing.  One write of unknown outcome was seen, another was not."""
    script.wrote("one", 1)
    script.returned(script.call("c", REGISTER, "set", value="two"), "unknown")
    script.call("d", REGISTER, "set", value="three")
    script.saw("two", 2)
    script.held("a", 5)
    script.held("b", 6)
    script.counted(1, 7)
    script.saw("1", 7, key=COUNTER)
    assert violations(script, tmp_path) == []


def test_lost_write_is_detected(script: Script, tmp_path: Path):
    """The write is acknowledged, and a later read returns the old value."""
    script.wrote("one", 1)
    script.wrote("two", 2)
    script.saw("one", 1)
    assert "not linearizable" in violations(script, tmp_path)[0]


def test_write_that_was_applied_twice_is_detected(script: Script, tmp_path: Path):
    """A request is applied, retried and applied again, with another write in between."""
    script.wrote("one", 1)
    script.wrote("two", 2)
    script.saw("one", 3)
    assert "not linearizable" in violations(script, tmp_path)[0]


def test_refused_write_that_took_effect_is_detected(script: Script, tmp_path: Path):
    script.returned(script.call("a", REGISTER, "set", value="one"), "denied", value="Unavailable")
    script.saw("one", 1)
    assert any("took effect" in one for one in violations(script, tmp_path))


@pytest.mark.parametrize(("loser", "is_violation"), [("a", False), ("b", True)])
def test_acquire_may_have_a_second_grant_only_in_a_new_session(script: Script, tmp_path: Path, loser: str, is_violation: bool):
    acquire = script.call("a", LOCK, "acquire", value="a/1")
    script.returned(script.call("b", LOCK, "look"), "held", value="a/1", token=5)
    script.records.append(SessionStateChanged(script._now(), loser, "lost"))
    script.held("c", 6)
    script.returned(acquire, "holds", token=7)
    assert bool(violations(script, tmp_path)) == is_violation


def test_lock_with_two_holders_is_detected(script: Script, tmp_path: Path):
    """The first holder has not released the lock, and its session is still valid at the second grant."""
    script.held("a", 5, released=False)
    script.believed("a", 5, began=2, until=50)
    script.held("b", 6, released=False)
    assert any("two believed" in one for one in violations(script, tmp_path))


def test_decreasing_fencing_token_is_detected_without_the_linearizability_check(script: Script, tmp_path: Path):
    script.held("a", 6, key=ONE_LOCK)
    script.held("b", 5, key=ONE_LOCK)
    assert any("a token does not rise" in one for one in violations(script, tmp_path))


def test_grant_before_the_holders_successful_release_is_detected(script: Script, tmp_path: Path):
    """A successful release proves that no other client was granted the lock before it."""
    first = script.call("a", LOCK, "acquire", value="a/5")
    script.returned(first, "holds", token=5)
    script.held("b", 6, released=False)
    script.returned(script.call("a", LOCK, "release", token=5), "released")
    assert any("not linearizable" in one for one in violations(script, tmp_path))


@pytest.mark.parametrize(("seen", "what"), [(1, "2 were acknowledged"), (3, "it counted to 3")])
def test_lost_or_duplicated_increment_is_detected(script: Script, tmp_path: Path, seen: int, what: str):
    script.counted(1, 1)
    script.counted(2, 2)
    script.saw(str(seen), seen, key=COUNTER)
    assert any(what in one for one in violations(script, tmp_path))


def met(script: Script, generation: int, *places: int) -> None:
    """Record that parties arrive at a barrier in these places, and pass it."""
    for call, place in [(script.call(f"client {place}", BARRIER, "meet"), place) for place in places]:
        script.returned(call, "met", version=generation, token=place)


def test_reader_that_overlaps_with_a_writer_is_detected(script: Script, tmp_path: Path):
    """This also holds if other readers came in between.  Readers may overlap with each other."""
    script.records += [Believed(9, "a", SHARED, 1, 1, 9, reads=True), Believed(9, "b", SHARED, 2, 2, 3, reads=True)]
    assert violations(script, tmp_path) == []
    script.records.append(Believed(9, "c", SHARED, 3, 5, 9))
    assert any("two believed" in one for one in violations(script, tmp_path))


def test_barrier_passed_with_too_few_parties_is_detected(script: Script, tmp_path: Path):
    """A party that never got a response may have been the missing one."""
    met(script, 5, 1, 0)
    script.call("killed", BARRIER, "meet")
    met(script, 9, 1)
    assert violations(script, tmp_path) == []
    met(script, 12, 0)
    assert any("2 are missing" in one for one in violations(script, tmp_path))


def test_barrier_that_opens_before_all_parties_have_arrived_is_detected(script: Script, tmp_path: Path):
    met(script, 5, 0)
    met(script, 5, 1)
    assert any("after another one had gone on" in one for one in violations(script, tmp_path))


def test_increment_of_unknown_outcome_may_count_or_not(script: Script, tmp_path: Path):
    script.counted(1, 1)
    script.returned(script.call("b", COUNTER, "add", value="2", expected=1), "unknown")
    script.saw("2", 2, key=COUNTER)
    assert violations(script, tmp_path) == []


def test_unexpected_error_is_detected(script: Script, tmp_path: Path):
    """The workload makes no invalid requests."""
    script.returned(script.call("a", REGISTER, "set", value="one"), "denied", value="StaleRequest")
    assert any("nobody should get" in one for one in violations(script, tmp_path))


def test_incomplete_last_line_of_a_killed_client_is_ignored(script: Script, tmp_path: Path):
    script.wrote("one", 1)
    write(tmp_path / "clients.jsonl", script.records)
    with (tmp_path / "clients.jsonl").open("ab") as file:
        file.write(b'{"is":"call","at":9,"num')
    assert len(Evidence.of(tmp_path).operations) == 1
