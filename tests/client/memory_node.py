"""Storages for a node that never restarts.  On SQLite, starting the node would cost more than the rest of most tests."""

import threading
from pathlib import Path

from coord_core.storage.api import Batch
from tests.simulator.disks.memory_storage import MemoryStorage


class _GatedStorage(MemoryStorage):
    """A storage whose writes wait while the gate is closed."""

    def __init__(self, gate: threading.Event) -> None:
        super().__init__()
        self._gate = gate

    def write(self, batch: Batch) -> None:
        self._gate.wait()
        super().write(batch)


def in_memory(directory: Path, gate: threading.Event | None = None) -> MemoryStorage:
    """Open an empty storage, for `open_storage`.  With a `gate`, it writes only while that is set."""
    directory.mkdir(exist_ok=True)  # the node keeps small files of its own there
    return MemoryStorage() if gate is None else _GatedStorage(gate)
