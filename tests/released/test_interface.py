"""What counts as a break of a released interface, and what does not."""

import pytest

from tests.released.interface import command_complaints, complaints, in_reference
from tests.released.routes import described


@pytest.mark.parametrize(
    ("was", "now", "complaint"),
    [
        ("m.f()", "m.g()", "m.f is gone"),
        ("m.f(a)", "m.f()", "m.f: argument a is gone"),
        ("m.f(a=...)", "m.f(a)", "m.f: argument a has no default any more"),
        ("m.f(a, b)", "m.f(b, a)", "m.f: argument a cannot be given by its place any more"),
        ("m.f(a)", "m.f(*, a)", "m.f: argument a cannot be given by its place any more"),
        ("m.f(a)", "m.f(a, /)", "m.f: argument a cannot be given by its name any more"),
        ("m.f(a)", "m.f(a, b)", "m.f: the new argument b has no default"),
        ("m.f(**more)", "m.f()", "m.f: further arguments (**more) are not taken any more"),
        ("m.f()", "async m.f()", "m.f is to be awaited"),
        ("m.f()", "m.f", "m.f cannot be called any more"),
        ("m.LockLost(why) < LostError, CoordError", "m.LockLost(why) < CoordError", "m.LockLost is no LostError any more"),
    ],
)
def test_removed_or_newly_required_names_are_breaking_changes(was: str, now: str, complaint: str) -> None:
    assert complaint in complaints([was], [now])


@pytest.mark.parametrize(
    ("was", "now"),
    [
        ("m.f(a)", "m.f(a, b=..., *, c=...)"),
        ("m.f(a)", "m.f(a=...)"),
        ("m.f(*, a)", "m.f(a)"),
        ("m.f(a)", "m.f(a, **more)"),
        ("m.LostError(why)", "m.LostError(why) < CoordError"),
    ],
)
def test_new_optional_names_are_not_breaking_changes(was: str, now: str) -> None:
    assert complaints([was], [now, "m.new()"]) == []


@pytest.mark.more
def test_record_has_only_the_names_that_the_reference_shows() -> None:
    shown = ["coord_core.Client.lock(path)", "coord_core.Client.__enter__()", "coord_core.errors.LockLost < LostError"]
    assert in_reference([*shown, "coord_core.Client.plumbing()", "coord_celery.SingletonTask.on_bound(app)"]) == shown


def test_removed_commands_and_removed_or_newly_required_options_are_breaking_changes() -> None:
    was = ["coord lock: --ttl --wait <name>!", "coord old:"]
    now = ["coord lock: --force! --ttl <name>!", "coord new:"]
    assert command_complaints(was, now) == [
        "coord lock: --wait is gone",
        "coord lock: --force must be given now",
        "coord old is gone",
    ]


def _make_openapi_document(method="post", option="ttl", required=False, values=("read", "write"), field="token", kind="integer"):
    parameters = [{"name": option, "required": required, "schema": {"enum": values}}]
    operation = {"operationId": "take", "parameters": parameters, "responses": {"204": {}}}
    schemas = {"Held": {"properties": {field: {"type": kind}}}}
    return [*described({"paths": {"/locks": {method: operation}}, "components": {"schemas": schemas}})]


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        ({"method": "put"}, "console POST /api/v1/locks is gone"),
        ({"option": "time"}, "console POST /api/v1/locks: ttl is gone"),
        ({"required": True}, "console POST /api/v1/locks: ttl must be given now"),
        ({"values": ["read"]}, "console POST /api/v1/locks: ttl=write is gone"),
        ({"field": "number"}, "answer Held: token is gone"),
        ({"kind": "string"}, "answer Held: token=integer is gone"),
    ],
)
def test_removed_or_newly_required_http_parts_are_breaking_changes(change: dict[str, object], complaint: str) -> None:
    assert complaint in command_complaints(_make_openapi_document(), _make_openapi_document(**change))
