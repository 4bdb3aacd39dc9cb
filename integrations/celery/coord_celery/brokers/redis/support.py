"""Decides whether a worker has the lease (`redelivery/`) and safe fetching (`safe_fetching.py`).

Rule: a default never stops a worker that plain Celery would start.  If its transport or its Redis does not support a feature, the
worker logs one line and goes on without it.  If the app has asked for the feature, the worker does not start.
"""

import logging
from dataclasses import dataclass
from typing import Any

from celery import bootsteps

from coord_celery.adapter.steps import TASKS_STEP
from coord_celery.brokers.redis.adapter.support import why_no_lease, why_no_safe_fetching, why_not_channel
from coord_celery.config.setting_names import misconfigured, real_name

logger = logging.getLogger("coord.celery")

_LEASE, _SAFE_FETCHING = "coord_redeliver_after", "coord_safe_redis"

_RISKS = {
    _LEASE: "its messages come back only after the visibility timeout",
    _SAFE_FETCHING: "it can lose the message that it is taking",
}


@dataclass(frozen=True, slots=True)
class RedisSupport:
    """What one worker uses."""

    #: Whether the plugin can replace the commands of the worker's channel.
    is_channel_known: bool = False
    has_lease: bool = False
    has_safe_fetching: bool = False


class RedisSupportStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """Sets `consumer.coord_redis` to a `RedisSupport`, at the first connection."""

    label = "Coord Redis support"
    requires = (TASKS_STEP,)

    def start(self, consumer: Any) -> None:
        if not hasattr(consumer, "coord_redis"):
            consumer.coord_redis = _decide(consumer)

    def stop(self, consumer: Any) -> None:
        """Does nothing: the decision stays."""


def _decide(consumer: Any) -> RedisSupport:
    app, transport = consumer.app, consumer.connection.transport
    settings = app.coord_link.settings
    if transport.driver_type != "redis":
        is_test = transport.driver_type == "memory"
        if settings.leases_plain_tasks and not is_test:
            raise misconfigured(f"{_LEASE} has no effect, because the broker is not Redis: remove the setting", app.conf)
        return RedisSupport()

    tests = {}
    if settings.redeliver_after_s is not None:
        tests[_LEASE] = why_no_lease
    wants_few_commands = getattr(transport, "polling_interval", None) is not None
    if settings.safe_redis or (settings.safe_redis is None and not wants_few_commands):
        tests[_SAFE_FETCHING] = why_no_safe_fetching

    channel = consumer.task_consumer.channel
    queues = [queue.name for queue in consumer.task_consumer.queues]
    of_channel = why_not_channel(app, channel)
    reasons = {}
    for setting, why_not in tests.items():
        if reason := of_channel or why_not(channel, queues):
            reasons[setting] = reason
    _report(app.conf, reasons)

    used = tests.keys() - reasons.keys()
    return RedisSupport(of_channel is None, has_lease=_LEASE in used, has_safe_fetching=_SAFE_FETCHING in used)


def _report(conf: Any, reasons: dict[str, str]) -> None:
    """Raise `ImproperlyConfigured` if the app has set one of these settings.  Otherwise log why they are off."""
    for setting, reason in reasons.items():
        if conf.get(setting) is not None:
            raise misconfigured(f"{setting} cannot work: {reason}.  Fix that, or remove the setting", conf)
    if not reasons:
        return

    logger.warning(
        "this worker runs without %s: %s.  If it is killed, %s, as in plain Celery.  The value False hides this warning",
        " and ".join(real_name(conf, setting) for setting in reasons),
        "; ".join(dict.fromkeys(reasons.values())),
        ", and ".join(_RISKS[setting] for setting in reasons),
    )
