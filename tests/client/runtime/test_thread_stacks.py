"""The client reads other threads' stacks safely, also if a garbage collection lets those threads run meanwhile."""

import subprocess
import sys

import pytest

#: In this program, nearly every allocation starts a garbage collection, and each collection yields to the other threads, as a
#: finalizer may. The sleeps are only there to let other threads run.
BUSY_PROGRAM = """
import asyncio, contextvars, faulthandler, functools, gc, os, threading, time
from concurrent.futures import ThreadPoolExecutor
from coord_core.client.runtime import callers
from coord_core.client.tricks import frames

faulthandler.enable()
faulthandler.dump_traceback_later(100, exit=True)

def descend(depth):
    time.sleep(0)
    return depth and [descend(depth - 1), time.sleep(0)]

def run_jobs():
    while True:
        with ThreadPoolExecutor(1) as pool:
            for depth in range(4):
                pool.submit(functools.partial(contextvars.copy_context().run, descend, depth))

for _ in range(3):
    threading.Thread(target=run_jobs, daemon=True).start()
gc.callbacks.append(lambda *_: threading.current_thread() is threading.main_thread() and time.sleep(0.0002))
gc.set_threshold(1, 1_000_000, 1_000_000)
for _ in range(400):
    time.sleep(0.0002)
    assert {look}
assert gc.isenabled()
gc.disable()
assert {look}
assert not gc.isenabled()
os._exit(0)
"""


@pytest.mark.more
@pytest.mark.parametrize(
    "look",
    [
        "all(type(each) is contextvars.Context for each in frames.contexts_of_threads())",
        "not callers.has_ended(callers.thread())",
        "not callers.is_only_thread(callers.thread())",
    ],
    ids=["contexts_of_threads", "has_ended", "is_only_thread"],
)
def test_reading_other_threads_neither_crashes_nor_hangs(look: str) -> None:
    done = subprocess.run([sys.executable, "-c", BUSY_PROGRAM.format(look=look)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


FORKING_PROGRAM = """
import gc, os, threading
from coord_core.client.tricks.thread_stacks import read_stacks

reads, may_end = threading.Event(), threading.Event()
reader = threading.Thread(target=read_stacks, args=[lambda _: (reads.set(), may_end.wait())])
reader.start()
reads.wait()
was_enabled = gc.isenabled()
assert reader.ident in read_stacks(set) and gc.isenabled() == was_enabled
if not (child := os.fork()):
    os._exit(0 if gc.isenabled() and read_stacks(set) and gc.isenabled() else 1)
may_end.set()
reader.join()
assert os.waitpid(child, 0)[1] == 0 and gc.isenabled()
"""


@pytest.mark.more
def test_stack_reader_blocks_neither_other_readers_nor_a_fork() -> None:
    done = subprocess.run([sys.executable, "-c", FORKING_PROGRAM], capture_output=True, text=True, check=False, timeout=100)
    assert done.returncode == 0, done.stderr
