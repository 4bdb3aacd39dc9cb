"""What all engines do about wrong settings of a database: `Problems`.

Rule: a setting can keep a new cluster from being formed, and it can stop the grants of an existing one.  It never ends a node.
"""

import logging
import time
from collections.abc import Callable, Iterable

from coord_core.errors import CoordError, InvalidConfig, Unavailable
from coord_core.protocol.messages import DatabaseProblem
from coord_core.storage.engine.password_source import PasswordSource

logger = logging.getLogger("coord.server")

#: Interval between two checks of the database's settings.
CHECK_EVERY_S = 10.0
#: For how long a refused login or right is reported.  If its cause remains, a retry or the next check is refused before that.
_REFUSAL_S = 1.5 * CHECK_EVERY_S


class Problems:
    """The problems that a node has found with its last check.  Any thread may use it."""

    def __init__(self) -> None:
        self._checked: tuple[DatabaseProblem, ...] = ()
        # The database's last refusal of a login or a right, and until when it is reported.
        self._refusal, self._refused_until = "", 0.0

    @property
    def found(self) -> tuple[DatabaseProblem, ...]:
        is_refused = time.monotonic() < self._refused_until
        return (*self._checked, DatabaseProblem("access", self._refusal)) if is_refused else self._checked

    @property
    def stop_grants(self) -> bool:
        return any(problem.stops_grants for problem in self._checked)

    def at_start(self, found: Iterable[DatabaseProblem], has_cluster: Callable[[], bool]) -> None:
        """Record the first check.  Raises `InvalidConfig`, with all problems, if no cluster may be formed in this database."""
        found = [*found]
        if any(problem.stops_new_cluster for problem in found) and not has_cluster():
            texts = [problem.text for problem in found]
            raise InvalidConfig(". Also, ".join(texts), faults=texts)
        self.update(found)

    def update(self, found: Iterable[DatabaseProblem]) -> None:
        """Record a check, and log what has changed."""
        before, self._checked = self._checked, tuple(found)
        for problem in self._checked:
            if problem not in before:
                logger.warning("%s%s", "nobody gets a lock: " if problem.stops_grants else "", problem.text)
        for setting in sorted({problem.setting for problem in before} - {problem.setting for problem in self._checked}):
            logger.info("the database has no problem with %s any more", setting)

    def refused(self, why: str) -> None:
        """Record that the database has refused a login or a right."""
        now = time.monotonic()
        if now >= self._refused_until:
            logger.warning("%s", why)
        self._refusal, self._refused_until = why, now + _REFUSAL_S

    def require_safe(self) -> None:
        """Raise `Unavailable` if a problem stops grants."""
        if texts := [problem.text for problem in self._checked if problem.stops_grants]:
            raise Unavailable(". Also, ".join(texts))


def refusal_of_running_node(error: InvalidConfig, passwords: PasswordSource | None) -> CoordError:
    """Return what a refusal means to a node that has used this database before: it waits until the operator has corrected it.

    The exception is a wrong password that the node cannot read again.  Only a restart gives it the new one.
    """
    if not error.details.get("wrong_password"):
        return Unavailable(error.message)
    if passwords is not None and passwords.is_followed:
        return Unavailable(f"{error.details['wrong_password']}: write the new password into engine_file")
    return error
