"""Wraps `app._connection`, which makes each of an app's connections to its broker: those of its pool, its worker and its beat."""

from collections.abc import Callable
from functools import partial
from typing import Any

from celery import Celery

from coord_celery.adapter.wrapping import method_of_class


def prepare_redis_connections(app: Celery, prepare: Callable[[Any], None]) -> None:
    """Call `prepare` with each new connection that has kombu's transport for Redis, before it is opened."""
    app._connection = partial(_new_connection, app, prepare)


def _new_connection(app: Celery, prepare: Callable[[Any], None], *args: Any, **options: Any) -> Any:
    connection = method_of_class(app, "_connection")(*args, **options)
    if has_redis_transport(connection):
        prepare(connection)
    return connection


def has_redis_transport(connection: Any) -> bool:
    try:
        transport = connection.get_transport_cls()
    except ImportError, KeyError:  # kombu raises it again when the connection is used
        return False
    # Compare names, because an app with another broker need not import redis-py.
    return any(base.__module__ == "kombu.transport.redis" for base in getattr(transport, "__mro__", ()))
