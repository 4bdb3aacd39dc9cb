"""`init_app`: adds the plugin to a Celery app.  The first use, or the worker, opens the connection."""

from celery import Celery

from coord_celery import callbacks
from coord_celery.adapter import signals
from coord_celery.adapter.connecting import prepare_redis_connections
from coord_celery.adapter.forking import renew_locks_after_forks
from coord_celery.adapter.revoking import wrap_sent_commands
from coord_celery.adapter.sending import wrap_send_task
from coord_celery.bootsteps import CoordStep, CoordThreadsStep
from coord_celery.brokers.connections import add_redis_timeouts
from coord_celery.brokers.rabbitmq.support import SpareMailboxStep
from coord_celery.brokers.redis.redelivery.bootsteps import LeaseStep, RenewerStep
from coord_celery.brokers.redis.restart import RedisRestartStep
from coord_celery.brokers.redis.safe_fetching import FullRedisStep, SafeRedisStep
from coord_celery.brokers.redis.support import RedisSupportStep
from coord_celery.cluster.link import AppLink
from coord_celery.cluster.revoked import record_sent
from coord_celery.definition.stacked import refuse_second_decorator
from coord_celery.events.bootsteps import DispatcherStep, EventsStep, HandlersStep
from coord_celery.tasks import events_task
from coord_celery.tasks.task import bind_callbacks
from coord_celery.watching.reports.activity import ActivityStep
from coord_celery.worker.delayed_calls import DelayedCallsStep
from coord_celery.workflows import starter


def init_app(app: Celery) -> Celery:
    """Add the plugin to a Celery app, and return the app.

        app = Celery("shop", broker="redis://localhost")
        app.conf.coord_url = "coord://127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403/shop"
        init_app(app)

    It opens no connection, and a second call changes nothing.  `@singleton_task(app)` calls it too; an app that has only event
    handlers needs it for its workers.
    """
    if not hasattr(app, "coord_link"):
        app.coord_link = AppLink(app)
        app.coord_module = ""
        app.coord_renewer = None
        app.coord_delayed_calls = None
        app.steps["worker"].update((CoordStep, CoordThreadsStep, EventsStep, HandlersStep))
        app.steps["consumer"].update((ActivityStep, DispatcherStep))
        app.steps["consumer"].update((FullRedisStep, LeaseStep, RedisRestartStep, RedisSupportStep, RenewerStep, SafeRedisStep))
        app.steps["consumer"].update((DelayedCallsStep, SpareMailboxStep))
        app.events.dispatcher_cls = "coord_celery.events.dispatcher:Dispatcher"
        prepare_redis_connections(app, add_redis_timeouts)
        wrap_send_task(app, callbacks.send_task)
        wrap_sent_commands(app, record_sent)
        refuse_second_decorator(app)
        starter.register(app)
        events_task.register(app)
    signals.connect(callbacks)
    renew_locks_after_forks()
    return app


bind_callbacks.append(init_app)
