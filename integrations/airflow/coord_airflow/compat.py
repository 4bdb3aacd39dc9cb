"""Airflow names whose modules differ between its releases.  The rest of this package imports them from here.

A name is imported when it is first used, so that a DAG file loads no more of Airflow than it needs.

Rule: importing this module imports nothing of Airflow.  `get_provider_info` needs it, and Airflow may call that function before its
own import has ended.
"""

from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from airflow.sdk import BaseHook, TriggerRule, get_current_context
    from airflow.sdk.configuration import conf
    from airflow.sdk.exceptions import (
        AirflowException,
        AirflowFailException,
        AirflowNotFoundException,
        AirflowRescheduleException,
        AirflowSensorTimeout,
        AirflowSkipException,
        AirflowTaskTimeout,
        TaskDeferred,
    )
    from airflow.sdk.plugins_manager import AirflowPlugin
    from airflow.triggers.shared_stream import AdvanceItem, SharedStreamProducer

__all__ = [
    "AIRFLOW",
    "OPERATORS",
    "WATCHERS",
    "AdvanceItem",
    "AirflowException",
    "AirflowFailException",
    "AirflowNotFoundException",
    "AirflowPlugin",
    "AirflowRescheduleException",
    "AirflowSensorTimeout",
    "AirflowSkipException",
    "AirflowTaskTimeout",
    "BaseHook",
    "TriggerRule",
    "SharedStreamProducer",
    "TaskDeferred",
    "conf",
    "get_current_context",
    "require_operators",
]


def _installed_version() -> str:
    try:
        return version("apache-airflow-core")
    except PackageNotFoundError:  # Airflow 2 is a single distribution
        return version("apache-airflow")


#: The installed release of Airflow, such as (3, 1).
AIRFLOW = tuple(int(number) for number in _installed_version().split(".")[:2])

#: Minimum Airflow release for operators, sensors and triggers: the first whose triggers read a connection without blocking.
OPERATORS = (3, 1)
#: Minimum Airflow release for asset watchers: the first that notifies a trigger when its event is stored.
WATCHERS = (3, 3)

#: For each name that this module imports, the Airflow modules that may define it.  The module of the newest release is first.
_EXCEPTION_MODULES = ("airflow.sdk.exceptions", "airflow.exceptions")
_WATCHER_NAMES = ("AdvanceItem", "SharedStreamProducer")
_MODULES_BY_NAME = {
    **dict.fromkeys(_WATCHER_NAMES, ("airflow.triggers.shared_stream",)),
    "AirflowException": _EXCEPTION_MODULES,
    "AirflowFailException": _EXCEPTION_MODULES,
    "AirflowNotFoundException": _EXCEPTION_MODULES,
    "AirflowPlugin": ("airflow.sdk.plugins_manager", "airflow.plugins_manager"),
    "AirflowRescheduleException": _EXCEPTION_MODULES,
    "AirflowSensorTimeout": _EXCEPTION_MODULES,
    "AirflowSkipException": _EXCEPTION_MODULES,
    "AirflowTaskTimeout": _EXCEPTION_MODULES,
    "TriggerRule": ("airflow.sdk",),
    "BaseHook": ("airflow.sdk", "airflow.hooks.base"),
    "TaskDeferred": _EXCEPTION_MODULES,
    "conf": ("airflow.sdk.configuration", "airflow.configuration"),
    "get_current_context": ("airflow.sdk", "airflow.operators.python"),
}


if not TYPE_CHECKING:  # type checkers would accept any name if they saw `__getattr__`

    def __getattr__(name: str) -> Any:
        for home in _MODULES_BY_NAME.get(name, ()):
            try:
                found = getattr(import_module(home), name)
            except ModuleNotFoundError, AttributeError:
                continue
            globals()[name] = found
            return found
        if name in _WATCHER_NAMES:
            raise ImportError(
                f"coord's asset watchers need Airflow {_format_release(WATCHERS)}, and this is Airflow {_installed_version()}"
            )
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def require_operators() -> None:
    """Raise an `ImportError` that says what to use instead if this Airflow is too old for operators, sensors and triggers."""
    if AIRFLOW < OPERATORS:
        raise ImportError(
            f"coord's operators, sensors and triggers need Airflow {_format_release(OPERATORS)},"
            f" and this is Airflow {_installed_version()}:"
            " in a task, use `with CoordHook().lock(...)` from coord_airflow.hooks.coord"
        )


def _format_release(release: tuple[int, ...]) -> str:
    return ".".join(map(str, release))
