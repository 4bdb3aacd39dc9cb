"""Forked children of a process that runs the node neither use nor keep their parent's resources."""

import ast
import os
import signal
from pathlib import Path

import pytest

from tests.embedded.users import User, serving_pid, users
from tests.support.waiting import until


@pytest.mark.more
def test_child_may_use_its_parents_client_but_not_its_lock(url: str):
    """And the parent keeps working."""
    with users() as found:
        user = User(url)
        found.append(user)
        user.do("lock = client.lock('/a'); lock.acquire()")
        assert user.do("in_child(lambda: client.lock('/b').locked())") == "'False'"
        assert user.do("in_child(lambda: lock.release())") == "'UsedAfterFork'"
        assert user.do("lock.check()") == "None"


@pytest.mark.more
def test_child_that_connects_for_itself_reaches_its_parents_node(url: str, directory: Path):
    with users() as found:
        user = User(url)
        found.append(user)
        user.do("lock = client.lock('/a'); lock.acquire()")
        assert user.do("in_child(lambda: connect(url).lock('/a').try_lock())") == "'None'"
        assert serving_pid(directory) == user.pid
        assert user.do("lock.check()") == "None"


@pytest.mark.quick(0, more=1)
@pytest.mark.parametrize("how", ["killed", "closed"])
def test_forked_child_does_not_keep_the_directory_locked_after_its_parents_node_has_stopped(url: str, directory: Path, how: str):
    """It has a copy of every descriptor: of the lock on the directory, of the sockets that others were connected to."""
    with users() as found:
        first, second = User(url), User(url)
        found += [first, second]
        assert first.do("client.value('/v').set(b'one') > 0") == "True"
        held = second.do("lock = client.lock('/a'); lock.acquire().token")
        child, _ = ast.literal_eval(first.do("leave_child(lambda: None)"))
        try:
            if how == "killed":
                # Only kill the parent and do not read its output: its pipes stay open in the child.
                first.process.kill()
                first.process.wait()
            else:
                assert first.do("client.close()") == "None"
            assert second.do("lock.check() or lock.token") == held
            assert serving_pid(directory) == second.pid
        finally:
            os.kill(child, signal.SIGKILL)


@pytest.mark.more
def test_child_takes_over_the_node_after_its_parent(url: str, directory: Path):
    """It is a process like any other."""
    with users() as found:
        first = User(url)
        found.append(first)
        assert first.do("client.value('/v').set(b'one') > 0") == "True"
        work = "(kept.append(connect(url)), kept[0].lock('/a').acquire() is None)[1]"
        child, refused = ast.literal_eval(first.do(f"kept = []; leave_child(lambda: {work})"))
        try:
            assert refused == "False"
            first.process.kill()
            first.process.wait()
            until(lambda: serving_pid(directory) == child, what="the child serves")
            second = User(url)
            found.append(second)
            assert second.do(f"client.lock('/a').holder().owner.pid == {child}") == "True"
        finally:
            os.kill(child, signal.SIGKILL)
