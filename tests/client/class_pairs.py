"""Each async class of the client with its blocking counterpart."""

import inspect

import coord_core
from coord_core import Consumer, Subscription

CLASS_PAIRS = [
    *[(getattr(coord_core, name), getattr(coord_core, name[5:])) for name in coord_core.__all__ if name.startswith("Async")],
    (Consumer, Subscription),
]
#: Internal members without an underscore, which only the client's own modules and its tests use.
INTERNAL_MEMBERS = {
    "AsyncClient": {
        "believes_held",
        "callbacks",
        "check_caller_works",
        "check_loop",
        "end_work",
        "leave_work",
        "holds_anything",
        "on_closed",
        "start_work",
        "why_lost",
        "work_returned",
        "claimed",
        "reads_writes",
        "revocation",
        "consumers",
        "dropped",
        "driver",
        "full_path",
        "is_detached",
        "is_over",
        "lease_deadline_ms",
        "check_timeout_ms",
        "lease_left_ms",
        "lock_state",
        "sharing",
        "own_host",
        "running_loop",
        "url",
    },
    "AsyncDistributedTopic": {"consumer_group", "driver", "fetch", "full_path", "locate"},
    "AsyncWatch": {"end"},
    "AsyncParkingLot": {"driver", "fetch", "full_path", "stand_by"},
    "Client": {"acquire", "end", "gather", "run", "send"},
    "Detached": {"config"},
    "SessionView": {"bind", "listeners"},
    "Consumer": {"end", "has_plain_listener", "listening", "take", "take_back"},
}


def methods_of(kind):
    """Return the methods that coord defines for a class, without the internal ones."""
    homes = [home for home in kind.__mro__ if home.__module__.startswith("coord_core")]
    names = [
        name for home in homes for name in vars(home) if name[0] != "_" and name not in INTERNAL_MEMBERS.get(kind.__name__, ())
    ]
    return {name: member for name in names if inspect.isfunction(member := inspect.getattr_static(kind, name))}
