"""The storage backends under test, and how each one is restarted."""

from pathlib import Path

from coord_core.storage.api import Storage
from coord_core.storage.engine import open_engine
from coord_core.storage.shared import SharedStorage
from coord_core.storage.sqlite.sqlite import SqliteStorage
from tests.simulator.disks.memory_storage import MemoryStorage
from tests.support.tiers import more

#: Parameters for tests: the real databases.
DATABASES = [more(name) for name in ("postgresql", "mariadb", "etcd")]


class OnMemory:
    """A restart of a memory storage is a clone."""

    def __init__(self) -> None:
        self.storage: Storage = MemoryStorage()

    def restart(self) -> Storage:
        assert isinstance(self.storage, MemoryStorage)
        survivor = self.storage.clone()
        self.storage.close()
        self.storage = survivor
        return survivor


class OnSqlite:
    """A restart of a SQLite storage opens its directory again."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.storage: Storage = SqliteStorage(path)

    def restart(self) -> Storage:
        self.storage.close()
        self.storage = SqliteStorage(self._path)
        return self.storage


class OnEngine:
    """After a restart, another node owns the database."""

    def __init__(self, url: str) -> None:
        self._url = url
        self.storage: Storage = taken(url)

    def restart(self) -> Storage:
        self.storage.close()
        self.storage = taken(self._url)
        return self.storage


Place = OnMemory | OnSqlite | OnEngine


def taken(url: str, name: str = "n1") -> SharedStorage:
    """Open a database as its next owner."""
    storage = open_engine(url)
    assert storage.take(storage.observe(), name, f"{name}:7700")
    return storage
