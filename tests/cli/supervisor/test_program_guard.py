"""The guard of the processes that Python code starts."""

import os
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import until

pytestmark = [pytest.mark.more, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]

#: The processes that must end inherit the standard output.  So it is closed when they have ended.
OWNER = """
import os, subprocess, sys, time
from coord_core.cli.supervisor.program_guard import ProgramGuard, Scope
from coord_core.system.clocks import clock

os.setpgid(0, 0)
earlier = subprocess.Popen(["sleep", "600"], stdout=subprocess.DEVNULL)
guard = ProgramGuard(Scope(group=os.getpid()))
guard.note.write_text("a secret")
subprocess.Popen(["sh", "-c", "sleep 600; sleep 600"], start_new_session=True)
subprocess.run(["sh", "-c", "sleep 600 &"], start_new_session=True)
subprocess.run(["sh", "-c", "sleep 600 &"], env={})
if os.fork() == 0:
    time.sleep(600)
print(earlier.pid, guard.note, flush=True)
os.close(1)
exec(sys.stdin.readline())
time.sleep(600)
"""


@pytest.mark.parametrize("end", ["os.kill(os.getpid(), 9)", "guard.hold_until(clock(), 0)"], ids=["killed", "lease ends"])
def test_new_processes_end_and_no_file_stays(end: str, tmp_path: Path):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", OWNER], env=os.environ | {"TMPDIR": str(tmp_path)}, **pipes) as owner:
        try:
            earlier, note = owner.stdout.readline().split()
            assert (Path(note).read_text(), list(tmp_path.iterdir())) == ("a secret", [])
            print(end, file=owner.stdin, flush=True)
            assert select.select([owner.stdout], [], [], 60)[0]
            assert owner.stdout.read() == ""
            until(lambda: not os.path.exists(note))
            assert Path(f"/proc/{earlier}/cmdline").read_text().startswith("sleep")
        finally:
            os.killpg(owner.pid, signal.SIGKILL)


def test_kill_of_the_owner_also_ends_the_children_of_other_threads():
    program = """
import os, subprocess, time
from coord_core.cli.supervisor.program_guard import ProgramGuard, Scope

guard = ProgramGuard(Scope(other_threads=(os.getpid(),)))
subprocess.Popen(["sleep", "120"])
print(guard.processes.running(daemons=True), flush=True)
time.sleep(0.3)
os.kill(os.getpid(), 9)
"""
    assert subprocess.run([sys.executable, "-c", program], stdout=subprocess.PIPE, timeout=60, check=False).stdout == b"[]\n"


def test_code_that_shuts_the_guard_down_keeps_its_processes_and_has_no_other_child():
    program = """
import os, subprocess, time
from coord_core.cli.supervisor.program_guard import ProgramGuard, Scope

guard = ProgramGuard(Scope())
try:
    os.wait()
except ChildProcessError:
    command = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
guard.shut_down()
while guard.note:
    time.sleep(0.01)
command.communicate()
raise SystemExit(command.returncode)
"""
    assert subprocess.run([sys.executable, "-c", program], timeout=60, check=False).returncode == 0


def test_guard_starts_while_another_thread_forks():
    """The fork has a copy of each descriptor, and stays until the owner has its guard."""
    program = """
import os, signal
from coord_core.cli.supervisor.program_guard import ProgramGuard, Scope

spawn, (waiting, ending) = os.posix_spawn, os.pipe()

def fork_and_spawn(*arguments, **options):
    if os.fork() == 0:
        os.close(ending)
        os.read(waiting, 1)
        os._exit(0)
    return spawn(*arguments, **options)

os.posix_spawn = fork_and_spawn
signal.alarm(20)
ProgramGuard(Scope()).shut_down()
"""
    assert subprocess.run([sys.executable, "-c", program], timeout=60, check=False).returncode == 0


@pytest.mark.skipif(not os.access("/dev/shm", os.W_OK), reason="this machine has no files in memory")
def test_guard_needs_no_temporary_folder(tmp_path: Path):
    """A worker's disk can be full, or read-only."""
    program = """
import sys, tempfile
from coord_core.cli.supervisor.program_guard import ProgramGuard, Scope

tempfile.tempdir = sys.argv[1]
guard = ProgramGuard(Scope())
guard.note.write_text("the locks")
assert guard.note.read_text() == "the locks"
guard.shut_down()
"""
    assert subprocess.run([sys.executable, "-c", program, tmp_path / "missing"], timeout=60, check=False).returncode == 0
