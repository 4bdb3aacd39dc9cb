"""Classifies the errors of publishing.  Each broker's library has its own, and is installed only if it is used."""

import struct
from http import HTTPStatus
from typing import Any

from amqp.exceptions import AccessRefused, IrrecoverableChannelError, NotFound
from kombu.exceptions import OperationalError

#: Names of exception classes, and error codes of Amazon SQS.
_PERMANENT = {"DataError", "EncodeError", "FrameSyntaxError", "ParamValidationError"}
_PERMANENT |= {"InvalidMessageContents", "InvalidParameterValue"}
#: The same for a missing queue, with the codes of RabbitMQ (312: the message reaches no queue) and Redis.
_NO_QUEUE = {"312", "WRONGTYPE", "UndefinedQueueException", "QueueDoesNotExist", "AWS.SimpleQueueService.NonExistentQueue"}
#: What releases of Redis say if a script uses a command or a key that its user may not use.
_DENIED_IN_SCRIPT = ("user executing the script", "ACL failure in script")


def is_denied(error: BaseException) -> bool:
    """Return whether the broker's user lacks a permission.  Another process may have it, and other queues may be allowed."""
    if isinstance(error, AccessRefused) or type(error).__name__ == "NoPermissionError":
        return True
    if type(error).__name__ == "ResponseError":
        return any(text in str(error) for text in _DENIED_IN_SCRIPT)
    return bool(_aws(error, "ResponseMetadata", "HTTPStatusCode") == HTTPStatus.FORBIDDEN)


def is_queue_down(error: BaseException) -> bool:
    """Return whether RabbitMQ has the queue, but cannot reach it, usually because its node is down.

    The code is the same as for what is missing.  Only these texts are the same in all releases: "no queue" and "no exchange".
    """
    return isinstance(error, NotFound) and "not_found - no " not in str(error).lower()


def is_permanent(error: Exception) -> bool:
    """Return whether the message can never be sent: it is too large, or it cannot be encoded."""
    if _is_about_queue(error):
        return False
    # Kombu counts KeyError among the connection errors of Redis, but only because its consumers can raise it.
    is_invalid = isinstance(error, KeyError | TypeError | ValueError | struct.error) and not isinstance(error, OSError)
    return is_invalid or isinstance(error, IrrecoverableChannelError) or not _PERMANENT.isdisjoint(_codes_of(error))


def is_outage(error: Exception, connection: Any) -> bool:
    """Return whether the broker accepts no message at the moment, if the error is not permanent."""
    if _is_about_queue(error):
        return False
    known = (OperationalError, *connection.connection_errors, *connection.channel_errors)
    return isinstance(error, known) or (_aws(error, "ResponseMetadata", "HTTPStatusCode") or 0) >= 500


def describe(error: Exception) -> str:
    """Return an error for the log.  redis-py's `repr` omits the text, which may have a task's data; this adds only its code."""
    code = str(error).partition(" ")[0]
    if code.isalpha() and code.isupper() and code not in repr(error):
        return f"{error!r} {code}"
    return repr(error)


def _is_about_queue(error: Exception) -> bool:
    return is_denied(error) or isinstance(error, NotFound) or not _NO_QUEUE.isdisjoint(_codes_of(error))


def _codes_of(error: Exception) -> set[str]:
    codes = (type(error).__name__, getattr(error, "reply_code", ""), str(error).partition(" ")[0], _aws(error, "Error", "Code"))
    return set(map(str, codes))


def _aws(error: BaseException, part: str, name: str) -> Any:
    response = getattr(error, "response", None)
    return response.get(part, {}).get(name) if isinstance(response, dict) else None
