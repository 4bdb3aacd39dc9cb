"""The plugin's settings, read from the app's configuration when they are first needed.

    coord_url            coord://[token@]host:port[,host:port]/namespace
    coord_namespace      replaces the namespace of the URL
    coord_session_ttl    seconds (15): after a worker's main process has died, its locks are free within this time
    coord_lease_margin   seconds (2, at most a third of the TTL): pool processes that hold locks are killed this long before others
                         can get these locks
    coord_eager          take locks in `apply()`, with `task_always_eager` and in direct calls outside of workers, too (False)

`messages/signing.py` has the settings for signing keys, `brokers/redis/safe_fetching.py` has `coord_safe_redis`,
`definition/call_key.py` has `coord_key_prefix`, and `definition/hashed_keys.py` has `coord_hash_keys`.  `brokers/redis/redelivery/`
explains `coord_redeliver_after`, and `pool/programs.py` explains `coord_kill_programs`.

The worker renews its session three times in a TTL.

Rule: read settings with `app.conf.get`, never with `app.add_defaults`, which would override the user's configuration.

`celery report`, `celery inspect conf` and `app.conf.humanize()` show `coord_url` as `********`, because it can contain the access
token.
"""

import difflib
import logging
import math
import os
import re
import sys
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from celery import Celery
from celery.exceptions import ImproperlyConfigured

from coord_celery.adapter.app import hide_setting, is_default_broker
from coord_celery.brokers.connections import driver_of
from coord_celery.config.project import Project
from coord_celery.config.setting_names import misconfigured, prefixed, real_name, switch
from coord_celery.definition.hashed_keys import hash_setting
from coord_core import errors
from coord_core.client.arguments import seconds
from coord_core.client.url import ClientUrl, check_namespace, parse_url
from coord_core.text import parse_duration

logger = logging.getLogger("coord.celery")

MARGIN_S = 2

#: `Settings.wait_s`, unless the URL has a `timeout`.  Most failovers are over by then.  The manual promises 3 s, which leaves time
#: for a busy process to wake up.
WAIT_S = 2.8

#: The default visibility timeout with Redis.  RabbitMQ delivers a message again after half of this time.
VISIBILITY_TIMEOUT_S = 3600.0
#: The default of a queue in Amazon SQS that kombu has not created.
SQS_VISIBILITY_TIMEOUT_S = 30.0

#: The lowest `coord_redeliver_after`.  It leaves time to repeat a renewal that has timed out.
REDELIVER_AFTER_S_MIN = 10
#: By default it is the session's TTL, but at least this.
REDELIVER_AFTER_S = 15.0

#: All settings of the plugin.
SETTINGS = (
    "coord_accept_unsigned",
    "coord_beat_catch_up",
    "coord_beat_election",
    "coord_eager",
    "coord_events_buffer",
    "coord_events_durability",
    "coord_events_in_worker",
    "coord_events_logs",
    "coord_events_topic",
    "coord_hash_keys",
    "coord_key_prefix",
    "coord_kill_programs",
    "coord_lease_margin",
    "coord_namespace",
    "coord_redeliver_after",
    "coord_safe_redis",
    "coord_session_ttl",
    "coord_signing_key",
    "coord_signing_key_file",
    "coord_url",
)

#: Minimum similarity at which a name counts as a misspelt setting.  Programs can have settings of their own that start with
#: "coord_".
_MISSPELLING_CUTOFF = 0.8

#: The warnings that were logged already.  Pool processes inherit the set, so that only the worker's main process warns.
_logged_warnings: set[str] = set()

_EXAMPLE_URL = "coord://127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403/"

hide_setting("coord_url")


#: These transports of kombu remove a message from its queue when a worker fetches it.
_DRIVERS_WITHOUT_ACKS = frozenset({"consul", "etcd", "filesystem", "mongodb", "pyro", "sql", "zookeeper"})


@dataclass(frozen=True)
class Settings:
    """The validated settings.

    Settings.read(app).url
    """

    #: The URL of the cluster, including the namespace and the TTL.
    url: str = field(repr=False)
    lease_margin_s: float
    #: The identity of the app's project: its app name and its broker.
    project: Project = field(default_factory=Project, compare=False)
    #: Seconds after which Redis redelivers an unacknowledged message: a transport option of the broker.
    visibility_timeout_s: float = field(default=VISIBILITY_TIMEOUT_S, compare=False)
    #: Whether workers get their messages from RabbitMQ.
    uses_rabbitmq: bool = field(default=False, compare=False)
    #: Whether the broker delivers the unacknowledged messages of a dead worker again.
    redelivers: bool = field(default=True, compare=False)
    #: `coord_events_topic`; "" if events are not recorded.  `events/settings.py` validates it.
    events_topic: str = field(default="", compare=False)
    #: The period of the lease on a worker's messages in Redis; None if `coord_redeliver_after` turns it off.
    redeliver_after_s: float | None = field(default=None, compare=False)
    #: Whether the app has set that period.  Only then does the lease cover plain tasks.
    leases_plain_tasks: bool = field(default=False, compare=False)
    #: `coord_safe_redis`; None by default.
    safe_redis: bool | None = field(default=None, compare=False)
    #: Whether `coord_kill_programs` is on, and this system supports it.
    kills_programs: bool = field(default=False, compare=False)

    @property
    def namespace(self) -> str:
        return parse_url(self.url).namespace

    @cached_property
    def has_own_timeout(self) -> bool:
        """Whether the URL has the option `timeout`."""
        return re.search(r"[?&]timeout=", self.url) is not None

    @property
    def wait_s(self) -> float:
        """How long to wait for the cluster where work can go on without its answer."""
        url = self.cluster
        if self.has_own_timeout or url.embedded:  # an embedded node is started by the first call
            return url.timeout_ms / 1000
        return WAIT_S

    @cached_property
    def cluster(self) -> ClientUrl:
        """The parsed URL, for clients whose locks show their project."""
        return replace(parse_url(self.url), machine=self.project.machine)

    @classmethod
    def read(cls, app: Celery) -> Settings:
        """Return the app's settings.  Raises `ImproperlyConfigured`, which names the invalid setting."""
        _reject_misspelt(app.conf)
        switch(app.conf, "coord_eager")  # raises if the setting is invalid
        _check_overrides(app)
        hash_setting(app)  # raises if the setting is invalid

        try:
            url = _url(app.conf)
            ttl_ms = parse_url(url).ttl_ms
        except errors.InvalidUrl as error:
            others = [name for name in ("coord_namespace", "coord_session_ttl") if app.conf.get(name) is not None]
            raise misconfigured(f"{' or '.join(['coord_url', *others])}: {error}", app.conf) from error

        return cls(
            url=url,
            lease_margin_s=_lease_margin_s(app.conf, ttl_s=ttl_ms / 1000),
            project=Project.of(app),
            visibility_timeout_s=_visibility_timeout_s(app.conf),
            uses_rabbitmq=_uses_rabbitmq(app),
            redelivers=_redelivers(app),
            events_topic=str(app.conf.get("coord_events_topic") or ""),
            redeliver_after_s=_redeliver_after_s(app.conf, ttl_s=ttl_ms / 1000),
            leases_plain_tasks=bool(app.conf.get("coord_redeliver_after")),
            safe_redis=switch(app.conf, "coord_safe_redis"),
            kills_programs=_kills_programs(app.conf),
        )


def _check_overrides(app: Celery) -> None:
    """Raise `ImproperlyConfigured` if Celery ignores the servers that a test has set.  The test would use the project's servers.

    An app counts as a test if it has an embedded node, or a broker in memory.  Other programs get only a warning, because they may
    set defaults that are meant to be overridden.
    """
    conf = app.conf.finalize()
    url = conf.changes.get("coord_url")
    broker = conf.changes.get("broker_url")
    is_in_memory = str(broker).startswith("memory:") and not is_default_broker(app, broker)
    is_embedded = str(url).startswith("coord+embedded:")
    if not url:
        return

    overrides = {}
    if url != conf.get("coord_url"):
        overrides["coord_url"] = prefixed(conf, "coord_url")
    if is_in_memory and not str(conf.broker_write_url).startswith("memory:"):
        overrides["broker_url"] = _source_of_broker_url(conf)
    if not overrides:
        return

    problem = "; ".join(f"app.conf.{name} has no effect, because Celery prefers {other}" for name, other in overrides.items())
    if is_embedded or is_in_memory:
        raise ImproperlyConfigured(f"coord: {problem}.  In tests, use `with coord_celery.testing.without_servers(app):` instead")
    if problem not in _logged_warnings:
        _logged_warnings.add(problem)
        logger.warning("%s", problem)


def _source_of_broker_url(conf: Any) -> str:
    """Name the environment variable or the setting from which Celery takes the broker that it publishes to."""
    for variable in ("CELERY_BROKER_WRITE_URL", "CELERY_BROKER_URL"):
        if os.environ.get(variable):
            return f"the environment variable {variable}"
    if conf.get("broker_write_url"):
        return real_name(conf, "broker_write_url")
    return real_name(conf, "broker_url")


def _url(conf: Any) -> str:
    """Return `coord_url` with the values of the other settings in it."""
    url = conf.get("coord_url")
    if not url:
        raise misconfigured(f'coord_url is not set; set it to the nodes of your cluster, such as "{_EXAMPLE_URL}"', conf)
    if not isinstance(url, str):
        raise misconfigured(f"coord_url must be text, not {type(url).__name__}", conf)

    base, _, query = url.partition("?")
    options = [option for option in query.split("&") if option]

    namespace = conf.get("coord_namespace")
    if namespace:
        if not isinstance(namespace, str):
            raise misconfigured(f"coord_namespace must be text, not {type(namespace).__name__}", conf)
        parse_url(base)  # Validate the URL's own path before it is replaced, because it may contain misplaced options.
        check_namespace(namespace)

        namespace = namespace.strip("/")
        scheme, _, rest = base.partition("://")
        if scheme.lower() == "coord+embedded":  # the path of this URL is a directory, not a namespace
            options = _with_option(options, "namespace", namespace)
        else:
            authority = rest.partition("/")[0]
            base = f"{scheme}://{authority}/{namespace}"

    ttl = conf.get("coord_session_ttl")
    if ttl is not None:
        ttl_ms = round(_parse_seconds(conf, "coord_session_ttl", ttl) * 1000)
        options = _with_option(options, "ttl", f"{ttl_ms}ms")

    if not options:
        return base
    return f"{base}?{'&'.join(options)}"


def _with_option(options: list[str], name: str, value: str) -> list[str]:
    """Return the options of a URL, with this one in place of any that has the same name."""
    others = [option for option in options if not option.startswith(f"{name}=")]
    return [*others, f"{name}={value}"]


def _lease_margin_s(conf: Any, *, ttl_s: float) -> float:
    """Return the validated `coord_lease_margin`.  The default fits each TTL, also the short ones of tests."""
    setting = conf.get("coord_lease_margin")
    if setting is None:
        margin_s = min(MARGIN_S, ttl_s / 3)
    else:
        margin_s = _parse_seconds(conf, "coord_lease_margin", setting)

    if not 0 < margin_s <= ttl_s / 3:
        raise misconfigured(
            f"coord_lease_margin ({margin_s:g} s) must be above 0 and at most a third of coord_session_ttl ({ttl_s:g} s);"
            " otherwise one late renewal would kill every running singleton task",
            conf,
        )
    return margin_s


def _redeliver_after_s(conf: Any, *, ttl_s: float) -> float | None:
    setting = conf.get("coord_redeliver_after")
    if setting is False:
        return None
    if setting is None or setting is True:
        return max(ttl_s, REDELIVER_AFTER_S)
    period_s = _parse_seconds(conf, "coord_redeliver_after", setting)
    if period_s < REDELIVER_AFTER_S_MIN:
        raise misconfigured(
            f"coord_redeliver_after ({period_s:g} s) must be at least {REDELIVER_AFTER_S_MIN} s, or False to turn it off;"
            " otherwise a short pause of a worker would make its tasks run twice",
            conf,
        )
    return period_s


def _kills_programs(conf: Any) -> bool:
    return switch(conf, "coord_kill_programs") is not False and sys.platform == "linux"


def _driver(app: Celery) -> str:
    try:
        return driver_of(app.connection_for_read())
    except ImportError:  # the broker's library is missing, and not needed to inspect the cluster
        return ""


def _uses_rabbitmq(app: Celery) -> bool:
    return _driver(app) == "amqp"


def _redelivers(app: Celery) -> bool:
    driver = _driver(app)
    if driver == "redis":
        return bool((app.conf.get("broker_transport_options") or {}).get("ack_emulation", True))
    return driver not in _DRIVERS_WITHOUT_ACKS


def _visibility_timeout_s(conf: Any) -> float:
    transport_options = conf.get("broker_transport_options") or {}
    if timeout := transport_options.get("visibility_timeout"):
        return float(timeout)
    if transport_options.get("predefined_queues"):
        return SQS_VISIBILITY_TIMEOUT_S
    return VISIBILITY_TIMEOUT_S


def _parse_seconds(conf: Any, setting: str, value: Any) -> float:
    duration_s = seconds(value)
    if isinstance(value, str):  # for example, from an environment variable
        with suppress(ValueError):
            duration_s = parse_duration(value)
    if not math.isfinite(duration_s):
        raise misconfigured(f"{setting} must be a number of seconds, a timedelta, or text such as '15s', not {value!r}", conf)
    return duration_s


def _reject_misspelt(conf: Any) -> None:
    """Raise `ImproperlyConfigured` for a near miss of the name of a setting that is not set.  Celery accepts every name."""
    prefix = prefixed(conf, "").lower()  # as in Django's CELERY_COORD_URL
    known = [name.removeprefix("coord_") for name in SETTINGS]  # with their common start, even coord_lease resembles coord_eager
    for setting in conf:
        if setting.isupper() and not setting.lower().startswith(prefix):
            continue  # it is one of Django's other settings
        name = setting.lower().removeprefix(prefix)
        if not name.startswith("coord_") or name in SETTINGS:
            continue
        matches = difflib.get_close_matches(name.removeprefix("coord_"), known, n=1, cutoff=_MISSPELLING_CUTOFF)
        if matches and conf.get(f"coord_{matches[0]}") is None:
            meant = real_name(conf, f"coord_{matches[0]}")
            raise ImproperlyConfigured(f"coord: the setting {setting} has no effect; did you mean {meant}?  If not, rename it")
