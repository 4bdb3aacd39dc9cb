"""`LogRecorder`: records the warnings and errors that a worker and its tasks log, if `coord_events_logs` is set.

A task that catches its exception succeeds, and Celery has no event for a message that it cannot read.  Both are only in the log.

Rule: the arguments of a log message may be secrets, so only exceptions, functions and small numbers are recorded.  Outside a
task, an exception may have the broker's password, so only its type is.

A message is recorded only if the last logger that gets it had a handler when the worker started.  The output of `print` is not
recorded, and a message that is not a string is recorded without its text.
"""

import logging
import re
import zlib
from types import FunctionType, MethodType

from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

from coord_celery.cluster.link import Role
from coord_celery.events.calls import LogSource, calls
from coord_celery.watching.reports.outcomes import TEXT_MAX, text_of

#: The plugin's own messages, failures of tasks and their processes, the output of `print`, and Python's warnings.
_IGNORED_LOGGERS = re.compile(r"(coord|multiprocessing|celery\.app\.trace|celery\.redirected|py\.warnings)(\.|$)")
_PLACEHOLDER = re.compile(r"%%|%(\(\w*\))?[-+#.\d]*[a-zA-Z]")
_CREDENTIALS = re.compile(r"(?<=://)\S*(?=@)|(?<=\?)[^\s'\"=]+=[^\s'\"]*")


class LogRecorder(logging.Handler):
    """Pool processes inherit it from the worker's main process."""

    def __init__(self, app: Celery) -> None:
        super().__init__(logging.WARNING)
        self._app, self._loggers = app, list[logging.Logger]()
        self.setFormatter(logging.Formatter())  # some programs read that of each handler

    def start(self) -> None:
        """Join the loggers at which messages end: the root, and those that do not propagate, as Celery's for tasks.

        A logger without a handler gets none: Python would stop printing its messages, and `basicConfig` would do nothing.
        """
        named = [each for each in list(logging.root.manager.loggerDict.values()) if isinstance(each, logging.Logger)]
        ends = logging.root, *(logger for logger in named if not logger.propagate)
        self._loggers = [logger for logger in ends if not all(isinstance(each, logging.NullHandler) for each in logger.handlers)]
        for logger in self._loggers:
            logger.addHandler(self)

    def stop(self) -> None:
        for logger in self._loggers:
            logger.removeHandler(self)

    def handle(self, record: logging.LogRecord) -> bool:
        """Unlike the base class, it takes no lock, which under gevent belongs to one thread."""
        link, task = self._app.coord_link, self._app.current_worker_task
        if link.role is Role.PRODUCER or _is_ignored(record) or not getattr(task, "send_events", True):
            return False
        try:
            if link.role is Role.POOL_PROCESS:
                link.connection()
            if link.open_connection is not None:
                source = LogSource(getattr(task, "name", ""), record.name, _place_of(record), record.levelno >= logging.ERROR)
                calls.add_logged(link, source, describe(record, is_in_task=task is not None))
        except SoftTimeLimitExceeded:  # a signal's handler has raised it
            raise
        except Exception:  # noqa: BLE001 - a `repr` can raise anything
            self.handleError(record)
        return True


def _is_ignored(record: logging.LogRecord) -> bool:
    is_failure_of_task = record.name == "celery.worker.request" and record.levelno >= logging.ERROR
    return is_failure_of_task or _IGNORED_LOGGERS.match(str(record.name)) is not None


def _place_of(record: logging.LogRecord) -> str:
    """A line number would change with each deploy, and a message without arguments may be an f-string."""
    return f"{record.funcName} {zlib.crc32(ascii(record.msg).encode()) if record.args and isinstance(record.msg, str) else 0}"


def _first_line(text: str) -> str:
    return text.strip().partition("\n")[0]


def describe(record: logging.LogRecord, *, is_in_task: bool) -> str:
    """Return the first line of the message, and its exception."""

    def shown(value: object) -> str:
        if isinstance(value, BaseException):
            return f"{type(value).__name__}({_first_line(str(value))})" if is_in_task else type(value).__name__
        if isinstance(value, FunctionType | MethodType):
            return value.__qualname__
        return str(value) if isinstance(value, int) and abs(value) < 1000 else "…"

    text = _first_line(record.msg) if isinstance(record.msg, str) else shown(record.msg)
    if record.args:
        arguments = iter(record.args if isinstance(record.args, tuple) else ())

        def fill(placeholder: re.Match[str]) -> str:
            if placeholder[0] == "%%":
                return "%"
            return shown(next(arguments, None))

        text = _PLACEHOLDER.sub(fill, text)
    if record.exc_info and record.exc_info[1] is not None:
        error = shown(record.exc_info[1])
        if error not in text:
            text = f"{text}: {error}"
    return text_of(_CREDENTIALS.sub("…", text[: 10 * TEXT_MAX]))
