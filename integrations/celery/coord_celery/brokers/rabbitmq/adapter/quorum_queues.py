"""With quorum queues, RabbitMQ itself keeps a message until its ETA (kombu's `native_delayed_delivery`).

Celery sends the message to `DELAY_ENTRY_EXCHANGE`, and prefixes the routing key with the delay in seconds, as 28 binary digits.
After the delay, `DELAY_EXIT_EXCHANGE` passes the message on to the exchange of the task's queue.
"""

import re

from celery import Celery
from celery.utils.quorum_queues import detect_quorum_queues
from kombu.transport import native_delayed_delivery as delays

DELAY_ENTRY_EXCHANGE, DELAY_EXIT_EXCHANGE = delays.level_name(delays.MAX_LEVEL), delays.CELERY_DELAYED_DELIVERY_EXCHANGE
_DELAY_PREFIX = re.compile(r"^(?:[01]\.){28}")


def uses_quorum_queues(app: Celery, driver_type: str) -> bool:
    return bool(detect_quorum_queues(app, driver_type)[0])


def with_delay(routing_key: str, seconds: int) -> str:
    return str(delays.calculate_routing_key(seconds, routing_key))


def without_delay(routing_key: str) -> str:
    return _DELAY_PREFIX.sub("", routing_key)
