"""Checks that the replication settings cannot lose acknowledged writes in a failover: `replication_problems`.

coord cannot know which servers may take over. So it compares how many servers each write waits for with how many there are.
"""

import re
from collections.abc import Iterator, Mapping, Sequence

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from coord_core.protocol.messages import DatabaseProblem
from coord_core.storage.engine.sql.database import NEEDS_PRIVILEGE

#: Programs that stream the log for backups and never take over.  The last two names are those of Barman.
_BACKUP_PROGRAMS = ("pg_basebackup", "pg_receivewal", "pg_recvlogical", "barman_receive_wal", "barman_streaming_backup")
#: Subscribers of logical replication cannot take over.
_SELECT_STANDBYS = sa.text(
    "SELECT coalesce(application_name, '') FROM pg_stat_replication "
    "WHERE coalesce(application_name, '') <> ALL(:copies) AND pid NOT IN "
    "(SELECT active_pid FROM pg_replication_slots WHERE slot_type = 'logical' AND active_pid IS NOT NULL)"
).bindparams(copies=list(_BACKUP_PROGRAMS))
#: Parses `synchronous_standby_names`: `FIRST 2 (s1, s2)`, `ANY 1 (s1, s2)`, `2 (s1, s2)`, or only the names.
_STANDBY_NAMES_PATTERN = re.compile(r"(?:(?:(?:FIRST|ANY)\s+)?(\d+)\s*\((.*)\)|(.*))\s*", re.IGNORECASE | re.DOTALL)
#: A name may be quoted, and then have commas.
_STANDBY_NAME_PATTERN = re.compile(r'"(?:[^"]|"")*"|[^\s,"]+')
#: With a shorter semi-sync timeout, the primary would continue without its replica during a long network failure.
_SEMI_SYNC_TIMEOUT_MS_MIN = 24 * 60 * 60 * 1000
_WEEK_MS = 7 * _SEMI_SYNC_TIMEOUT_MS_MIN

_LOSS_TEXT = "If a server takes over that lacks the last writes, locks that coord has granted are lost"
#: A managed service may have a synchronous standby that the settings do not show.
_READ_REPLICA_HINT = "Ignore this if they are read replicas that never take over"


def standby_names(connection: sa.Connection) -> Sequence[str]:
    """Return the name of each server of PostgreSQL that follows this one, and could take over."""
    return connection.execute(_SELECT_STANDBYS).scalars().all()


def count_replicas(connection: sa.Connection) -> int | None:
    """Return how many replicas follow this server of MySQL or MariaDB; None if the user may not see that."""
    status = connection.execute(sa.text("SHOW GLOBAL STATUS LIKE 'Slaves_connected'")).one_or_none()
    if status is not None:  # only MariaDB has this status variable
        return int(status[1])
    try:
        # Test for the privilege PROCESS, without which this query fails.  Without that privilege, the process list below would
        # silently omit the connections of other users.
        connection.execute(sa.text("SELECT 1 FROM information_schema.innodb_metrics LIMIT 1"))
    except DBAPIError as error:
        if error.orig is None or error.orig.args[:1] != (NEEDS_PRIVILEGE,):
            raise
        return None
    return sum(row.Command.startswith("Binlog Dump") for row in connection.execute(sa.text("SHOW PROCESSLIST")))


def replication_problems(connection: sa.Connection) -> list[DatabaseProblem]:
    """Return what is wrong with a replication that is declared to be synchronous, and what to do."""
    if connection.dialect.name == "postgresql":
        names = str(connection.execute(sa.text("SELECT current_setting('synchronous_standby_names')")).scalar_one())
        texts = postgresql_replication_problems(names.strip(), standby_names(connection))
        # Only a notice: the servers may be read replicas, or Patroni may choose among them.
        return [DatabaseProblem("synchronous_standby_names", text, "notice") for text in texts]
    found = [*connection.execute(sa.text("SHOW GLOBAL VARIABLES")).all(), *connection.execute(sa.text("SHOW GLOBAL STATUS")).all()]
    texts = mysql_replication_problems({str(name).lower(): str(value) for name, value in found}, count_replicas(connection) or 0)
    return [DatabaseProblem("rpl_semi_sync", text, "notice" if _READ_REPLICA_HINT in text else "warning") for text in texts]


def postgresql_replication_problems(setting: str, standbys: Sequence[str]) -> Iterator[str]:
    """`setting`: `synchronous_standby_names`. `standbys`: the names of the servers that follow this one."""
    if not setting:
        if standbys:
            yield (
                f"{len(standbys)} standby servers of the database replicate asynchronously, because synchronous_standby_names is "
                f"empty. {_LOSS_TEXT}. {_READ_REPLICA_HINT}. Otherwise {_standby_names_advice(len(standbys), '*')}"
            )
        return
    match = _STANDBY_NAMES_PATTERN.fullmatch(setting)
    assert match is not None, "the last form fits everything"
    waits_for, names = int(match[1] or 1), _STANDBY_NAME_PATTERN.findall(match[2] or match[3] or "")
    named = {name.strip('"').lower() for name in names}
    # Count connections, not names: several servers can have the same name, such as the default name.  Each listed name without a
    # connection counts as one more server.
    connected = [name.lower() for name in standbys if "*" in named or name.lower() in named]
    servers = len(connected) + len(named - {"*", *connected})
    if waits_for < servers:
        yield (
            f"synchronous_standby_names is {setting!r}, so a write waits for {waits_for} of {servers} standby servers. "
            f"{_LOSS_TEXT}. Name only servers that may take over, and wait for all: "
            f"{_standby_names_advice(servers, ', '.join(names))}. This does not "
            "matter if Patroni chooses the server that takes over (synchronous_mode)"
        )


def _standby_names_advice(count: int, names: str) -> str:
    return _setting_advice(f"synchronous_standby_names = 'FIRST {count} ({names})'")


def _setting_advice(setting: str) -> str:
    """Return advice without SQL: managed services refuse ALTER SYSTEM and SET GLOBAL, and the latter ends with a restart."""
    return f"set {setting} in the database's configuration"


def mysql_replication_problems(found: Mapping[str, str], connected: int = 0) -> Iterator[str]:
    """`found`: the variables and the status of the server, in lower case.  `connected`: the number of all replicas."""
    # Since MySQL 8.0.26, a plugin with new names replaces the old one.
    is_new = "rpl_semi_sync_source_enabled" in found or "rpl_semi_sync_master_enabled" not in found
    side = "rpl_semi_sync_source" if is_new else "rpl_semi_sync_master"
    without_any = f"{side}_wait_no_{'replica' if is_new else 'slave'}"
    count = f"{side}_wait_for_{'replica' if is_new else 'slave'}_count"
    if found.get(f"{side}_enabled") != "ON":
        if connected:
            advice = _setting_advice(f"{side}_enabled = ON")
            yield f"the replicas of the database replicate asynchronously. {_LOSS_TEXT}. {_READ_REPLICA_HINT}. Otherwise {advice}"
        return
    if found.get(f"{side}_wait_point") == "AFTER_COMMIT":
        advice = _setting_advice(f"{side}_wait_point = AFTER_SYNC")
        yield f"other programs see a write before a replica has it, and it may never get it: {advice}"
    timeout_ms = int(found[f"{side}_timeout"])
    if timeout_ms < _SEMI_SYNC_TIMEOUT_MS_MIN:
        advice = _setting_advice(f"{side}_timeout = {_WEEK_MS}")
        yield f"the primary of the database goes on without its replicas after {timeout_ms / 1000:g} s. {_LOSS_TEXT}. So {advice}"
    if found.get(without_any) == "OFF":
        advice = _setting_advice(f"{without_any} = ON")
        yield f"the primary of the database goes on if no replica is connected. {_LOSS_TEXT}. So {advice}"
    replicas, waits_for = int(found.get(f"{side}_clients", "0")), int(found.get(count, "1"))
    if replicas > waits_for:
        advice = (
            f"So {_setting_advice(f'{count} = {replicas}')}"
            if count in found
            else "MariaDB always waits for one: set rpl_semi_sync_slave_enabled = OFF on the others, and never let them take over"
        )
        yield f"a write waits for {waits_for} of {replicas} replicas of the database. {_LOSS_TEXT}. {advice}"
