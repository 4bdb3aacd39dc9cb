"""Which values a guard accepts as a fencing token."""

import subprocess
import sys
from dataclasses import dataclass

import pytest

from coord_core.errors import InvalidRequest, LeadershipLost, LimitExceeded, LockLost, LostError, StaleToken
from coord_core.fencing.memory import MemoryFences
from coord_core.fencing.tokens import TOKEN_MAX, Fencing, fencing_of


@dataclass
class Grant:
    path: str
    token: int | None


@dataclass
class Leadership:
    path: str
    epoch: int | None


def test_grant_supplies_its_path_as_the_name():
    """Tokens are compared under the path of their lock."""
    assert fencing_of(Grant("/jobs/nightly", 7)) == Fencing("/jobs/nightly", 7)


def test_leadership_epoch_is_accepted_as_a_fencing_token():
    assert fencing_of(Leadership("/scheduler", 9)) == Fencing("/scheduler", 9)


def test_explicit_name_overrides_the_path():
    """Two applications that share a store may share a path, too."""
    assert fencing_of(Grant("/jobs/nightly", 7), "shop:/jobs/nightly").name == "shop:/jobs/nightly"


def test_token_given_as_a_plain_number_requires_a_resource_name():
    """Such as one that came through an environment variable."""
    assert fencing_of(7, "/jobs/nightly") == Fencing("/jobs/nightly", 7)
    with pytest.raises(InvalidRequest, match="needs a name"):
        fencing_of(7)


def test_integer_type_of_another_library_is_accepted_as_a_token():
    """Such as one that pandas has read from a table."""

    class Int64:
        def __index__(self) -> int:
            return 7

    assert fencing_of(Int64(), "/jobs/nightly") == Fencing("/jobs/nightly", 7)


@pytest.mark.parametrize("token", [0, -1, TOKEN_MAX + 1, True, 1.5, "7"])
def test_invalid_token_is_refused(token):
    """Above 2**53, the doubles of Lua and JavaScript cannot distinguish adjacent integers."""
    with pytest.raises(InvalidRequest):
        fencing_of(token, "/a")


@pytest.mark.parametrize("name", ["", "a\nb", "ä" * 257])
def test_invalid_name_is_refused(name):
    with pytest.raises(InvalidRequest, match="a name must be"):
        fencing_of(7, name)


def test_handle_that_holds_nothing_raises_a_lost_error():
    """The handle's `check` raises the same error."""
    with pytest.raises(LockLost):
        fencing_of(Grant("/a", None))
    with pytest.raises(LeadershipLost):
        fencing_of(Leadership("/a", None))


def test_stale_token_error_names_the_newer_token():
    """It is a `LostError`: a program that catches that stops acting on what it held."""
    fences = MemoryFences()
    fences.check(8, name="/a")
    with pytest.raises(StaleToken) as caught:
        fences.check(7, name="/a")
    assert isinstance(caught.value, LostError)
    assert (caught.value.name, caught.value.token, caught.value.newest) == ("/a", 7, 8)


def test_full_memory_fences_refuse_new_names_instead_of_evicting():
    """Evicting a name would let its stale writer in."""
    fences = MemoryFences(names_max=1)
    fences.check(8, name="/a")
    with pytest.raises(LimitExceeded, match="names are stored already") as caught:
        fences.check(1, name="/b")
    assert caught.value.details == {"limit": 1, "value": 2}
    fences.check(9, name="/a")
    assert (fences.newest("/a"), fences.newest("/b")) == (9, None)


@pytest.mark.more
def test_importing_fencing_imports_neither_sqlalchemy_nor_redis():
    """Each guard is imported on first use."""
    code = "import coord_core.fencing, sys; print([m for m in ('sqlalchemy', 'redis') if m in sys.modules])"
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert run.stdout.strip() == "[]"


@pytest.mark.more
def test_the_redis_guard_is_importable_without_redis():
    """The user installs redis-py; coord does not depend on it."""
    code = "import sys; sys.modules['redis'] = None; from coord_core.fencing import RedisFences; print(RedisFences(None).key('/a'))"
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert run.stdout.strip() == "coord:fence:/a"
