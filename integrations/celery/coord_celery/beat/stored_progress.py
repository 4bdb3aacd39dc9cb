"""`StoredProgress`: the progress of all entries as the cluster stores it, in as many values as the schedule needs.

The first layer is one `ShardedMap`, which holds more than 20,000 entries.  An entry whose shard is full goes to the same shard of
the next layer, which is another `ShardedMap`.  Entries stay where they are, unless their shard has become too large.  Then some
move to a higher layer, which is written first.  So if an entry has two rows, it belongs in the higher layer, and the more advanced
progress counts.

Stored data can have a row in the first layer that a beat of release 0.1.0 has added, although the entry is in a higher layer.  Such
a row counts only if it records a published task.
"""

import logging
from collections.abc import Mapping
from dataclasses import dataclass

from coord_celery.beat.due_times import EntryProgress
from coord_celery.beat.records import progress_of
from coord_celery.beat.settings import BeatSettings
from coord_celery.beat.sharded_map import SHARDS, Shard, ShardedMap, shard_of, to_json
from coord_core import Client, DistributedValue, errors

logger = logging.getLogger("coord.celery")

#: Size limits for the shards of the first layer and of overflow layers.  The rest of a value's 256 KiB is reserved for unpublished
#: due times.  Overflow layers have small shards, because each write is as large as its shard.
FIRST_BYTES, HIGHER_BYTES = 224 * 1024, 64 * 1024
#: This many layers hold about 200,000 entries.
LAYERS_MAX = 32


@dataclass(frozen=True, slots=True)
class Place:
    """One shard, and the progress that is to be stored there."""

    layer: ShardedMap
    shard: Shard
    progress: dict[str, EntryProgress]


def supersedes(progress: EntryProgress, lower: EntryProgress | None) -> bool:
    """Return whether the row of an entry counts instead of its row in a lower layer."""
    return lower is None or progress.until_ms >= lower.until_ms or not lower.runs


class StoredProgress:
    """The stored progress, as a beat has read it.  Raises the errors of `DistributedValue`."""

    def __init__(self, client: Client, settings: BeatSettings) -> None:
        self._client = client
        self._path = f"{settings.path}/progress"
        #: The number of layers, which is increased before a new layer is used.
        self._count: DistributedValue = client.value(f"{self._path}/layers")
        stored = self._count.get()
        self._count_version = stored.version if stored else 0
        count = int(stored.value) if stored and stored.value.isdigit() else 1
        self._layers = [self._layer(number) for number in range(min(count, LAYERS_MAX))]
        self._shards = [layer.read() for layer in self._layers]
        #: Entry name -> number of its layer.
        self._layer_of: dict[str, int] = {}
        #: Entry name -> progress.
        self.entries: dict[str, EntryProgress] = {}
        for number, shards in enumerate(self._shards):
            for name, row in ((name, row) for shard in shards for name, row in shard.rows.items()):
                self._add_entry(name, progress_of(name, row), number)

    def places(self, progress: Mapping[str, EntryProgress]) -> list[Place]:
        """Return where to store the given progress, in the order in which the shards must be written.

        Entries that fit in no layer are left out, and logged.
        """
        found: dict[tuple[int, int], dict[str, EntryProgress]] = {}
        used: dict[tuple[int, int], int] = {}
        left_out = []
        # Place new entries last, so that existing entries keep their layers.
        for name in sorted(progress, key=lambda name: (name not in self._layer_of, name)):
            size, shard = len(to_json({name: progress[name].row()})), shard_of(name)
            layer = self._layer_of.get(name, 0)
            while layer < LAYERS_MAX and used.get((layer, shard), 0) + size > (HIGHER_BYTES if layer else FIRST_BYTES):
                layer += 1
            if layer >= LAYERS_MAX:
                left_out.append(name)
                continue
            used[layer, shard] = used.get((layer, shard), 0) + size
            found.setdefault((layer, shard), {})[name] = progress[name]
        if left_out:
            logger.error("beat: the schedule is too large: %d entries are not published, such as %s", len(left_out), left_out[0])
        self._add_layers(1 + max((layer for layer, _ in found), default=0))
        return [
            Place(self._layers[layer], self._shards[layer][shard], found.get((layer, shard), {}))
            for layer in reversed(range(len(self._layers)))
            for shard in range(SHARDS)
        ]

    def _add_entry(self, name: str, progress: EntryProgress | None, layer: int) -> None:
        self._layer_of[name] = layer
        if progress and supersedes(progress, self.entries.get(name)):
            self.entries[name] = progress

    def _add_layers(self, number: int) -> None:
        """Add layers until there are `number` of them."""
        if number <= len(self._layers):
            return
        if self._count.compare_and_set(self._count_version, str(number).encode()) is None:
            raise errors.LeadershipLost("another beat has changed the schedule meanwhile")
        for new in range(len(self._layers), number):
            self._layers.append(self._layer(new))
            self._shards.append([Shard(shard, 0, {}) for shard in range(SHARDS)])

    def _layer(self, number: int) -> ShardedMap:
        return ShardedMap(self._client, f"{self._path}/layer-{number}" if number else self._path)
