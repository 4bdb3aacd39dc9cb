"""The audit log: refused connections and requests, membership changes, and actions of operators and administrators.

Each record is one line of the logger `coord.audit`, as JSON.  `Audit.publish` gets the same text.

Refusals can come in thousands.  The first one is logged at once.  Equal ones within a minute follow as one record with their
number, where *equal* means the same token (or the same address, if there is no valid token) and the same kind of request.
"""

import asyncio
import json
import logging
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime

from coord_core.errors import AuthenticationFailed
from coord_core.health.explain import owner_text
from coord_core.protocol.locks import LockBroken
from coord_core.replica import MemberChanged, PermissionRefused, PermissionUsed
from coord_core.wire.connection_limiter import source_of

logger = logging.getLogger("coord.audit")

#: After a refusal is logged, equal refusals are only counted for this many seconds.
PAUSE_S = 60.0
#: Maximum number of different refusals that are counted at a time.  All further ones within PAUSE_S are combined into one record.
KINDS_MAX = 100
#: Maximum length of a text from a client.
TEXT_MAX = 1_000

#: Identifies equal refusals: event, access token's name or client's address, and request type.
type _RefusalKey = tuple[str, str, str]
type Audited = LockBroken | MemberChanged | PermissionRefused | PermissionUsed


@dataclass(frozen=True, slots=True)
class AuditRecord:
    """One line of the audit log.  A field is empty if it does not apply or is not known."""

    #: "connection refused", "request refused", "request taken", "lock broken", "member joined", "member removed", "member moved" or
    #: "records lost".
    event: str
    #: The name of the access token.
    token: str = ""
    #: host:port of the client, or of the member.
    address: str = ""
    #: The request type, such as "LockBreak"; "HTTP" for a connection to the web page or the metrics.
    request: str = ""
    #: The subject of the event: paths (in quotes), a session or a node.
    about: str = ""
    #: Why the request was refused, or why the operator has done this.
    reason: str = ""
    #: The operator who broke a lock, as reported by the client.
    by: str = ""
    #: The number of equal refusals that this record covers.  The other fields are those of the last one.
    count: int = 1


def line_of(node: str, record: AuditRecord) -> str:
    """Return the record as JSON, with the present time and the node that writes it."""
    now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return json.dumps({"time": now, "node": node, **asdict(record)})


class _RepeatedRefusals:
    """Refusals that are counted until the end of a pause."""

    def __init__(self, last: AuditRecord, timer: asyncio.TimerHandle) -> None:
        self.last = last
        self.timer = timer
        # The number of refusals since the last log line.
        self.count = 0


class Audit:
    """The audit log of one node.  All methods are called on its event loop."""

    def __init__(self, node: str) -> None:
        self._node = node
        #: Callback that gets each record after it was logged.  It must not block.
        self.publish: Callable[[str], object] | None = None
        self._repeated: dict[_RefusalKey, _RepeatedRefusals] = {}

    def write_record(self, record: AuditRecord) -> None:
        text = line_of(self._node, record)
        logger.log(logging.WARNING if record.event.endswith("refused") else logging.INFO, "%s", text)
        if self.publish is not None:
            self.publish(text)

    def refuse(self, record: AuditRecord) -> None:
        """Log a refusal, or only count it if an equal one was logged recently."""
        who = record.token or source_of(record.address.rpartition(":")[0])
        key = (record.event, who, record.request)
        if key not in self._repeated and len(self._repeated) >= KINDS_MAX:
            key, record = (record.event, "", ""), AuditRecord(record.event, reason=f"more than {KINDS_MAX} kinds of refusals")
        repeated = self._repeated.get(key)
        if repeated is None:
            self._repeated[key] = _RepeatedRefusals(record, self._start_pause_timer(key))
            self.write_record(record)
        else:
            repeated.count += 1
            repeated.last = record

    def close(self) -> None:
        """Log the refusals that were only counted so far."""
        for repeated in self._repeated.values():
            repeated.timer.cancel()
            self._log_repeat_count(repeated)
        self._repeated.clear()

    def _start_pause_timer(self, key: _RefusalKey) -> asyncio.TimerHandle:
        return asyncio.get_running_loop().call_later(PAUSE_S, self._pause_ended, key)

    def _pause_ended(self, key: _RefusalKey) -> None:
        repeated = self._repeated[key]
        if repeated.count:
            self._log_repeat_count(repeated)
            repeated.timer = self._start_pause_timer(key)
        else:
            del self._repeated[key]

    def _log_repeat_count(self, repeated: _RepeatedRefusals) -> None:
        if repeated.count:
            self.write_record(replace(repeated.last, count=repeated.count))
            repeated.count = 0

    def refuse_connection(self, address: str, error: AuthenticationFailed, request: str = "") -> None:
        """Record that a connection without a valid access token or certificate was refused.

        `error.details["token"]`: name of the token, if it is known.
        """
        self.refuse(AuditRecord("connection refused", error.details.get("token", ""), address, request, reason=error.message))

    def record_fact(self, fact: Audited, address_of: Callable[[int], str]) -> None:
        """Record an event that the replica reports.  `address_of` returns the address of a connection, or "" if it is closed."""
        match fact:
            case PermissionRefused(connection, token, request, about, reason):
                self.refuse(
                    AuditRecord("request refused", token, address_of(connection), request, _truncate(about), _truncate(reason))
                )
            case PermissionUsed(connection, token, request, about):
                self.write_record(AuditRecord("request taken", token, address_of(connection), request, _truncate(about)))
            case LockBroken(path, _, _, by, reason):
                self.write_record(AuditRecord("lock broken", about=repr(path), reason=reason, by=owner_text(by)))
            case MemberChanged(_, how, member):
                self.write_record(AuditRecord(f"member {how}", address=member.peer_address, about=member.name))


def _truncate(text: str) -> str:
    return text if len(text) <= TEXT_MAX else text[: TEXT_MAX - 3] + "..."


def audit_line(broken: LockBroken) -> str:
    """Return who took which lock from whom, and why.  Text from clients is quoted, so that it cannot forge a log line.

    This line is older than the JSON records, and programs read it.
    """
    by, holder = broken.by.describe(), broken.holder.describe()
    return f"audit: lock {broken.path!r} broken, token {broken.token}, by {by!r}, from {holder!r}, reason {broken.reason!r}"
