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
from coord_celery.paths import app_path
from coord_celery.reports.outcomes import text_of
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

    def followed_by(self, options: Options, worker: str) -> "Configuration":
        """A subject that only one of the two has, such as a new task, is no change."""
        now, changes = round(time.time()), list[ChangedOption]()
        for subject in sorted(options.keys() & self.options.keys(), reverse=True):  # settings come last, so they are kept
            for name in sorted(self.options[subject] | options[subject]):
                # A task without an option has that of the settings.
                old, new = (
                    each[subject].get(name, each.get(SETTINGS, {}).get(f"task_{name}", "")) for each in (self.options, options)
                )
                if old != new:
                    changes.append(ChangedOption(now, worker, subject, name, old, new))
        return Configuration([*self.changes, *changes][-CHANGES_MAX:], options)


class ConfigurationReport:
    """Stores the options of one worker."""

    def __init__(self, worker: Any, info: WorkerInfo) -> None:
        self._worker, self._info = worker, info
        self._path = app_path(worker.app.main, LEAF + hashlib.sha256(ascii(info.queues).encode()).hexdigest()[:12])
        self._packages = dict[str, str]()
        self._stored: Options = {}
        self._read_s, self._renew_s = 0.0, 0.0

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
                self._stored, self._renew_s = options, time.monotonic() + KEPT_S / 2
        except errors.CoordError as error:
            logger.debug("the worker's configuration is stored later: %s", error)

    def _write(self, client: Client, options: Options) -> bool:
        value = client.value(self._path)
        stored = value.get()
        try:
            found = msgspec.json.decode(stored.value if stored else b"", type=Configuration)
        except (msgspec.MsgspecError, UnicodeError):
            found = Configuration(options=options)
        if options != self._stored:
            found = found.followed_by(options, text_of(self._info.name))
        return value.compare_and_set(stored.version if stored else 0, msgspec.json.encode(found), ttl=KEPT_S) is not None


def options_of(worker: Any, info: WorkerInfo) -> Options:
    """Return the settings, with the options of the command line; and the options in which each task differs from the default."""
    app = worker.app
    settings = settings_of(app) | {"worker_pool": info.pool, "worker_concurrency": info.concurrency}
    settings |= {f"worker_{name}": getattr(worker, name) for name in _WORKER_OPTIONS}
    settings |= {f"task_{name}": getattr(worker, name) for name in ("time_limit", "soft_time_limit")}
    found = {SETTINGS: dict(_flattened("", {name: value for name, value in settings.items() if value is not None}))}
    usual = {name: getattr(app.Task, name, None) for name in _TASK_OPTIONS}
    usual |= {name: app.conf.get(setting) for name, setting in app.Task.from_config}
    for name, task in sorted(app.tasks.items()):
        own = {each: getattr(task, each) for each in _TASK_OPTIONS if getattr(task, each, None) != usual[each]}
        found[text_of(name)] = dict(_flattened("", own)) | dict(_guard_options(getattr(task, "coord_options", None)))
    return found


def _guard_options(options: Any, prefix: str = "") -> Iterator[tuple[str, str]]:
    for field in dataclasses.fields(options) if options is not None else ():
        if field.name == "limits":
            yield from (each for limit in options.limits for each in _guard_options(limit, f"limits.{limit.name}."))
        elif field.init and field.name != "name" and (value := getattr(options, field.name)) != field.default:
            yield text_of(prefix + field.name), text_of(_shown(value, has_names=True))


def _flattened(name: str, value: object, depth: int = 0) -> Iterator[tuple[str, str]]:
    if _MAY_BE_SECRET.search(name) and not name.startswith("task_routes."):
        return
    if isinstance(value, Mapping) and depth < _DEPTH_MAX:
        for key in (key for key in value if isinstance(key, str)):
            yield from _flattened(f"{name}.{key}" if name else key, value[key], depth + 1)
    elif name in ("broker_url", "result_backend") and isinstance(value, str) and (url := _SERVER_URL.fullmatch(value)):
        yield name, text_of(url[1] + url[2])
    else:
        yield text_of(name), text_of(_shown(value, has_names=bool(_HAS_NAMES.search(name))))


def _shown(value: object, *, has_names: bool) -> str:
    """Return a value without secrets, and without what differs between processes."""
    if isinstance(value, timedelta):
        return f"{value.total_seconds():.10g}"
    if value is None or isinstance(value, int | float) or (has_names and isinstance(value, str)):
        return str(value)
    if isinstance(value, list | tuple | set | frozenset):
        return f"[{', '.join(sorted({_shown(each, has_names=has_names) for each in value}))}]"
    return str(getattr(value, "__name__", "…"))


def _packages() -> dict[str, str]:
    found = {"python": platform.python_version()}
    for fields in (each.metadata for each in metadata.distributions()):
        if fields and "Name" in fields and "Version" in fields:
            found.setdefault(text_of(fields["Name"]).lower(), text_of(fields["Version"]))
    return found


def _bounded(options: Options) -> Options:
    kept, left = Options(), _BYTES_MAX
    for subject, own in options.items():
        if (size := len(msgspec.json.encode({subject: own}))) <= left:
            kept[subject], left = own, left - size
    return kept
