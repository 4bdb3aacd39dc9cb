"""Rate-limits the log messages of a loop that retries."""

import logging
import math
import time

logger = logging.getLogger("coord.celery")

INTERVAL_S = 60.0


class ThrottledLog:
    """Logs each format string once in `INTERVAL_S`.  In between, it has the level DEBUG."""

    def __init__(self) -> None:
        self._logged_s: dict[str, float] = {}

    def warning(self, text: str, *arguments: object) -> None:
        logger.log(self._level(logging.WARNING, text), text, *arguments, stacklevel=2)

    def error(self, text: str, *arguments: object) -> None:
        logger.log(self._level(logging.ERROR, text), text, *arguments, stacklevel=2)

    def exception(self, text: str, *arguments: object) -> None:
        logger.log(self._level(logging.ERROR, text), text, *arguments, exc_info=True, stacklevel=2)

    def _level(self, level: int, text: str) -> int:
        if time.monotonic() < self._logged_s.get(text, -math.inf) + INTERVAL_S:
            return logging.DEBUG
        self._logged_s[text] = time.monotonic()
        return level
