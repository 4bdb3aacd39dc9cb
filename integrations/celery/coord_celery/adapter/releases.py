"""The internals of Celery and kombu that the plugin uses, and the release with which it was tested.

A new release can change them without notice.  So a worker checks at its start that those are there which it needs.
"""

import logging
from collections.abc import Iterable
from importlib import import_module
from operator import attrgetter

import celery
import kombu
from celery import Celery
from celery.exceptions import ImproperlyConfigured

logger = logging.getLogger("coord.celery")

#: The minor release of Celery and of kombu with which the tests have run.
TESTED = "5.7"

# Each name is "module:attribute", or "app:attribute" for an attribute of the app.

#: Every worker needs these.
OF_WORKERS = (
    "app:_connection",
    "app:_preconf",
    "app:_preconf_set_by_auto",
    "app:_task_from_fun",
    "app:_tasks",
    "app:control.mailbox._producer_pool",
    "app:control_cls",
    "celery._state:_task_stack",
    "celery._state:default_app",
    "celery.app.task:Task.__trace__",
    "celery.app.task:Task._dump_pydantic_arguments",
    "celery.app.task:Task.on_replace",
    "celery.app.trace:TraceInfo",
    "celery.app.trace:build_tracer",
    "celery.app.trace:get_actual_ignore_result",
    "celery.app.trace:trace_ok_t.info",
    "celery.app.trace:trace_ok_t.retval",
    "celery.app.trace:trace_ok_t.runtime",
    "celery.app.utils:HIDDEN_SETTINGS",
    "celery.worker.control:Panel.data",
    "celery.worker.request:Request._already_cancelled",
    "celery.worker.request:Request._already_revoked",
    "celery.worker.request:Request._announce_cancelled",
    "celery.worker.request:Request._announce_revoked",
    "celery.worker.request:Request._context",
    "celery.worker.request:Request._eta_timer_entry",
    "celery.worker.request:Request._eventer",
    "celery.worker.request:Request._on_ack",
    "celery.worker.request:Request._worker_lost_info",
    "celery.worker.request:Request.acknowledge",
    "celery.worker.request:Request.on_accepted",
    "celery.worker.request:Request.on_failure",
    "celery.worker.request:Request.on_reject",
    "celery.worker.request:Request.on_success",
    "celery.worker.request:Request.on_timeout",
    "celery.worker.request:Request.send_event",
    "celery.worker.request:Request.store_errors",
    "celery.worker.request:Request.time_start",
    "celery.worker.request:Request.worker_pid",
    "celery.worker.state:active_requests",
    "celery.worker.state:maybe_shutdown",
    "celery.worker.state:requests",
    "celery.worker.state:reserved_requests",
    "celery.worker.state:should_stop",
    "celery.worker.state:task_ready",
    "kombu.pidbox:Mailbox.producer_pool",
)
#: A beat needs these if its broker is Redis.
OF_BEATS_WITH_REDIS = (
    "kombu.transport.redis:Channel._put",
    "kombu.transport.redis:Channel._put_fanout",
    "kombu.transport.redis:Channel.conn_or_acquire",
    "kombu.transport.redis:Channel.global_keyprefix",
    "kombu.transport.redis:Channel.pool",
)
#: A worker needs these if its broker is Redis.  `brokers/redis/support.py` checks those that it can do without.
OF_WORKERS_WITH_REDIS = (
    *OF_BEATS_WITH_REDIS,
    "kombu.transport.redis:Channel._get_pool",
    "kombu.transport.redis:Channel.ack_emulation",
    "kombu.transport.redis:Channel.exchange_types",
    "kombu.transport.redis:Channel.state",
    "kombu.transport.redis:Channel.typeof",
    "kombu.transport.redis:QoS._delivered",
    "kombu.transport.redis:QoS._remove_from_indices",
    "kombu.transport.redis:QoS.restore_by_tag",
    "kombu.transport.redis:QoS.restore_unacked",
    "kombu.transport.redis:QoS.restore_visible",
)
#: A worker needs these if its broker is RabbitMQ.
OF_RABBITMQ = (
    "amqp.connection:Connection._on_blocked",
    "amqp.connection:Connection._on_unblocked",
    "amqp.connection:Connection.drain_events",
    "amqp.connection:Connection.sock",
    "amqp.channel:Channel.basic_publish_confirm",
    "amqp.channel:Channel.confirm_select",
    "celery.worker.consumer.consumer:Consumer.restart_count",
    "kombu.pidbox:Node.Consumer",
    "kombu.connection:Connection._connection",
    "kombu.connection:Connection._default_channel",
    "kombu.connection:Connection.declared_entities",
    "kombu.messaging:Consumer._basic_consume",
    "celery.worker.consumer.tasks:Tasks.qos_global",
)
#: The lease on a worker's messages needs these.
OF_REDELIVERY = (
    "celery.worker.request:Request._apply_result",
    "kombu.transport.redis:Channel._get_message_priority",
    "kombu.transport.redis:Channel._q_for_pri",
    "kombu.transport.redis:Channel.keyprefix_queue",
    "kombu.transport.redis:Channel.sep",
    "kombu.transport.redis:Channel.unacked_index_key",
    "kombu.transport.redis:Channel.unacked_key",
    "kombu.transport.redis:Channel.visibility_timeout",
)
#: `without_servers` needs these.
OF_TESTS = ("app:_backend_cache", "app:_local", "app:_pool", "app:amqp._producer_pool")


def check_worker(app: Celery) -> None:
    """Raise `ImproperlyConfigured` if something is missing that the app's worker needs.  Warn of a release that was not tested."""
    with app.connection_for_read() as connection:
        driver_type = connection.get_transport_cls().driver_type
    of_broker = {"redis": OF_WORKERS_WITH_REDIS, "amqp": OF_RABBITMQ}.get(driver_type, ())
    require(app, (*OF_WORKERS, *of_broker))
    if not all(library.__version__.startswith(f"{TESTED}.") for library in (celery, kombu)):
        logger.warning("coord_celery has found all that it needs, but it was not tested with these releases: %s", _advice())


def require(app: Celery, names: Iterable[str]) -> None:
    """Raise `ImproperlyConfigured` unless the installed releases have all of the names."""
    if absent := missing(app, names):
        raise ImproperlyConfigured(f"coord_celery cannot work without {', '.join(absent)}: {_advice()}")


def missing(app: Celery, names: Iterable[str]) -> list[str]:
    """Return those of the names that the installed releases do not have."""
    return [name for name in names if not _exists(app, name)]


def _exists(app: Celery, name: str) -> bool:
    owner, _, path = name.partition(":")
    try:
        attrgetter(path)(app if owner == "app" else import_module(owner))
    except AttributeError, ImportError:
        return False
    return True


def _advice() -> str:
    return f"this is Celery {celery.__version__} with kombu {kombu.__version__}; upgrade coord, or use Celery and kombu {TESTED}"
