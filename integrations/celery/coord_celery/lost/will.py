"""Writes the will of a run.  Every run pays for that, so it asks neither the cluster nor the result backend."""

import time
import zlib
from typing import Any
from uuid import UUID
from weakref import WeakKeyDictionary

import msgspec
from celery import Celery, Task
from celery.backends.rpc import RPCBackend

from coord_celery.adapter.tracer import ignores_result
from coord_celery.cluster.link import Role
from coord_celery.cluster.paths import lost_path
from coord_celery.config.settings import Settings
from coord_celery.definition.key_text import GLOBAL_KEY
from coord_celery.lost import followers
from coord_celery.lost.note import Note, SignedNote, Summary, bounded, signed_values, subject_of
from coord_celery.messages.headers import expiry_of, message_id_of, repeats_of
from coord_celery.messages.signing import Keyring, KeysUnusable
from coord_celery.messages.task_message import queue_of
from coord_celery.throttled_log import ThrottledLog
from coord_core.protocol.lost_runs import NOTE_BYTES_MAX, Will

_log = ThrottledLog()
_encode = msgspec.msgpack.Encoder().encode

#: Texts in a summary are cut after this many characters, so that it fits whatever they are.
_SHOWN_MAX = 100
#: The room that the followers leave for the rest of a note.
_REST_BYTES = 4096

#: For how many seconds the signing keys are not read again, and each app's keys with the time at which that ends.
_KEYS_S = 1.0
_keyrings: WeakKeyDictionary[Celery, tuple[float, Keyring]] = WeakKeyDictionary()


def will_of_run(task: Task, request: Any, key: str) -> Will | None:
    """Return the will of a guarded task that is about to run; None if it cannot have one.  `request`: its `Context`."""
    return _will_of(task, request, key, work=_work_of(task, request, key))


def will_of_step(task: Task, request: Any, workflow_path: str) -> Will | None:
    """Like `will_of_run`, for a step that holds nothing of its own.

    The members of a group do distinct work, so the success of one must not end the report of another.  Their arguments cannot tell
    them apart, because those change from one execution to the next.
    """
    return _will_of(task, request, workflow_path, work=f"{workflow_path} {_index_in_group(request)}")


def _index_in_group(request: Any) -> int | None:
    """If a member is a chain, only its last task has the index."""
    if request.group_index is not None:
        return _count(request.group_index)
    for successor in reversed(request.chain or ()):
        index: int | None = successor.get("options", {}).get("group_index")
        if index is not None:
            return index
    return None


def _will_of(task: Task, request: Any, key: str, *, work: str) -> Will | None:
    app = task.app
    settings: Settings = app.coord_link.settings
    place = lost_path(app.main)
    task_id = str(request.id)
    is_redelivered = is_redelivered_after_loss(task, request)
    summary = _encode(
        Summary(
            task=_shown(task.name),
            task_id=_shown(task_id),
            key=_shown(key),
            worker=_shown(request.hostname or ""),
            project=settings.project.text,
            started=time.time(),
            is_redelivered=is_redelivered,
            retries=_count(request.retries),
            repeats=_count(repeats_of(request.headers)),
        )
    )
    try:
        content = _encode(_note_of(task, request, is_redelivered=is_redelivered))
    except UnicodeError:
        content = b""
    keyring = _keyring_of(app)
    signature = keyring.sign(*signed_values(settings.namespace, place, summary, content)) if keyring.keys else b""
    note = _encode(SignedNote(content, signature))
    if not content or len(note) > NOTE_BYTES_MAX:
        _log.warning("Task %s gets no result if its worker dies, because coord cannot store its id", task.name)
        return None
    return Will(place, bounded(task_id), subject_of(task.name, work), summary, note)


def _work_of(task: Task, request: Any, key: str) -> str:
    """Return what a later run shares with this one if it does the same work.

    That is the key.  But if all calls share one key, as with a plain limit, they are distinct work unless they count as duplicates.
    """
    if key != GLOBAL_KEY or task.coord_options.rules.calls_are_duplicates:
        return key
    arguments = f"{getattr(request, 'argsrepr', '')} {getattr(request, 'kwargsrepr', '')}"
    return f"{key} {zlib.crc32(arguments.encode(errors='replace'))}"


def is_redelivered_after_loss(task: Task, request: Any) -> bool:
    """Whether the broker delivers the message again if this worker dies while the task runs.

    `retry_on_worker_lost` does not count: only a worker that outlives its pool process can send that retry.
    """
    link = task.app.coord_link
    if task.acks_late:
        is_kept = link.settings.redelivers
    else:
        # The pool `solo` acknowledges after the body.  RabbitMQ then delivers the message at once, and Redis only after an hour.
        is_kept = link.has_solo_pool and link.settings.uses_rabbitmq
    if not is_kept:
        return False
    return not _ends_with_worker(task.app, request)


def _ends_with_worker(app: Celery, request: Any) -> bool:
    """Whether the message's queue belongs to this worker, as that of a broadcast does."""
    delivery_info = request.delivery_info or {}
    queue = app.amqp.queues.get(queue_of(app, delivery_info) or delivery_info.get("routing_key"))
    if queue is None:
        return False
    if queue.no_ack:
        return True
    if app.coord_link.settings.uses_rabbitmq:
        return bool(queue.auto_delete or queue.exclusive)
    return bool(queue.exchange and queue.exchange.type == "fanout")


def _note_of(task: Task, request: Any, *, is_redelivered: bool) -> Note:
    app = task.app
    backend = task.backend
    expires = 0.0
    if is_redelivered and app.coord_link.settings.uses_rabbitmq:  # with other brokers, a worker gets the message and revokes it
        expires = expiry_of(request) or 0.0
    message_id = ""
    if app.coord_link.has_solo_pool and not is_redelivered:
        message_id = message_id_of(request) or ""

    encoded = b""
    may_fail = bool(expires) or not is_redelivered
    has_followers = may_fail and followers.has_any(vars(request))
    if has_followers:
        encoded = followers.encode(app, vars(request), NOTE_BYTES_MAX - _REST_BYTES)
    return Note(
        task=task.name,
        task_id=str(request.id),
        is_uuid=isinstance(request.id, UUID),
        stores_result=bool(task.store_errors_even_if_ignored or not ignores_result(task, request)),
        has_own_backend=backend is not app.backend,
        reply_to=str(request.reply_to or "") if isinstance(backend, RPCBackend) else "",
        expires=expires,
        message_id=message_id,
        followers=encoded,
        lacks_followers=has_followers and not encoded,
        is_in_pool_process=app.coord_link.role is Role.POOL_PROCESS,
    )


def _keyring_of(app: Celery) -> Keyring:
    """While the keys cannot be used, return the last ones, or none: the task must run."""
    until_s, keyring = _keyrings.get(app, (0.0, Keyring()))
    if time.monotonic() < until_s:
        return keyring
    try:
        keyring = Keyring.read(app)
    except KeysUnusable as error:
        _log.warning("tasks that are lost with this worker may get no result: %s", error)
    _keyrings[app] = time.monotonic() + _KEYS_S, keyring
    return keyring


def _shown(text: str) -> str:
    return text[:_SHOWN_MAX].encode(errors="replace").decode()


def _count(value: object) -> int:
    """A message of another program can have anything in its headers."""
    return value if isinstance(value, int) and 0 <= value < 2**32 else 0
