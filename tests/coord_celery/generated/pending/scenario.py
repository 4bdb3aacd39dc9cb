"""The scenario of a seed.  Each thousand seeds have one setup."""

import random
from dataclasses import dataclass
from typing import Any

from tests.coord_celery.generated.scenario import CompactRepr

SEEDS_PER_SETUP = 1000
KEYS = 36
#: The faults of a scenario start within so many seconds, and so do its keys.
DURATION_S = 14.0
#: Each killed publisher costs the start of an interpreter.
KILLED_PUBLISHERS_MAX = 3


@dataclass(frozen=True, repr=False)
class Setup(CompactRepr):
    name: str
    broker: str = "redis"
    #: Whether a message counts as lost after the plugin's own time, and not after two seconds.
    has_default_times: bool = False


SETUPS = (
    Setup("redis"),
    Setup("rabbitmq", broker="rabbitmq"),
    Setup("default-times", has_default_times=True),
    Setup("rabbitmq-default-times", broker="rabbitmq", has_default_times=True),
)

_FAULTS = ("purge", "kill_dispatcher", "fail_over", "purge", "kill_worker", "slow_queue")

_KINDS: dict[str, dict[str, Any]] = {
    "replace": {"on_duplicate": "replace"},
    "debounce": {"debounce": 0.6, "max_wait": 2},
    "duplicate": {},
}
#: The options of each task.  Its name starts with its kind.
TASKS = _KINDS | {f"{kind}.late": options | {"acks_late": True} for kind, options in _KINDS.items()}


@dataclass(frozen=True, repr=False)
class Call(CompactRepr):
    number: int
    #: The seconds between the call before it and this one.
    pause_s: float = 0
    run_s: float = 0
    #: Whether its message is too large for the cluster.
    is_large: bool = False
    has_callback: bool = False
    countdown: float | None = None
    expires: float | None = None
    #: Its publisher is killed "before" or "after" the broker gets its message.  If it sends none, it is killed afterwards.
    killed: str | None = None


@dataclass(frozen=True, repr=False)
class Key(CompactRepr):
    """The calls of one key.  Each is made after the one before it has returned."""

    name: str
    task: str
    calls: tuple[Call, ...]
    #: Whether its last call is repeated until the task has run twice.
    is_constant: bool = False

    @property
    def kind(self) -> str:
        return self.task.partition(".")[0]

    def call(self, number: int) -> Call:
        return self.calls[min(number, len(self.calls) - 1)]


@dataclass(frozen=True)
class Fault:
    """A method of `Stage`, and when it is called."""

    start_s: float
    action: str
    arguments: tuple[Any, ...] = ()


@dataclass(frozen=True)
class Scenario:
    seed: int
    setup: Setup
    keys: tuple[Key, ...]
    faults: tuple[Fault, ...]


def setup_of(seed: int) -> Setup:
    return SETUPS[seed // SEEDS_PER_SETUP % len(SETUPS)]


def generate(seed: int) -> Scenario:
    rng = random.Random(seed)
    keys = tuple(_key(rng, f"key{number}", is_killed=number < KILLED_PUBLISHERS_MAX) for number in range(KEYS))
    return Scenario(seed, setup_of(seed), keys, _faults(rng, seed))


def _key(rng: random.Random, name: str, *, is_killed: bool) -> Key:
    task = rng.choice(list(TASKS))
    kind = task.partition(".")[0]
    start_s = round(rng.uniform(0, DURATION_S * 0.7), 2)
    if kind != "duplicate" and not is_killed and rng.random() < 0.12:
        calls = Call(0, pause_s=start_s), Call(1, pause_s=0.3, is_large=rng.random() < 0.2)
        return Key(name, task, calls, is_constant=True)

    count = rng.randint(2, 7)
    killed_number = rng.randrange(count - 1) if is_killed else None
    large_share = rng.choice((0, 0, 0, 0.4))
    calls = []
    for number in range(count):
        fields: dict[str, Any] = {"is_large": rng.random() < large_share}
        fields["pause_s"] = rng.choice((0, 0, 0.1, 0.6, 0.7, 1.5, 3)) if number else start_s
        fields["run_s"] = rng.choice((0, 0, 0, 0.3, 1.5))
        if number == killed_number:
            fields["killed"] = rng.choice(("before", "before", "after"))
        if kind == "replace":
            fields["has_callback"] = rng.random() < 0.15
        if kind != "debounce" and rng.random() < 0.15:
            fields["countdown"] = 1
        elif kind == "duplicate" and number == 0 and rng.random() < 0.4:
            fields["expires"] = 1.5
        calls.append(Call(number, **fields))
    return Key(name, task, tuple(calls))


def _faults(rng: random.Random, seed: int) -> tuple[Fault, ...]:
    """A fault can excuse what another one does.  So a scenario has only some kinds of them."""
    kinds = [_FAULTS[seed % len(_FAULTS)], *rng.sample(_FAULTS, rng.randint(0, 2))]
    faults = [Fault(rng.uniform(0, DURATION_S / 2), "backlog", (rng.choice((2, 5, 8)),))]
    for kind in (*kinds, rng.choice(kinds)):
        start_s = rng.uniform(2, DURATION_S)
        if kind == "purge":  # only behind a backlog does the queue have messages
            faults += Fault(start_s - 2, "backlog", (3,)), Fault(start_s, kind)
        elif kind == "fail_over":
            faults.append(Fault(start_s, kind, (rng.choice(("kill", "stop")),)))
        else:
            faults.append(Fault(start_s, kind))
    return tuple(sorted(faults, key=lambda fault: fault.start_s))
