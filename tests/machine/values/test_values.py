"""Values: set, compare-and-set by version, delete, and TTL in cluster time."""

import pytest

from coord_core.machine.base.bounds import DURATION_MS_MAX, NUMBER_MAX
from coord_core.protocol.base import VALUE_BYTES_MAX
from coord_core.protocol.results import Done
from coord_core.protocol.values import ABSENT_PATHS_MAX, ValueConflict, ValueSet, ValueState, ValueWritten
from coord_core.types import FencingToken
from tests.machine.driver import Log, Process, code


@pytest.fixture
def log() -> Log:
    return Log()


@pytest.fixture
def process(log: Log) -> Process:
    return log.open()


def test_version_is_the_index_of_the_write(log: Log, process: Process) -> None:
    """Versions are log indexes, so a value that is deleted and written again never gets an old version."""
    assert process.set("/v", b"one") == ValueWritten(log.index)
    assert log.value("/v") == ValueState(log.index, b"one")


def test_name_without_a_value_has_version_0(log: Log) -> None:
    """So `expected=0` means: write only if there is no value."""
    assert log.value("/v") == ValueState(0, b"")


def test_compare_and_set_writes_if_the_version_matches(log: Log, process: Process) -> None:
    """The client whose version is still current wins a race."""
    process.set("/v", b"one")
    assert process.set("/v", b"two", expected=log.index) == ValueWritten(log.index)
    assert log.value("/v").value == b"two"


def test_failed_compare_and_set_returns_the_current_value(log: Log, process: Process) -> None:
    """The loser can retry without another read."""
    process.set("/v", b"one")
    first = log.index
    process.set("/v", b"two")
    second = log.index
    assert process.set("/v", b"three", expected=first) == ValueConflict(second, b"two")
    assert log.value("/v") == ValueState(second, b"two")


def test_write_with_expected_version_0_succeeds_only_if_there_is_no_value(log: Log, process: Process) -> None:
    """Create, but do not overwrite; an empty value is a value."""
    assert process.set("/v", b"", expected=0) == ValueWritten(log.index)
    version = log.index
    assert process.set("/v", b"x", expected=0) == ValueConflict(version, b"")


def test_compare_and_set_of_a_missing_value_returns_a_conflict_with_version_0(process: Process) -> None:
    """Version 0 in the conflict means that there is no value."""
    assert process.set("/v", b"x", expected=5) == ValueConflict(0, b"")


def test_delete_of_a_missing_value_succeeds(log: Log, process: Process) -> None:
    """Delete is idempotent."""
    process.set("/v", b"x")
    assert process.delete("/v") == Done()
    assert process.delete("/v") == Done()
    assert process.delete("/v", expected=0) == Done()
    assert log.value("/v").version == 0


def test_delete_with_another_version_expected_conflicts(log: Log, process: Process) -> None:
    """A client deletes only the version that it has seen."""
    process.set("/v", b"x")
    version = log.index
    assert process.delete("/v", expected=version - 1) == ValueConflict(version, b"x")
    assert process.delete("/v", expected=0) == ValueConflict(version, b"x")
    assert process.delete("/other", expected=version) == ValueConflict(0, b"")
    assert process.delete("/v", expected=version) == Done()


def test_value_expires_at_its_deadline_in_cluster_time(log: Log, process: Process) -> None:
    """The time comes from the log, so no reader sees the value longer than another."""
    process.set("/v", b"x", ttl_ms=100)
    log.wait(99)
    assert log.value("/v").value == b"x"
    log.wait(1)
    assert log.value("/v").version == 0
    assert len(log.machine._names) == 0


def test_write_renews_or_removes_the_ttl(log: Log, process: Process) -> None:
    """The TTL counts from the last write."""
    process.set("/renewed", b"x", ttl_ms=100)
    process.set("/kept", b"x", ttl_ms=100)
    log.wait(60)
    process.set("/renewed", b"y", ttl_ms=100)
    process.set("/kept", b"y")
    log.wait(60)
    assert log.value("/renewed").value == b"y"
    log.wait(40)
    assert log.value("/renewed").version == 0
    log.wait(DURATION_MS_MAX)
    assert log.value("/kept").value == b"y"


def test_conflicting_write_does_not_renew_the_ttl(log: Log, process: Process) -> None:
    """A write that did not happen renews nothing."""
    process.set("/v", b"x", ttl_ms=100)
    log.wait(60)
    process.set("/v", b"y", ttl_ms=100, expected=1)
    log.wait(40)
    assert log.value("/v").version == 0


def test_deleted_value_leaves_no_timer(log: Log, process: Process) -> None:
    """An old deadline must not delete a new value."""
    process.set("/v", b"x", ttl_ms=100)
    process.delete("/v")
    assert log.machine.next_deadline_ms() is None
    process.set("/v", b"new")
    log.wait(100)
    assert log.value("/v").value == b"new"


def test_value_outlives_the_session_that_wrote_it(log: Log, process: Process) -> None:
    """A value belongs to no session."""
    process.set("/v", b"x")
    process.expire()
    assert log.value("/v").value == b"x"


def test_value_of_the_maximum_size_is_accepted_and_one_byte_more_is_refused(log: Log, process: Process) -> None:
    """Larger data belongs elsewhere, with its location in a value."""
    assert process.set("/v", bytes(VALUE_BYTES_MAX)) == ValueWritten(log.index)
    assert code(process.set("/v", bytes(VALUE_BYTES_MAX + 1))) == "LimitExceeded"
    assert len(log.value("/v").value) == VALUE_BYTES_MAX


@pytest.mark.parametrize("ttl_ms", [0, -1, DURATION_MS_MAX + 1])
def test_ttl_out_of_range_is_refused(log: Log, process: Process, ttl_ms: int) -> None:
    """With a TTL of zero, a value would expire before it can be read."""
    assert code(process.set("/v", b"x", ttl_ms=ttl_ms)) == "InvalidRequest"
    assert log.value("/v").version == 0


@pytest.mark.parametrize("expected", [-1, NUMBER_MAX + 1])
def test_invalid_expected_version_is_refused(process: Process, expected: int) -> None:
    """No value can ever have it: a mistake, not a conflict."""
    assert code(process.set("/v", b"x", expected=expected)) == "InvalidRequest"
    assert code(process.delete("/v", expected=expected)) == "InvalidRequest"


def test_path_of_a_lock_cannot_be_used_as_a_value(process: Process) -> None:
    """A name is bound to its type for as long as it is in use."""
    process.hold("/l")
    assert code(process.set("/l", b"x")) == "WrongType"
    assert code(process.delete("/l")) == "WrongType"


def test_unused_path_is_free_for_another_type(log: Log, process: Process) -> None:
    """A path is bound to a type only while it is in use."""
    token = process.hold("/n")
    process.release(token, "/n")
    assert process.set("/n", b"x") == ValueWritten(log.index)
    process.delete("/n")
    assert process.hold("/n") == FencingToken(log.index)


def test_value_is_not_written_while_a_path_exists_that_must_not(process: Process) -> None:
    process.set("/after", b"")
    assert process.call(ValueSet("/own", b"", unless_exist=("/before", "/after"))).result == ValueConflict(0, b"")
    assert isinstance(process.call(ValueSet("/own", b"", unless_exist=("/before",))).result, ValueWritten)
    assert code(process.call(ValueSet("/own", b"", unless_exist=("no path",))).result) == "InvalidRequest"
    assert code(process.call(ValueSet("/own", b"", unless_exist=("/a",) * (ABSENT_PATHS_MAX + 1))).result) == "LimitExceeded"
