"""A message from the cluster runs only if an app with the same key has signed it for the same location."""

import os
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from celery import Celery
from celery.concurrency import solo
from celery.exceptions import ImproperlyConfigured
from coord_celery import init_app
from coord_celery.beat.scheduler import Scheduler
from coord_celery.bootsteps import CoordStep
from coord_celery.messages.headers import PARKED_HEADER
from coord_celery.messages.signing import Keyring, KeysUnusable, warn_of_unsigned
from coord_celery.messages.task_message import TaskMessage
from coord_celery.waiting.parking import Location, TaskRefused, check_signature, decode_message, encode_message

from coord_core import errors

OLD, NEW = "o" * 32, "n" * 64
PLACE = Location("/shop/celery/apps/shop/waiting", "/lock", "task-1")
PARCEL = TaskMessage(
    b"[[7], {}, {}]", {"task": "shop.pay", "id": "task-1", PARKED_HEADER: "n1 ok /lock"}, {"routing_key": "celery"}
)


class Unsigned(msgspec.Struct, array_like=True, frozen=True):
    """A stored message without a signature."""

    body: bytes
    headers: dict[str, object]
    options: dict[str, object]


def keyring(**settings):
    app = Celery("shop", set_as_current=False)
    app.conf.update(settings)
    return Keyring.read(app)


def test_signed_task_is_accepted_where_it_was_parked():
    message = encode_message(PARCEL, keyring(coord_signing_key=NEW), PLACE)
    check_signature(message, keyring(coord_signing_key=NEW), PLACE)
    assert decode_message(message) == PARCEL


@pytest.mark.parametrize("field", ["parking_lot", "key", "id"])
def test_signature_is_rejected_if_the_task_is_moved_elsewhere(field):
    message = encode_message(PARCEL, Keyring((NEW,)), PLACE)
    with pytest.raises(TaskRefused, match="does not match: it was changed or moved"):
        check_signature(message, Keyring((NEW,)), replace(PLACE, **{field: "/other"}))


@pytest.mark.parametrize(
    "change",
    [{"body": b"[[8], {}, {}]"}, {"headers": {**PARCEL.headers, "task": "shop.refund"}}, {"options": {"routing_key": "admin"}}],
    ids=lambda change: next(iter(change)),
)
def test_tampered_message_fails_the_signature_check(change):
    signature = msgspec.msgpack.decode(encode_message(PARCEL, Keyring((NEW,)), PLACE))[3]
    forged = msgspec.msgpack.encode([*msgspec.structs.astuple(msgspec.structs.replace(PARCEL, **change)), signature])
    with pytest.raises(TaskRefused, match="does not match"):
        check_signature(forged, Keyring((NEW,)), PLACE)


def test_unsigned_task_is_accepted_only_without_a_signing_key_or_with_coord_accept_unsigned():
    message = encode_message(PARCEL, Keyring(), PLACE)
    check_signature(message, keyring(), PLACE)
    check_signature(message, keyring(coord_signing_key=NEW, coord_accept_unsigned=True), PLACE)
    with pytest.raises(TaskRefused, match="it is not signed"):
        check_signature(message, keyring(coord_signing_key=NEW), PLACE)


def test_signing_key_can_be_rotated_in_steps():
    """The first key signs, and all are accepted: workers with the old list and with the new one understand each other."""
    before, between, after = Keyring((OLD,)), Keyring((OLD, NEW)), Keyring((NEW, OLD))
    for signing, checking in ((before, between), (between, before), (between, after), (after, between)):
        check_signature(encode_message(PARCEL, signing, PLACE), checking, PLACE)
    with pytest.raises(TaskRefused, match="or signed with another key"):
        check_signature(encode_message(PARCEL, before, PLACE), Keyring((NEW,)), PLACE)


def test_signature_is_only_appended_so_that_workers_without_a_key_run_the_task():
    unsigned = encode_message(PARCEL, Keyring(), PLACE)
    assert unsigned == msgspec.msgpack.encode(Unsigned(PARCEL.body, PARCEL.headers, PARCEL.options))
    for message in (unsigned, encode_message(PARCEL, Keyring((NEW,)), PLACE)):
        assert msgspec.msgpack.decode(message, type=Unsigned) == Unsigned(PARCEL.body, PARCEL.headers, PARCEL.options)
        check_signature(message, Keyring(), PLACE)


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"no message",
        b"\x91" * 100_000,
        msgspec.msgpack.encode([b"", {}]),
        msgspec.msgpack.encode([1, 2, 3]),
        msgspec.msgpack.encode([b"", {"task": "t"}, {}]),
        msgspec.msgpack.encode([b"", {PARKED_HEADER: "n ok k"}, {"retry": True}]),
        msgspec.msgpack.encode([b"", {PARKED_HEADER: "n ok k"}, {"headers": {}}]),
    ],
)
def test_message_that_cannot_be_read_is_refused(message):
    with pytest.raises(TaskRefused, match="cannot be read"):
        decode_message(message)


@pytest.mark.parametrize(
    ("headers", "options", "body"),
    [
        ({"id": [1]}, {}, b"[[], {}, {}]"),
        ({"task": 1}, {}, b"[[], {}, {}]"),
        ({"timelimit": 5}, {}, b"[[], {}, {}]"),
        ({"stamped_headers": 5}, {}, b"[[], {}, {}]"),
        ({}, {"content_encoding": 7}, b"[[], {}, {}]"),
        ({}, {"content_type": "application/json"}, b"7"),
        ({}, {"content_type": "application/json"}, b"[[]]"),
        ({}, {"content_type": "application/json"}, b"[" * 100_000),
    ],
)
def test_message_that_would_crash_celerys_workers_is_refused(headers, options, body):
    """One worker after the other gets such a message, and exits with a `TypeError`."""
    with pytest.raises(TaskRefused, match="cannot be read"):
        decode_message(encode_message(TaskMessage(body, {**PARCEL.headers, **headers}, options), Keyring(), PLACE))


def test_message_of_celerys_former_format_is_accepted():
    """With `task_protocol = 1`, everything is in the body."""
    message = TaskMessage(b'{"task": "shop.pay", "id": "x"}', {PARKED_HEADER: "n ok k"}, {"content_type": "application/json"})
    assert decode_message(encode_message(message, Keyring(), PLACE)) == message


def test_keys_in_a_file_are_read_at_each_use(tmp_path):
    app, file = Celery("shop", set_as_current=False), tmp_path / "keys"
    app.conf.coord_signing_key_file = str(file)
    file.write_text(f"{OLD}\n")
    assert Keyring.read(app).keys == (OLD,)
    file.write_text(f"{NEW}\n\n{OLD}\n")
    assert Keyring.read(app).keys == (NEW, OLD)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"coord_signing_key": "short"}, "at least 32 characters, not 5; make a key with `openssl rand -hex 32`"),
        ({"coord_signing_key": [NEW, 7]}, "must be text, not int"),
        ({"coord_signing_key": NEW, "coord_signing_key_file": "keys"}, "exclude each other"),
        ({"coord_signing_key_file": "/nowhere/keys"}, "coord_signing_key_file cannot be read"),
        ({"coord_signing_key_file": os.devnull}, "at least 32 characters, not 0"),
    ],
    ids=str,
)
def test_unusable_keys_are_reported(settings, message):
    """A starting worker exits with the error.  A running one treats it as an error of the cluster, so no task is lost."""
    with pytest.raises(KeysUnusable, match=message) as caught:
        keyring(**settings)
    assert isinstance(caught.value, ImproperlyConfigured)
    assert isinstance(caught.value, errors.Unavailable)


def test_reports_of_celery_do_not_show_the_key():
    app = Celery("shop", set_as_current=False)
    app.conf.coord_signing_key = NEW
    assert NEW not in app.bugreport() + app.conf.humanize() + repr(Keyring.read(app))


@pytest.mark.parametrize(
    ("settings", "lines"),
    [
        ({"coord_url": "coord://s3cret@h1,h2/shop"}, 1),
        ({"coord_url": "coord://s3cret@h1,h2/shop", "coord_signing_key": NEW}, 0),
        ({"coord_url": "coord://127.0.0.1,localhost/shop"}, 0),
        ({"coord_url": "coord+embedded:///var/shop"}, 0),
    ],
    ids=str,
)
def test_worker_warns_about_unsigned_tasks_if_others_can_reach_the_cluster(settings, lines, caplog):
    app = init_app(Celery("shop", set_as_current=False))
    app.conf.update(settings)
    warn_of_unsigned(app)
    assert len(caplog.records) == lines
    assert all("set coord_signing_key" in record.message for record in caplog.records)


def test_worker_and_beat_warn_about_unsigned_messages_at_startup(monkeypatch, caplog):
    app = init_app(Celery("shop", set_as_current=False))
    app.conf.coord_url = "coord://h1/shop"
    worker = SimpleNamespace(optimization="default", pool_cls=solo.TaskPool, app=app, hub=None, use_eventloop=False)
    worker.hostname, worker.concurrency = "celery@h1", 1
    worker.time_limit = worker.soft_time_limit = None
    CoordStep(worker).start(worker)  # this bootstep does not connect yet; the next one does
    monkeypatch.setattr("coord_celery.beat.scheduler.BeatElection", Mock())
    Scheduler(app)
    assert [record.levelname for record in caplog.records if "coord_signing_key" in record.message] == ["WARNING"] * 2
