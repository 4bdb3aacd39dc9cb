"""Several processes on one directory: they exclude each other, and outlive the one that runs the node."""

import os
import signal
from pathlib import Path

import pytest

from tests.embedded.users import User, serving_pid, users
from tests.support.dev_cluster import coord
from tests.support.waiting import until

#: The session TTL of a process that the test kills.  The test waits for it to pass, but a stall must not reach it.
TTL_S = 15


@pytest.fixture
def short_ttl_url(directory: Path) -> str:
    return f"coord+embedded://{directory}?ttl={TTL_S}s&timeout=1m"


@pytest.mark.smoke
def test_two_processes_exclude_each_other(url: str, directory: Path):
    with users() as found:
        first, second = User(url), User(url)
        found += [first, second]
        assert first.do("mine = client.lock('/a'); mine.acquire().path") == "'/a'"
        assert serving_pid(directory) == first.pid
        assert second.do("yours = client.lock('/a'); yours.try_lock()") == "None"
        second.send_line("yours.acquire(timeout=60).token > 0")
        assert first.do("len(mine.waiters())") in ("0", "1")
        assert first.do("mine.release()") == "None"
        assert second.read_line() == "True"
        assert first.do("mine.try_lock()") == "None"
        assert serving_pid(directory) == first.pid


@pytest.mark.more
@pytest.mark.parametrize("how", ["killed", "closed"])
def test_another_process_takes_over_the_node_and_sessions_survive(url: str, short_ttl_url: str, directory: Path, how: str):
    """This covers its own session, and that of a third process that never runs the node."""
    with users() as found:
        first = User(short_ttl_url)
        found.append(first)
        assert first.do("client.value('/v').set(b'one') > 0") == "True"
        assert first.do("client.lock('/of the first').acquire() is None") == "False"
        others = [User(url), User(url)]
        found += others
        held = [other.do(f"lock = client.lock('/{number}'); lock.acquire().token") for number, other in enumerate(others)]
        sessions = [other.do("client.session.session_id") for other in others]
        if how == "killed":
            first.kill()
        else:
            assert first.do("client.close()") == "None"
        assert [other.do("lock.check() or lock.token") for other in others] == held
        assert [other.do("client.session.session_id") for other in others] == sessions
        assert serving_pid(directory) in [other.pid for other in others]
        assert others[0].do("client.value('/v').get().value") == "b'one'"
        # The dead process's lock is free after its TTL at the latest.
        assert others[1].do("client.lock('/of the first').acquire(timeout=90) is None") == "False"


@pytest.mark.slow
def test_waiter_gets_the_lock_of_a_killed_process_that_ran_the_node(url: str, short_ttl_url: str, directory: Path):
    """The lock holder and the node die together, but the waiter keeps its place."""
    with users() as found:
        first, second = User(short_ttl_url), User(url)
        found += [first, second]
        assert first.do("lock = client.lock('/a'); old = lock.acquire(); old is None") == "False"
        second.send_line("lock = client.lock('/a'); lock.acquire().token > 0")
        until(lambda: first.do("len(lock.waiters())") == "1", what="the second waits")
        first.kill()
        assert second.read_line() == "True"
        assert serving_pid(directory) == second.pid


@pytest.mark.slow
def test_processes_take_over_the_directory_in_turn(url: str, directory: Path):
    """Each process runs the node and is killed.  No acknowledged write is lost."""
    with users() as found:
        found += [User(url) for _ in range(3)]
        written: list[int] = []
        for user in found:
            number = len(written)
            assert user.do(f"client.value('/{number}').set(b'x') > 0") == "True"
            written.append(number)
            until(lambda: serving_pid(directory) is not None, what="somebody serves")
            serving = next(user for user in found if user.pid == serving_pid(directory))
            if number < 2:
                serving.kill()
                found.remove(serving)
                found.append(User(url))
        last = found[-1]
        assert last.do(f"[client.value(f'/{{n}}').get() is None for n in {written}]") == str([False] * len(written))


@pytest.mark.more
def test_next_process_recovers_the_data_after_a_crash(url: str, directory: Path):
    """No other process is running, so the next one to start recovers the data."""
    with users() as found:
        first = User(url)
        found.append(first)
        assert first.do("[client.value('/v').set(b'%d' % n) for n in range(50)][-1] > 0") == "True"
        first.kill()
        second = User(url)
        found.append(second)
        assert second.do("client.value('/v').get().value") == "b'49'"


def is_stopped(pid: int) -> bool:
    """Whether SIGSTOP has reached every thread: `kill` returns before that."""
    states = [stat.read_text().rpartition(")")[2].split()[0] for stat in Path(f"/proc/{pid}/task").glob("*/stat")]
    return set(states) == {"T"}


@pytest.mark.more
def test_process_paused_by_sigstop_keeps_the_directory_lock(url: str, directory: Path):
    """It still holds the lock, so no other process runs the node.  It resumes after SIGCONT."""
    with users() as found:
        first, second = User(url), User(url.replace("timeout=1m", "timeout=500ms"))
        found += [first, second]
        assert first.do("client.value('/v').set(b'one') > 0") == "True"
        until(lambda: second.do("client.value('/v').get().value") == "b'one'", what="an answer within its short timeout")
        os.kill(first.pid, signal.SIGSTOP)
        until(lambda: is_stopped(first.pid), what="every thread of the process standing still")
        assert second.do("client.value('/v').get()").startswith("raised Unavailable")
        assert serving_pid(directory) == first.pid
        os.kill(first.pid, signal.SIGCONT)
        until(lambda: second.do("client.value('/v').get().value") == "b'one'", what="the node answers again")


@pytest.mark.slow
def test_repeated_cli_runs_eventually_get_the_lock_of_a_killed_process(directory: Path, capfd: pytest.CaptureFixture[str]):
    url = f"coord+embedded://{directory}?ttl={TTL_S}s"
    with users() as found:
        found.append(first := User(url))
        assert first.do("client.lock('/a').acquire() is None") == "False"
    line = ["--url", url, "lock", "--no-wait", "/a", "--", "true"]
    ran = until(lambda: (run := coord(*line)).returncode == 0 and run, what="a run", poll_s=1)
    assert (ran.stdout, ran.stderr, capfd.readouterr().err) == ("", "", "")


@pytest.mark.more
def test_node_takeover_and_process_pause_write_nothing_to_stderr(url: str, capfd: pytest.CaptureFixture[str]):
    """Cron would mail any output.  A C call that holds the GIL pauses the node."""
    with users() as found:
        found.append(first := User(url))
        assert first.do("client.value('/v').set(b'one') > 0") == "True"
        found.append(second := User(url))
        assert second.do("client.lock('/a').acquire() is None") == "False"
        first.kill()
        assert second.do("client.value('/v').get().value") == "b'one'"
        assert second.do("import ctypes; ctypes.PyDLL(None).usleep(300_000); client.value('/v').set(b'two') > 0") == "True"
        assert second.end() == 0
    assert capfd.readouterr().err == ""
