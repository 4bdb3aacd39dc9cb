"""Asks the workers over a given connection.  Celery's `inspect` publishes over the app's pool, even if it gets a connection."""

from typing import Any

from celery import Celery


def ask_workers(app: Celery, connection: Any, command: str, timeout_s: float) -> list[Any]:
    """Return the response of each worker that responds in time.  Raises the errors of the broker."""
    mailbox = app.control.mailbox(connection)  # a copy
    mailbox.producer_pool = None
    replies = mailbox.multi_call(command, timeout=timeout_s)
    return [response for reply in replies for response in reply.values()]
