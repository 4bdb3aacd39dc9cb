"""Names of Airflow that have other modules in other releases.  The rest of this package imports them from here.

A name is imported when it is first used, so that a DAG file loads no more of Airflow than it needs.

Rule: importing this module imports nothing of Airflow.  `get_provider_info` needs it, and Airflow may call that function before its
own import has ended.
"""

from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from airflow.models.xcom import XComModel
    from airflow.sdk import BaseHook, TriggerRule, get_current_context
    from airflow.sdk.configuration import conf
    from airflow.sdk.definitions._internal.contextmanager import DagContext, TaskGroupContext
    from airflow.sdk.definitions._internal.mixins import DependencyMixin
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
    from airflow.utils.session import create_session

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
    "DagContext",
    "DependencyMixin",
    "TaskGroupContext",
    "TriggerRule",
    "XComModel",
    "SharedStreamProducer",
    "TaskDeferred",
    "conf",
    "create_session",
    "get_current_context",
    "require_operators",
]


def _installed() -> str:
    try:
        return version("apache-airflow-core")
    except PackageNotFoundError:  # Airflow 2 is one package
        return version("apache-airflow")


#: The installed release of Airflow, such as (3, 1).
AIRFLOW = tuple(int(number) for number in _installed().split(".")[:2])

#: Operators, sensors and triggers need this release, the first whose triggers can read a connection without blocking the others.
OPERATORS = (3, 1)
#: Asset watchers need this release, the first that tells a trigger when its event is stored.
WATCHERS = (3, 3)

#: The modules in which a name may be, that of the newest release first.
_EXCEPTIONS = ("airflow.sdk.exceptions", "airflow.exceptions")
_OF_WATCHERS = ("AdvanceItem", "SharedStreamProducer")
_HOMES = {
    **dict.fromkeys(_OF_WATCHERS, ("airflow.triggers.shared_stream",)),
    "AirflowException": _EXCEPTIONS,
    "AirflowFailException": _EXCEPTIONS,
    "AirflowNotFoundException": _EXCEPTIONS,
    "AirflowPlugin": ("airflow.sdk.plugins_manager", "airflow.plugins_manager"),
    "AirflowRescheduleException": _EXCEPTIONS,
    "AirflowSensorTimeout": _EXCEPTIONS,
    "AirflowSkipException": _EXCEPTIONS,
    "AirflowTaskTimeout": _EXCEPTIONS,
    "DagContext": ("airflow.sdk.definitions._internal.contextmanager",),
    "DependencyMixin": ("airflow.sdk.definitions._internal.mixins",),
    "TaskGroupContext": ("airflow.sdk.definitions._internal.contextmanager",),
    "TriggerRule": ("airflow.sdk",),
    "XComModel": ("airflow.models.xcom",),
    "BaseHook": ("airflow.sdk", "airflow.hooks.base"),
    "TaskDeferred": _EXCEPTIONS,
    "conf": ("airflow.sdk.configuration", "airflow.configuration"),
    "create_session": ("airflow.utils.session",),
    "get_current_context": ("airflow.sdk", "airflow.operators.python"),
}


if not TYPE_CHECKING:  # with it, type checkers would accept every name

    def __getattr__(name: str) -> Any:
        for home in _HOMES.get(name, ()):
            try:
                found = getattr(import_module(home), name)
            except (ModuleNotFoundError, AttributeError):
                continue
            globals()[name] = found
            return found
        if name in _OF_WATCHERS:
            raise ImportError(f"coord's asset watchers need Airflow {_text(WATCHERS)}, and this is Airflow {_installed()}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def require_operators() -> None:
    """Raise an `ImportError` that says what to use instead if this Airflow is too old for operators, sensors and triggers."""
    if AIRFLOW < OPERATORS:
        raise ImportError(
            f"coord's operators, sensors and triggers need Airflow {_text(OPERATORS)}, and this is Airflow {_installed()}:"
            " in a task, use `with CoordHook().lock(...)` from coord_airflow.hooks.coord"
        )


def _text(release: tuple[int, ...]) -> str:
    return ".".join(map(str, release))
