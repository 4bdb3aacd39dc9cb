"""The faults, and what a cell needs from its broker."""

from collections.abc import Mapping
from contextlib import ExitStack
from enum import Enum, auto
from pathlib import Path
from typing import Any, ClassVar, Protocol

QUEUE = "celery"
OUTAGE_S = 30


class Fault(Enum):
    NONE = auto()
    KILL = auto()
    KILL_EARLY_ACK = auto()
    DEPLOY = auto()
    OUTAGE = auto()
    RESTART = auto()
    FULL = auto()
    FROZEN = auto()
    MASTER_STOPPED = auto()
    MASTER_FROZEN = auto()
    READONLY = auto()
    IDLE = auto()
    ALARM = auto()
    NODE_KILLED = auto()


KILLS = (Fault.KILL, Fault.KILL_EARLY_ACK)

#: The first rows of each table.  The cell causes these faults itself.
COMMON_ROWS = {
    Fault.NONE: "none",
    Fault.KILL: "a worker is killed",
    Fault.KILL_EARLY_ACK: "a worker is killed, without `acks_late`",
    Fault.DEPLOY: "a deploy",
    Fault.OUTAGE: f"coord is down for {OUTAGE_S} s",
}


class Broker(Protocol):
    """The servers for one fault in one cell."""

    #: The value of `--broker`.
    name: ClassVar[str]
    title: ClassVar[str]
    #: The faults of this broker's table, with their labels.
    rows: ClassVar[Mapping[Fault, str]]
    fault: Fault

    def start(self, folder: Path, cleanup: ExitStack) -> dict[str, Any]:
        """Start the servers, and return the settings of Celery that both columns need for them."""

    def prepare(self) -> None:
        """Make sure that the fault will strike the queue.  The workers are ready, and no call has been sent."""

    def strike(self) -> None:
        """Cause the fault.  If it is temporary, return when it is over."""

    def has_queued_messages(self) -> bool:
        """Whether a message waits for a worker."""

    def has_leased_messages(self) -> bool:
        """Whether the broker has a message that it delivers again only after a timeout."""

    def remaining_names(self) -> set[str]:
        """Return the calls and due times that still have a message.  The workers have ended, so this may remove the messages."""
