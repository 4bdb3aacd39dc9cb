"""Makes, opens and closes the plugin's own connections to the broker, and gives the app's connections to Redis timeouts.

Rule: each one has timeouts.  By default, the libraries of Redis and RabbitMQ wait without limit for a broker that has gone silent.
The app's `broker_transport_options` and `broker_connection_timeout` win.  Calls of the app, such as `delay`, use Celery's pool.

The timeouts go into each connection and not into the settings, because programs replace `broker_transport_options` at any time.
"""

import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from celery import Celery
from kombu.messaging import Producer

#: A `kombu.Connection`, whose methods have no types.
type Connection = Any

#: How long the broker may take to accept a connection or data, or to respond, in seconds.
TIMEOUT_S = 5.0

#: The same for the app's connections to Redis.  It is longer, because Celery repeats a publish that times out, and the task can
#: then run twice.
APP_TIMEOUT_S = 10.0

_REDIS_TIMEOUTS = ("socket_timeout", "socket_connect_timeout")


def add_redis_timeouts(connection: Connection) -> None:
    """Give one of the app's connections to Redis the timeouts that the app does not set."""
    options = connection.transport_options
    # When kombu closes a channel, it waits for the response to its last BRPOP, and only then gives its messages back.
    blocked_s = options.get("polling_interval") or 0
    connection.transport_options = options | _redis_timeouts(options, APP_TIMEOUT_S, blocked_s=blocked_s)


def for_reading(app: Celery) -> Connection:
    """Return a connection to the broker from which workers consume.  It is not open yet."""
    return _with_timeouts(app, app.connection_for_read(), TIMEOUT_S)


def for_writing(app: Celery, timeout_s: float | None = None) -> Connection:
    """Return a connection to publish tasks.  It is not open yet.  By default, RabbitMQ confirms each message."""
    connection = _with_timeouts(app, app.connection_for_write(), timeout_s or TIMEOUT_S)
    if driver_of(connection) == "amqp":
        connection.transport_options.setdefault("confirm_publish", True)
    return connection


def producer_for(app: Celery, timeout_s: float | None = None) -> Producer:
    """Return a producer for whole messages, with a connection of its own that is not open yet."""
    producer: Producer = app.amqp.Producer(for_writing(app, timeout_s), auto_declare=False)
    return producer


def driver_of(connection: Connection) -> str:
    """Return the kind of broker, such as "redis" (also with Sentinel), "amqp" or "sqs".  Does not connect."""
    return str(getattr(connection.get_transport_cls(), "driver_type", ""))


def connect(connection: Connection) -> None:
    """Open the connection unless it is open, with one attempt for each of the broker's URLs.  Raises the errors of the broker."""
    if connection.connected:
        return
    retries = max(0, len(connection.alt) - 1)
    if connection.transport_cls == "sentinel":  # one attempt asks all sentinels
        retries = 0
    connection.ensure_connection(max_retries=retries, interval_start=0, interval_step=0)
    close_spare_socket(connection)
    # py-amqp leaves its timeouts to the kernel.  They have no effect with gevent or eventlet, or in the middle of a frame.
    if connection.transport.driver_name == "py-amqp":
        connection.connection.sock.settimeout(connection.transport_options["read_timeout"] or None)


def close_spare_socket(connection: Connection) -> None:
    """Close the socket with which an open connection to Redis would consume.  Kombu opens it just for a PING, and again if needed.

    Small hosted plans allow only 20 sockets.
    """
    if type(connection.transport).__module__ == "kombu.transport.redis":
        for channel in connection.transport.channels:
            channel.client.connection_pool.disconnect(inuse_connections=False)


def close(connection: Connection) -> None:
    """Close a connection that has worked until now.  Raises nothing."""
    try:
        connection.release()
    except Exception:  # noqa: BLE001 - each transport has its own
        abort(connection)


def abort(connection: Connection) -> None:
    """Close a connection that may be broken, without the closing handshake.  Raises nothing."""
    with suppress(Exception):
        connection.collect(socket.getdefaulttimeout())  # meanwhile, kombu makes this the default of the whole process


@contextmanager
def opened(connection: Connection) -> Iterator[Connection]:
    """Keep the connection open in this context.  Raises the errors of the broker."""
    try:
        connect(connection)
        yield connection
    except BaseException:
        abort(connection)
        raise
    close(connection)


def _with_timeouts(app: Celery, connection: Connection, timeout_s: float) -> Connection:
    """Add the timeouts that the app does not set.  Other transports get none: some refuse options that they do not know."""
    options: dict[str, Any] = dict(connection.transport_options)
    match driver_of(connection):
        case "redis":
            options |= _redis_timeouts(app.conf.broker_transport_options, timeout_s)
        case "amqp":
            options = {"read_timeout": timeout_s, "write_timeout": timeout_s} | options
        case "sqs":
            given = options.get("client-config") or {}
            options["client-config"] = {"connect_timeout": timeout_s, "read_timeout": timeout_s, **given}
    connection.transport_options = options
    if connection.connect_timeout is None:
        connection.connect_timeout = timeout_s
    return connection


def _redis_timeouts(given: Mapping[str, Any], timeout_s: float, *, blocked_s: float = 0) -> dict[str, Any]:
    """Return the transport options for the timeouts of Redis and its Sentinels.  `blocked_s`: how long a command may block."""
    options = _socket_timeouts(given, timeout_s)
    if "socket_timeout" not in given:
        options["socket_timeout"] += blocked_s
    if "master_name" not in given:
        return options

    sentinels = given.get("sentinel_kwargs")
    if sentinels is None:  # as in redis-py
        sentinels = {name: value for name, value in given.items() if name in ("socket_keepalive", "socket_keepalive_options")}
    inherited = {name: given[name] for name in _REDIS_TIMEOUTS if name in given}
    timeouts = _socket_timeouts({**inherited, **sentinels}, min(timeout_s, TIMEOUT_S))
    # The next Sentinel is the retry.  Before 8.2, redis-py asks a silent one up to ten times more, which outlasts a lease.
    options["sentinel_kwargs"] = {"retry": None, **sentinels, **timeouts}
    return options


def _socket_timeouts(given: Mapping[str, Any], timeout_s: float) -> dict[str, Any]:
    """Return redis-py's two timeouts.  False becomes None, because for a socket it would mean "never wait"."""
    response_s = given.get("socket_timeout", timeout_s)
    connect_s = given.get("socket_connect_timeout", _at_most(timeout_s, response_s))
    return {"socket_timeout": response_s or None, "socket_connect_timeout": connect_s or None}


def _at_most(limit_s: float, timeout_s: float | None) -> float:
    return min(limit_s, timeout_s or limit_s)
