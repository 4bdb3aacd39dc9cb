"""Lets a worker reconnect although RabbitMQ still has its former queue for remote control.

That queue has the worker's name, and lives on the node to which the worker was connected.  If the node crashes, RabbitMQ 4.2 keeps
the queue until the node is back, and refuses to declare it on another node.  Celery would then end the worker.
"""

import logging
from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any
from uuid import uuid4

from amqp.exceptions import NotFound, ResourceLocked
from kombu.pidbox import Node

logger = logging.getLogger("coord.celery")


def allow_spare_queue(control_step: Any, consumer: Any) -> None:
    """Let the worker get its commands from a queue with another name, if it cannot have its own after a reconnect."""
    node = control_step.box.node
    node.Consumer = partial(_new_consumer, node, node.Consumer, consumer)


def _new_consumer(node: Any, create: Callable[..., Any], consumer: Any, *args: Any, **options: Any) -> Any:
    try:
        return create(*args, **options)
    except NotFound, ResourceLocked:  # the second, because Celery's queue is exclusive
        is_first_connection = consumer.restart_count == 0
        if is_first_connection:  # another worker may have the same name
            raise
    logger.warning("RabbitMQ still has this worker's former queue for remote control, so the worker uses one with another name")
    spare = copy(node)  # the options have the callbacks of `node`, which keeps the worker's name
    spare.hostname = f"{node.hostname}.{uuid4().hex[:8]}"
    return Node.Consumer(spare, *args, **options)  # type: ignore[no-untyped-call]
