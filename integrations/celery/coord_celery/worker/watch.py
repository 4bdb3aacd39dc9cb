"""`Watch`: a periodic job of a worker.  The worker with the dispatcher (`waiting/task_dispatcher.py`) does most of them for all."""

import logging
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from coord_celery.throttled_log import ThrottledLog
from coord_core import errors

logger = logging.getLogger("coord.celery")


class Watch(ABC):
    """Calls `check` again and again, in a thread that no error ends.  `job` completes the log message "cannot ..."."""

    def __init__(self, *, thread_name: str, job: str, interval_s: float) -> None:
        self._thread_name = thread_name
        self._failure_text = f"cannot {job}, trying again: %r"
        self._interval_s = interval_s
        self._stopping = threading.Event()

    @abstractmethod
    def check(self) -> None:
        """Do the job once."""

    @contextmanager
    def running(self, log: ThrottledLog, on_failure: Callable[[], None]) -> Iterator[None]:
        """Run the thread in this context.  It calls `on_failure` after an error that another worker may not have."""
        threading.Thread(target=self._run, args=(log, on_failure), name=self._thread_name, daemon=True).start()
        try:
            yield
        finally:
            self._stopping.set()

    def _run(self, log: ThrottledLog, on_failure: Callable[[], None]) -> None:
        while not self._stopping.is_set():
            try:
                self.check()
            except errors.RequestError as error:
                log.warning(self._failure_text, error)
            except errors.CoordError as error:
                logger.debug(self._failure_text, error)
            except Exception as error:  # noqa: BLE001 - each broker has its own
                if self._stopping.is_set():
                    return
                log.warning(self._failure_text, error)
                with suppress(errors.CoordError):
                    on_failure()
            self._stopping.wait(self._interval_s)
