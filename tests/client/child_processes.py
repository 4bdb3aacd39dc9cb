"""Runs test code in a child process."""

import asyncio
import os
import pickle
import signal
import subprocess
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from coord_core import UsedAfterFork
from tests.support.fake_cluster import TIMEOUT_S, FakeCluster

ROOT = Path(__file__).parents[2]


async def in_child(work: Callable[[], Any]) -> Any:
    """Fork, run `work` in the child, and return what it returned; its exception is raised here."""
    reading, writing = os.pipe()
    pid = os.fork()
    if pid == 0:
        _run_child(work, writing)
    os.close(writing)
    # Use SIGKILL: a hung child may not run the handler of any other signal.
    end = asyncio.get_running_loop().call_later(TIMEOUT_S, os.kill, pid, signal.SIGKILL)
    data = await asyncio.to_thread(_read_all, reading)
    _, status = await asyncio.to_thread(os.waitpid, pid, 0)
    end.cancel()
    assert status == 0, "the child did not end by itself"
    outcome = pickle.loads(data)
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


def _run_child(work: Callable[[], Any], writing: int) -> None:
    try:
        try:
            outcome = work()
        except Exception as error:  # noqa: BLE001 - told to the parent
            outcome = AssertionError(traceback.format_exc()) if not isinstance(error, UsedAfterFork) else error
        with os.fdopen(writing, "wb") as pipe:
            pipe.write(pickle.dumps(outcome))
        os._exit(0)
    finally:  # after any exception, the child must not continue the test run
        os._exit(1)


def _read_all(descriptor: int) -> bytes:
    with os.fdopen(descriptor, "rb") as pipe:
        return pipe.read()


def run_main(script: str, fake: FakeCluster) -> subprocess.Popen[str]:
    """Run a script in a process of its own, because signals go to main threads.  The script can use the variable `url`."""
    url = f"coord://{','.join(fake.addresses)}?ttl=1h&timeout=1h"
    begin = f"import coord_core, os, signal, sys, threading, time\nurl = {url!r}\n"
    pipe = subprocess.PIPE
    return subprocess.Popen([sys.executable, "-c", begin + script], cwd=ROOT, stdin=pipe, stdout=pipe, stderr=pipe, text=True)


async def finish(process: subprocess.Popen[str], stdin_text: str = "") -> str:
    out, err = await asyncio.to_thread(process.communicate, stdin_text, timeout=60)
    assert process.returncode == 0, err
    assert err == ""
    return out
