"""Backoff and logging for the background loops of listeners, members and candidates.

No caller waits for such a loop, so it retries after every error for as long as its client takes calls.  A refusal may be transient,
too: an access token may be renewed, or a member may leave a full group (ADR 103).
"""

import asyncio
import logging

from coord_core.errors import CoordError, LostError, OutcomeUnknown, RetryableError

logger = logging.getLogger("coord.client")

#: The pause after an error of an outage, and the longest pause after refusals.
PAUSE_S_MIN, PAUSE_S_MAX = 0.2, 5.0
#: How often one loop logs the same kind of error.
_LOG_INTERVAL_S = 60.0

#: The errors of an outage.  All others are refusals, for which an operator may have to act.
OUTAGE_ERRORS = (RetryableError, OutcomeUnknown, LostError)

#: The advice in the log if a loop ends because its client takes no more calls.
ADVICE_AT_END = "make a new client, and register it there"


class Retries:
    """The failed attempts of one loop."""

    def __init__(self, what: str) -> None:
        """`what`: what does not work meanwhile, such as "this process is no member of /workers"."""
        self._what = what
        self._pause_s = PAUSE_S_MIN
        # When each kind of error is logged next, by the loop's clock.
        self._log_at_s: dict[str, float] = {}

    async def pause(self, error: CoordError) -> None:
        """Log the error unless that was done recently, and wait until the next attempt is due."""
        if isinstance(error, OUTAGE_ERRORS):
            level, self._pause_s = logging.WARNING, PAUSE_S_MIN
        else:
            level, self._pause_s = logging.ERROR, min(2 * self._pause_s, PAUSE_S_MAX)
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._log_at_s.get(error.code, 0):
            self._log_at_s[error.code] = now_s + _LOG_INTERVAL_S
            logger.log(level, "%s, and tries again: %s", self._what, error.message)
        await asyncio.sleep(self._pause_s)
