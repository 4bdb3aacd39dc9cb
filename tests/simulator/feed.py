"""One subscription of a process, used in the same way as by the real resources.

The checkers and the listener get each item.  The feed then acknowledges it: at once, slowly, or after a long pause.
"""

import random
from collections import deque
from collections.abc import Callable

from coord_core.client.session.subscriptions import Delivery, StateDelivered, SubscriptionEnded
from coord_core.protocol.unions import Record
from coord_core.types import LogIndex, SubscriptionId
from tests.simulator.client import ClientProcess
from tests.simulator.simulator import MILLISECOND
from tests.simulator.workloads.locks import SharedRecords

type Item = Record | StateDelivered

#: How fast a listener processes items: at once, slowly, or at once with long pauses in between.
LISTENER_SPEEDS = ("prompt", "prompt", "slow", "moody")


class Feed:
    """One subscription of one process."""

    def __init__(
        self,
        process: ClientProcess,
        shared_records: SharedRecords,
        rng: random.Random,
        subscription: int,
        after: int,
        on_item: Callable[[Item], None],
        on_end: Callable[[], None],
        *,
        only_own: bool = False,
    ) -> None:
        self._process = process
        self._shared_records = shared_records
        self._rng = rng
        self._subscription = SubscriptionId(subscription)
        self._on_item = on_item
        self._on_end = on_end
        self._speed = rng.choice(LISTENER_SPEEDS)
        # Revisions of the items that are not processed yet.  The first one is being processed.
        self._items: deque[LogIndex] = deque()
        self._working = False
        self.open = True
        boot_id = process.boot_id
        self._follower = shared_records.streams.follows(
            process.name,
            self._subscription,
            after,
            lambda: self.open and process.up and process.boot_id == boot_id,
            only_own=only_own,
        )
        process.follow(self._subscription, LogIndex(after), self._deliver, only_own=only_own)

    def close(self) -> None:
        self.open = False
        self._process.unfollow(self._subscription)

    def _deliver(self, delivery: Delivery) -> None:
        self._shared_records.streams.delivered(self._follower, delivery)
        if isinstance(delivery, SubscriptionEnded):
            self.open = False
            self._on_end()
            return
        self._items.append(delivery.revision)
        self._shared_records.streams.holds(self._follower, len(self._items))
        self._on_item(delivery)
        self._process_items()

    def _process_items(self) -> None:
        while self._items and not self._working and self.open:
            delay_us = self._processing_time_us()
            if delay_us:
                self._working = True
                self._process.later(delay_us, self._on_processed)
                return
            self._acknowledge()

    def _processing_time_us(self) -> int:
        if self._shared_records.is_finishing or self._speed == "prompt":
            return 0
        if self._speed == "slow":
            return self._rng.randint(1, 300) * MILLISECOND
        return self._rng.randint(500, 4_000) * MILLISECOND if self._rng.random() < 0.2 else 0

    def _on_processed(self) -> None:
        self._working = False
        if self.open:
            self._acknowledge()
            self._process_items()

    def _acknowledge(self) -> None:
        revision = self._items.popleft()
        self._shared_records.streams.on_acknowledged(self._follower, revision)
        self._process.session.acknowledge(self._subscription, revision)
