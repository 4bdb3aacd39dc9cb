"""The configuration of a worker, and how it differs from that of its predecessor: settings, options of tasks, and packages.

    /celery/apps/<app>/configuration-<digest of the queues>   DistributedValue, a `Configuration`

Workers with different queues are meant to differ, so each set of queues has its own value.

Rule: a text may be a secret.  So it is stored only if its option is known to have a name in it, and of a URL only the server.
"""

import dataclasses
import hashlib
import logging
import platform
import re
import time
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from importlib import metadata
from typing import Any

import msgspec

from coord_celery.adapter.app import settings_of
from coord_celery.cluster.paths import app_path
from coord_celery.watching.reports.outcomes import text_of
from coord_celery.worker.membership import Seconds, WorkerInfo
from coord_core import Client, errors

logger = logging.getLogger("coord.celery")

LEAF = "configuration-"
#: How often a worker reads its options again, because remote control can change them; and how long they are kept, in seconds.
READ_S, KEPT_S = 20.0, 30 * 86_400.0
#: The newest changes are kept.  Subjects that do not fit into `_BYTES_MAX` are left out.
CHANGES_MAX, _BYTES_MAX = 30, 128 * 1024
#: The subjects besides the names of tasks.
SETTINGS, PACKAGES = " settings", " packages"

_WORKER_OPTIONS = ("prefetch_multiplier", "max_tasks_per_child", "max_memory_per_child")
_TASK_OPTIONS = (
    *("acks_late", "autoretry_for", "default_retry_delay", "expires", "ignore_result", "max_retries", "priority", "queue"),
    *("rate_limit", "reject_on_worker_lost", "retry_backoff", "retry_backoff_max", "retry_kwargs", "serializer"),
    *("soft_time_limit", "time_limit"),
)
_HAS_NAMES = re.compile(r"(queue|exchange|routing_key|serializer|compression|rate_limit|timezone|content|prefix|_pool|_strategy)$")
_MAY_BE_SECRET = re.compile(r"pass|secret|token|auth|credential|(?<!routing)_key\b|^beat_schedule$", re.IGNORECASE)
_SERVER_URL = re.compile(r"([\w+]+://)(?:[^?]*@)?([\w.-]*(?::\d+)?(?:/[\w./-]*)?)(?:\?[^@]*)?")
_DEPTH_MAX = 3

#: By subject and name.
Options = dict[str, dict[str, str]]


class ChangedOption(msgspec.Struct, frozen=True):
    at: Seconds
    worker: str
    subject: str
    name: str
    #: "": it is not set.
    old: str
    new: str


class ChangedOptions(msgspec.Struct):
    """The part of a `Configuration` that is displayed."""

    changes: list[ChangedOption] = []


class Configuration(ChangedOptions):
    options: Options = {}

    def followed_by(self, options: Options, worker: str) -> Configuration:
        """A subject that only one of the two has, such as a new task, is no change."""
        now = round(time.time())
        changes = list[ChangedOption]()
        for subject in sorted(options.keys() & self.options.keys(), reverse=True):  # settings come last, so they are kept
            for name in sorted(self.options[subject] | options[subject]):
                old = _effective_value(self.options, subject, name)
                new = _effective_value(options, subject, name)
                if old != new:
                    changes.append(ChangedOption(now, worker, subject, name, old, new))
        return Configuration([*self.changes, *changes][-CHANGES_MAX:], options)


def _effective_value(options: Options, subject: str, name: str) -> str:
    """Return an option.  A task that does not set it has the value from the settings."""
    default = options.get(SETTINGS, {}).get(f"task_{name}", "")
    return options[subject].get(name, default)


class ConfigurationReport:
    """Stores the options of one worker."""

    def __init__(self, worker: Any, info: WorkerInfo) -> None:
        self._worker = worker
        self._info = info
        self._path = app_path(worker.app.main, LEAF + hashlib.sha256(ascii(info.queues).encode()).hexdigest()[:12])
        self._packages = dict[str, str]()
        self._stored: Options = {}
        #: When the options are next read, and when they are stored again although unchanged, by the monotonic clock.
        self._read_s = 0.0
        self._renew_s = 0.0

    def store_if_due(self, client: Callable[[], Client]) -> None:
        """Store the options if they have changed in this worker, or are about to expire."""
        if time.monotonic() < self._read_s:
            return
        self._read_s = time.monotonic() + READ_S
        try:
            self._packages = self._packages or _packages()
            options = _bounded({PACKAGES: self._packages} | options_of(self._worker, self._info))
        except Exception as error:  # noqa: BLE001 - the settings can be anything
            logger.debug("the worker's configuration is not known: %s", type(error).__name__)
            return
        if options == self._stored and time.monotonic() < self._renew_s:
            return
        try:
            if self._write(client(), options):
                self._stored = options
                self._renew_s = time.monotonic() + KEPT_S / 2
        except errors.CoordError as error:
            logger.debug("the worker's configuration is stored later: %s", error)

    def _write(self, client: Client, options: Options) -> bool:
        value = client.value(self._path)
        version, content = value.get() or (0, b"")
        try:
            configuration = msgspec.json.decode(content, type=Configuration)
        except msgspec.MsgspecError, UnicodeError:
            configuration = Configuration(options=options)

        if options != self._stored:
            configuration = configuration.followed_by(options, text_of(self._info.name))
        return value.compare_and_set(version, msgspec.json.encode(configuration), ttl=KEPT_S) is not None


def options_of(worker: Any, info: WorkerInfo) -> Options:
    """Return the settings, with the options of the command line; and the options in which each task differs from the default."""
    app = worker.app
    settings = settings_of(app) | {"worker_pool": info.pool, "worker_concurrency": info.concurrency}
    settings |= {f"worker_{name}": getattr(worker, name) for name in _WORKER_OPTIONS}
    settings |= {f"task_{name}": getattr(worker, name) for name in ("time_limit", "soft_time_limit")}
    settings = {name: value for name, value in settings.items() if value is not None}
    options = {SETTINGS: dict(_flattened("", settings))}

    defaults = {name: getattr(app.Task, name, None) for name in _TASK_OPTIONS}
    defaults |= {name: app.conf.get(setting) for name, setting in app.Task.from_config}
    for task_name, task in sorted(app.tasks.items()):
        overrides = {name: getattr(task, name) for name in _TASK_OPTIONS if getattr(task, name, None) != defaults[name]}
        task_options = dict(_flattened("", overrides))
        task_options.update(_guard_options(getattr(task, "coord_options", None)))
        options[text_of(task_name)] = task_options
    return options


def _guard_options(options: Any, prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield coord's options of a task or of a `Limit` that differ from their defaults."""
    if options is None:
        return
    for field in dataclasses.fields(options):
        if field.name == "limits":
            for limit in options.limits:
                yield from _guard_options(limit, prefix=f"limits.{limit.name}.")
        elif field.init and field.name != "name":
            value = getattr(options, field.name)
            if value != field.default:
                yield text_of(prefix + field.name), text_of(_shown(value, has_names=True))


def _flattened(name: str, value: object, depth: int = 0) -> Iterator[tuple[str, str]]:
    """Yield the dotted name and the text of each value in nested mappings, except for those that may be secret."""
    if _MAY_BE_SECRET.search(name) and not name.startswith("task_routes."):
        return
    if not isinstance(value, Mapping) or depth >= _DEPTH_MAX:
        yield text_of(name), text_of(_shown_option(name, value))
        return

    for key in value:
        if isinstance(key, str):
            dotted_name = f"{name}.{key}" if name else key
            yield from _flattened(dotted_name, value[key], depth + 1)


def _shown_option(name: str, value: object) -> str:
    if name in ("broker_url", "result_backend") and isinstance(value, str):
        url = _SERVER_URL.fullmatch(value)
        if url is not None:
            scheme, server = url.groups()
            return scheme + server
    return _shown(value, has_names=bool(_HAS_NAMES.search(name)))


def _shown(value: object, *, has_names: bool) -> str:
    """Return a value without secrets, and without what differs between processes."""
    if isinstance(value, timedelta):
        return f"{value.total_seconds():.10g}"
    if value is None or isinstance(value, int | float):
        return str(value)
    if has_names and isinstance(value, str):
        return str(value)
    if isinstance(value, list | tuple | set | frozenset):
        items = {_shown(item, has_names=has_names) for item in value}
        return f"[{', '.join(sorted(items))}]"
    return str(getattr(value, "__name__", "…"))


def _packages() -> dict[str, str]:
    versions = {"python": platform.python_version()}
    for distribution in metadata.distributions():
        fields = distribution.metadata
        if not fields:
            continue
        if "Name" in fields and "Version" in fields:
            versions.setdefault(text_of(fields["Name"]).lower(), text_of(fields["Version"]))
    return versions


def _bounded(options: Options) -> Options:
    """Return the subjects that fit into `_BYTES_MAX`."""
    kept = Options()
    bytes_left = _BYTES_MAX
    for subject, values in options.items():
        size = len(msgspec.json.encode({subject: values}))
        if size <= bytes_left:
            kept[subject] = values
            bytes_left -= size
    return kept
