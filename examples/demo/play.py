"""Runs a demo: plays its story, stops all processes, and returns an exit code that says whether all promises held."""

import logging
import signal
import time
from collections.abc import Callable

from examples.demo.show import Show
from examples.demo.stage import Stage


def play[S: Stage](opening: str, make_stage: Callable[[], S], tell: Callable[[S, Show], None]) -> int:
    """Return the exit code."""
    logging.getLogger("coord").addHandler(logging.NullHandler())  # don't log connections lost to killed nodes
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # like Ctrl-C: clean up, then exit
    began = time.monotonic()
    show = Show()
    show.open(opening)
    try:
        with make_stage() as stage:
            tell(stage, show)
            left = stage.clear()
            show.claim("no process keeps running", f"{left} processes still ran" if left else "all processes ended", left == 0)
    except KeyboardInterrupt:
        show.say("[yellow]stopped; all processes ended[/]")
        return 130
    except TimeoutError as error:
        show.claim("the demo finishes", str(error), False)
    return 0 if show.close(time.monotonic() - began) else 1
