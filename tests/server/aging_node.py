"""`python -m tests.server.aging_node OPTIONS`: `coord server`, in which every object is old at once.

A node collects only young objects (`gc_tuning`).  So what is in a cycle here when nobody needs it any more stays in memory.  At
SIGUSR1, the node prints how many objects of each type it has, as JSON.
"""

import gc
import json
import signal
import sys
import weakref
from collections import Counter
from types import BuiltinFunctionType

from coord_core.cli.main import run
from coord_core.server import gc_tuning
from coord_core.server.net import peers


def is_in_cache_of_classes(thing: object) -> bool:
    """One `isinstance(value, Mapping)` stores a weak reference to the value's class, and a callback, in each subclass of `Mapping`.

    That happens once for each class, so it is no leak.
    """
    if type(thing) is weakref.ref:
        return isinstance(thing(), type)
    return type(thing) is BuiltinFunctionType and thing.__name__ == "_destroy"


def report(*_: object) -> None:
    types = (type(each) for each in gc.get_objects() if not is_in_cache_of_classes(each))
    print(json.dumps(Counter(f"{each.__module__}.{each.__qualname__}" for each in types)), flush=True)


if __name__ == "__main__":
    reduce_collections = gc_tuning.reduce_collections

    def age_at_once() -> None:
        reduce_collections()
        gc.set_threshold(20, 1, 2**31 - 1)

    gc_tuning.reduce_collections = age_at_once
    peers.BACKOFF_S_MAX = peers.BACKOFF_S_MIN
    signal.signal(signal.SIGUSR1, report)
    sys.exit(run(["server", "--quick-start", *sys.argv[1:]]))
