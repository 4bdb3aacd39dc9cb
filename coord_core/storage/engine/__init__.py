"""Shared storages in an existing PostgreSQL, MySQL, MariaDB or etcd.

open_engine("postgresql://coord:password@db.example.com/coord")
open_engine("etcd://etcd1.example.com,etcd2.example.com,etcd3.example.com")

- `sql`, `etcd`: a storage for each kind of database, with the same parts.
- `rows`: the rows of the log, and `loading`: how a cluster is loaded from them and verified.
- `owner_calls`: how a write is retried, and which errors are final.
- `problems`: what a wrong setting of the database stops.
- `password_file`: how a node gets a changed password.  `password_source`: what the storages need of it.
"""

from coord_core.storage.engine.password_file import PasswordFile
from coord_core.storage.shared import SharedStorage

_DISPLAY_NAMES = {"postgresql": "PostgreSQL", "postgres": "PostgreSQL", "mysql": "MySQL", "mariadb": "MariaDB", "etcd": "etcd"}


def name_of(url: str) -> str:
    """Return the display name of the kind of database in a URL."""
    scheme = url.partition(":")[0].partition("+")[0]
    return _DISPLAY_NAMES.get(scheme, scheme)


def is_asynchronous(url: str) -> bool:
    """Return whether a URL says that a failover of its database may lose acknowledged writes.  Raises `InvalidConfig`."""
    if url.strip().startswith("etcd:"):
        return False
    from coord_core.storage.engine.sql.options import parse

    return parse(url).replication == "asynchronous"


def load_driver(url: str) -> None:
    """Import what `open_engine` needs, in a process that is forked for several nodes.  Connects to nothing."""
    if not url.strip().startswith("etcd:"):
        import coord_core.storage.engine.sql.storage  # noqa: F401
        from coord_core.storage.engine.sql.database import Database
        from coord_core.storage.engine.sql.options import parse

        Database(parse(url))


def open_engine(url: str, passwords: PasswordFile | None = None) -> SharedStorage:
    """Connect to the database at `url`, and create or migrate coord's tables.

    `passwords`: the file of the URL, if its password may change.

    Raises `InvalidConfig` if the URL is wrong, if the database refuses this user, or if its settings allow no new cluster and it
    has none.  Raises `Unavailable` if it does not answer.
    """
    if url.strip().startswith("etcd:"):
        from coord_core.storage.engine.etcd import url as etcd_url
        from coord_core.storage.engine.etcd.storage import EtcdStorage

        return EtcdStorage(etcd_url.parse(url), passwords)
    from coord_core.storage.engine.sql.options import parse
    from coord_core.storage.engine.sql.storage import SqlStorage

    return SqlStorage(parse(url), passwords)
