"""Shows the way of a call through coord, function by function: `python -m bench.ways [lock|async-lock|publish]`.

Lists each Python function of coord that runs from the call to its response, in order, with its file and line.  A short call path is
easy to follow: compare the output before and after you add a step.  The node is that of `bench.client`: it responds at once, and is
not listed.
"""

import argparse
import asyncio
import gc
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

from celery import Celery
from coord_celery import singleton_task

import coord_core
from bench.client import ADDRESS, Loop, Node
from coord_core.client.blocking import threads

_ROOT = Path(__file__).resolve().parent.parent
_FOLDERS = (f"{_ROOT / 'coord_core'}/", f"{_ROOT / 'integrations'}/")
_URL = f"coord://{ADDRESS}"


class Trace:
    """Records function calls during a `with` block, on all threads that were started after this object was created."""

    def __init__(self) -> None:
        #: Thread, depth and function of each call, in order.
        self.calls: list[tuple[str, int, FrameType]] = []
        self._frames: set[FrameType] = set()
        self._is_on = False
        threading.setprofile(self._profile)
        sys.setprofile(self._profile)

    def __enter__(self) -> None:
        self._is_on = True

    def __exit__(self, *exception: object) -> None:
        self._is_on = False
        sys.setprofile(None)
        threading.setprofile(None)

    def _profile(self, frame: FrameType, event: str, _: Any) -> None:
        # Resuming a coroutine is not a new call.
        if not self._is_on or event != "call" or frame in self._frames or not frame.f_code.co_filename.startswith(_FOLDERS):
            return
        depth, caller = 0, frame.f_back
        while caller is not None:
            if caller.f_code is Node.write.__code__:
                return
            depth += caller in self._frames
            caller = caller.f_back
        self._frames.add(frame)
        self.calls.append((threading.current_thread().name, depth, frame))

    def show(self) -> None:
        thread = ""
        for name, depth, frame in self.calls:
            if name != thread:
                thread = name
                print(f"\non {name}:")
            code = frame.f_code
            print(f"{'  ' * depth + code.co_qualname:70} {Path(code.co_filename).relative_to(_ROOT)}:{code.co_firstlineno}")
        codes = {frame.f_code for _, _, frame in self.calls}
        print(f"\n{len(self.calls)} calls to {len(codes)} functions in {len({code.co_filename for code in codes})} files")


def lock(trace: Trace) -> None:
    """`acquire(timeout=5)` with the blocking client."""
    threads.new_loop = Loop
    with coord_core.connect(_URL) as client:
        lock = client.lock("/x")
        for _ in range(2):
            lock.acquire(timeout=5)
            lock.release()
        with trace:
            lock.acquire(timeout=5)


def async_lock(trace: Trace) -> None:
    """The same with the async client."""

    async def acquire() -> None:
        async with coord_core.connect_async(_URL) as client:
            lock = client.lock("/x")
            for _ in range(2):
                await lock.acquire(timeout=5)
                await lock.release()
            with trace:
                await lock.acquire(timeout=5)

    with asyncio.Runner(loop_factory=Loop) as runner:
        runner.run(acquire())


def publish(trace: Trace) -> None:
    """`delay(2)` of a singleton Celery task."""
    threads.new_loop = Loop
    app = Celery("shop", broker="memory://")
    app.conf.coord_url = _URL

    @singleton_task(app)
    def rebuild(number: int) -> None:
        """Never called: there is no worker."""

    for _ in range(2):
        rebuild.delay(2)
    with trace:
        rebuild.delay(2)
    app.coord_link.close()


#: Each function sets up its objects, warms them up, and makes one call in `with trace`.
WAYS: dict[str, Callable[[Trace], None]] = {"lock": lock, "async-lock": async_lock, "publish": publish}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.ways", description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("way", choices=WAYS, nargs="?", default="lock")
    way = WAYS[parser.parse_args().way]
    gc.disable()  # a garbage collection can run functions of coord at any moment
    trace = Trace()
    way(trace)
    trace.show()


if __name__ == "__main__":
    main()
