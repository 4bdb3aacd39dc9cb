"""Which modules are public: all but those that `INTERNAL` lists.  So a new module is recorded unless somebody decides otherwise."""

from fnmatch import fnmatchcase
from importlib.util import find_spec
from pathlib import Path

PACKAGES = ("coord_core", "coord_celery", "coord_airflow", "coord_tooz")
#: The Airflow provider needs Airflow, which has an environment of its own.
_PROVIDER = "coord_airflow"

#: By package: modules that programs don't import and that no stored data names.  `name.*` stands for all modules below `name`.
INTERNAL = {
    "coord_core": """
        access access.* cli cli.* client client.* config config.* console console.* embedded embedded.* exports fencing.*
        health health.* machine machine.* protocol protocol.* raft raft.* replica replica.* server server.* storage storage.*
        system system.* testing.proxies text types typos wire wire.*
    """,
    "coord_celery": """
        adapter adapter.* app beat.* bootsteps brokers brokers.* callbacks cluster cluster.* commands.* config config.* definition
        definition.* events.bootsteps events.buffer events.calling events.calls events.consumers events.details
        events.dispatcher events.event_types events.handlers events.logs events.recorder events.records
        events.handover events.losses events.settings lost lost.* messages messages.* pool pool.* publishing.*
        pending pending.* reservations reservations.* running.*
        tasks.* throttled_log waiting.* watching watching.* worker.* workflows workflows.*
    """,
    "coord_airflow": """
        child_process default_args guard hold_limit holding hooks.connection internals intervals leader_check mapping mark_guard
        operators.keeper operators.release parsing plugins.overview plugins.page plugins.pauses plugins.run_links
        runs runs.* section_end sensors.base sensors.candidacy sensors.holding sensors.topic_group session standby stopper stubs
        templates triggers.base triggers.holding triggers.renewing twins watchers
    """,
    "coord_tooz": "errors groups names",
}


def all_modules(package: str) -> list[str]:
    """Return the name of each module of the package, without importing any."""
    spec = find_spec(package)
    assert spec is not None
    assert spec.origin is not None
    home = Path(spec.origin).parent
    names = (".".join(path.relative_to(home.parent).with_suffix("").parts) for path in home.rglob("*.py"))
    return sorted(name.removesuffix(".__init__") for name in names)


def is_public(module: str) -> bool:
    package, _, name = module.partition(".")
    return not any(fnmatchcase(name, pattern) for pattern in INTERNAL[package].split())


def public_modules(*, airflow: bool = False) -> list[str]:
    """Return the public modules of the Airflow provider, or those of all other packages."""
    packages = [package for package in PACKAGES if (package == _PROVIDER) == airflow]
    return [module for package in packages for module in all_modules(package) if is_public(module)]
