"""The reference has every public name, and the public names include every type that they return.

If a test names something new: list it in docs/reference.toml if it is meant for users, and otherwise give it a private name.
"""

from collections.abc import Iterator
from importlib import import_module
from typing import Any

import griffe
import pytest

from scripts import command_reference, reference
from scripts.public_api import PACKAGES, ROOT, find, members_of, pages, sources, types_in
from tests.released.modules import all_modules, is_public

# One process runs all, because it takes seconds to read the sources.
pytestmark = pytest.mark.xdist_group("reference")

#: Members that a base class of Python, Celery or Airflow defines and documents.
OVERRIDES = {
    "coord_core": "send throw",
    "coord_celery": "abstract args bind consume on_bound process replace retry signature_from_request",
    "coord_airflow": """
        conn_name_attr conn_type create_shared_stream_producer default_conn_name execute execute_complete filter_shared_stream
        hook_name is_setup leaves on_kill operator_extra_links partial poke pre_execute prepare_template resume_execution roots run
        serialize set_downstream set_upstream shared_stream_key template_fields test_connection update_relative
    """,
}
#: Members that only the package's own modules use.
INTERNAL = {"coord_celery": "coord_internals holds_until_end rules"}
#: Modules and names that are public only because Airflow loads them by name.  DAGs do not import them.
LOADED_BY_AIRFLOW = (
    *("get_provider_info", "hooks.coord.url_of", "links", "plugins", "queues", "triggers.keeper", "triggers.leader"),
    *("triggers.lock", "triggers.semaphore", "triggers.topic", "triggers.watch.RANGE_MAX", "triggers.watch.Ranges"),
)
#: These classes do not exist at run time.
ONLY_FOR_TYPE_CHECKERS = "coord_celery.tasks.typed."
#: Special methods whose results programs get through `with`, `for` and `await`.
SYNTAX = ("__enter__", "__aenter__", "__iter__", "__next__", "__aiter__", "__anext__", "__await__", "__call__")


def listed() -> dict[str, list[str]]:
    return {path: members for page in pages() for path, members in page.names.items()}


def public_names() -> Iterator[str]:
    """Yield the import path of each name that programs import."""
    yield from (f"coord_core.{name}" for name in import_module("coord_core").__all__)
    loaded = tuple(f"coord_airflow.{name}" for name in LOADED_BY_AIRFLOW)
    for module in (sources()[name] for package in PACKAGES for name in all_modules(package) if is_public(name)):
        defined = [name for name, each in module.members.items() if not (each.is_alias or each.is_module or name[0] == "_")]
        paths = (f"{module.path}.{name}" for name in module.exports or defined if name != "logger")
        yield from (path for path in paths if not path.startswith(loaded))


def missing_members(path: str) -> set[str]:
    """Return the public members of a class that the reference does not show."""
    kind = find(path)
    shown = {*listed()[path], *OVERRIDES.get(kind.package.name, "").split(), *INTERNAL.get(kind.package.name, "").split()}
    if any(base.path == "coord_core.errors.CoordError" for base in kind.mro()):  # errors show each member once, in the base class
        bases = {base.path for base in kind.mro()}
        shown.update(*(members for other, members in listed().items() if find(other).path in bases))
    if kind.package.name == "coord_airflow":  # operators keep their arguments as attributes, for templates
        shown.update(parameter.name for each in (kind, *kind.mro()) for parameter in each.parameters)
    return {name for name in members_of(path) if name[0] != "_"} - shown


def exposed_types(thing: Any) -> Iterator[Any]:
    """Yield the types that a function returns or passes to a callback, or that an attribute has."""
    if not thing.is_function:
        yield from types_in(getattr(thing, "annotation", None))
        return
    yield from types_in(thing.returns)
    for parameter in thing.parameters:
        if str(parameter.annotation).startswith("Callable[["):
            yield from types_in(parameter.annotation)


def is_named_type(thing: Any) -> bool:
    """False for type variables and aliases."""
    return thing.is_class or str(getattr(thing, "value", "")).startswith("NewType(")


def test_reference_lists_exactly_the_public_names():
    public = {find(path).path: path for path in public_names()}
    shown = {find(path).path for path in listed()}
    assert sorted(path for definition, path in public.items() if definition not in shown) == []
    assert sorted(shown - public.keys()) == []


def test_reference_lists_exactly_the_public_members():
    classes = [path for path in listed() if find(path).is_class]
    assert {path: missing for path in classes if (missing := missing_members(path))} == {}
    assert [f"{path}.{name}" for path in classes for name in listed()[path] if name not in {"__init__", *members_of(path)}] == []


def test_listed_names_and_methods_have_docstrings():
    things = {path: find(path) for path in listed()}
    methods = {f"{path}.{name}": members_of(path)[name] for path, names in listed().items() for name in names if name[0] != "_"}
    things |= {path: member for path, member in methods.items() if member.is_function}
    assert [path for path, thing in things.items() if not thing.docstring] == []


def test_types_that_public_names_return_are_public():
    public = {find(path).path for path in listed()}
    things = {path: find(path) for path in listed()}
    for path, names in listed().items():
        things |= {f"{path}.{name}": member for name, member in members_of(path).items() if name in (*names, *SYNTAX)}
    hidden = {
        (path, kind.path)
        for path, thing in things.items()
        for kind in exposed_types(thing)
        if is_named_type(kind) and kind.path not in public and not kind.path.startswith(ONLY_FOR_TYPE_CHECKERS)
    }
    assert sorted(hidden) == []


def test_new_method_is_missing_from_the_reference(monkeypatch: pytest.MonkeyPatch):
    lock = find("coord_core.DistributedLock")
    monkeypatch.setitem(lock.members, "plumbing", griffe.Function("plumbing", parent=lock))
    assert missing_members("coord_core.DistributedLock") == {"plumbing"}


def test_pages_name_existing_guides():
    assert [page.guide for page in pages() if not (ROOT / page.guide).exists()] == []


def test_page_of_the_client_starts_with_locks():
    text = reference.files()["python/client.md"]
    assert text.index("::: coord_core.Client.lock\n") < text.index("::: coord_core.Client.list_sessions\n")


def test_reference_of_commands_has_options_examples_and_subcommands():
    found = {page.title: page.text for page in command_reference.pages()}
    assert "`--no-wait`" in found["coord lock"]
    assert "\ncoord lock /jobs/nightly -- ./backup.sh --full\n" in found["coord lock"]
    assert "## celery coord beat add\n" in found["celery coord"]
