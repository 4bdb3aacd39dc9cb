"""The paths in the cluster."""

from coord_celery.cluster.paths import KEY_BYTES_MAX, lock_path, reservation_path
from hypothesis import given
from hypothesis import strategies as st

from coord_core.protocol.base import PATH_BYTES_MAX


def test_lock_and_reservation_of_a_key_have_the_same_parent_path():
    assert lock_path("shop.sync", "user-7") == "/celery/singleton/shop.sync/user-7/lock"
    assert reservation_path("shop.sync", "user-7") == "/celery/singleton/shop.sync/user-7/queued"


def test_slashes_in_names_and_keys_cause_no_collisions():
    """Task `a` with key `b/c` and task `a/b` with key `c` have different paths."""
    paths = {lock_path("a", "b/c"), lock_path("a/b", "c"), lock_path("a", "b%2Fc"), lock_path("a", "b"), reservation_path("a", "b")}
    assert len(paths) == 5


@given(st.text(max_size=600), st.text(max_size=600))
def test_every_path_fits_the_length_limit(name, key):
    path = lock_path(name, key)
    assert len(path.encode()) <= PATH_BYTES_MAX // 2  # a namespace may take the other half
    assert path.count("/") == 5


def test_long_keys_are_hashed_and_keep_their_beginning():
    """Two long keys that differ only at the end are different, and an operator can still read what the lock is for."""
    one, other = (lock_path("t", "user=" + "x" * 5000 + end) for end in "ab")
    assert one != other
    assert one.startswith("/celery/singleton/t/user=xxx")


def test_short_keys_are_not_hashed():
    assert lock_path("t", "k" * KEY_BYTES_MAX).endswith("k" * KEY_BYTES_MAX + "/lock")
