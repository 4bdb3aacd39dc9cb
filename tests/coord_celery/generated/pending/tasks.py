"""The Celery app.  As a program, it waits for a key's name and a call's number, makes that call, and is killed.

The lines of a key's log:

    the caller   made; published, if the caller itself gives the broker a message; then returned or raised
    the player   purging and purged; killing (with the pids) and killed; starved
    a worker     received, prerun, body, left, postrun; callback
"""

import base64
import contextlib
import json
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import kombu
from celery import Celery, signals
from coord_celery import init_app, singleton_task
from coord_celery.pending import dispatcher, duplicate, probes

from coord_core.protocol.parking import MESSAGE_BYTES_MAX
from tests.coord_celery.generated.history import Log
from tests.coord_celery.generated.pending.scenario import TASKS, Key, generate, setup_of
from tests.coord_celery.generated.tasks import RecordingBackend

#: The environment variable with the arguments of `make_app`, as JSON.  It is set in workers and in killed publishers.
VARIABLE = "GENERATED_PENDING_APP"

_SHORT_LOST_S = 2.0
#: Compression does not make this small enough for the cluster.
_LARGE_ARGUMENT = base64.b64encode(random.Random(0).randbytes(MESSAGE_BYTES_MAX)).decode()

#: `sending`: the log and the call that the thread is making.
_thread = threading.local()


def make_app(seed: int, directory: str, broker: str, results: str, coord_url: str) -> Celery:
    name = Path(directory).name
    app = init_app(Celery("pending", set_as_current=VARIABLE in os.environ))
    app.conf.update(
        broker_url=broker,
        broker_transport_options={"global_keyprefix": name} if setup_of(seed).broker == "redis" else {"confirm_publish": True},
        broker_pool_limit=100,
        result_backend=f"{RecordingBackend.__module__}:RecordingBackend+{results.removeprefix('redis+')}",
        result_backend_thread_safe=True,
        task_default_queue=name,
        control_exchange=name,
        worker_prefetch_multiplier=1,
        coord_url=f"{coord_url.rstrip('/')}/{name}?timeout=60s",
        coord_session_ttl=8,
        coord_lease_margin=1,
        coord_redeliver_after=10 if setup_of(seed).broker == "redis" else None,
    )
    app.directory = Path(directory)

    def run(self, key, number, run_s, padding=""):
        log = log_of(app, key)
        log.write("body", number, task_id=self.request.id)
        time.sleep(run_s)
        log.write("left", number, task_id=self.request.id)
        return number

    def callback(value, key, number):
        log_of(app, key).write("callback", number, detail=value)

    def block(until_s):
        time.sleep(max(0, until_s - time.time()))

    for task, options in TASKS.items():
        singleton_task(app, name=task, shared=False, bind=True, unique_on=("key",), **options)(run)
    app.task(name="callback", shared=False, ignore_result=True)(callback)
    app.task(name="block", shared=False, ignore_result=True)(block)
    app.finalize()
    return app


def log_of(app: Celery, key: str) -> Log:
    return Log(app.directory / f"{key}.log")


def make_call(app: Celery, key: Key, number: int) -> None:
    call, log = key.call(number), log_of(app, key.name)
    options: dict[str, Any] = {"countdown": call.countdown, "expires": call.expires}
    if call.has_callback:
        options["link"] = app.tasks["callback"].s(key.name, number)
    arguments = key.name, number, call.run_s, _LARGE_ARGUMENT * call.is_large
    log.write("made", number)
    _thread.sending = log, number, call.killed
    try:
        result = app.tasks[key.task].apply_async(arguments, **{name: value for name, value in options.items() if value})
    except Exception as error:  # noqa: BLE001 - the checkers judge it
        log.write("raised", number, detail=repr(error))
    else:
        log.write("returned", number, task_id=result.id)
    finally:
        del _thread.sending


@contextlib.contextmanager
def instrumented(seed: int) -> Iterator[None]:
    """Log the messages that callers give to the broker, which no signal tells from those that the cluster keeps.  Shorten times."""
    publish = kombu.Producer.publish

    def log_and_publish(producer, body, **options):
        if not hasattr(_thread, "sending") or "task" not in options.get("headers", ()):
            return publish(producer, body, **options)
        log, number, killed = _thread.sending
        if killed == "before":
            _die()
        published = publish(producer, body, **options)
        log.write("published", number, task_id=options["headers"]["id"])
        if killed:
            _die()
        return published

    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(kombu.Producer, "publish", log_and_publish))
        if not setup_of(seed).has_default_times:
            for module in (probes, dispatcher, duplicate):
                stack.enter_context(mock.patch.object(module, "LOST_S", _SHORT_LOST_S))
            stack.enter_context(mock.patch.multiple(probes, PAUSE_S_MAX=10 * _SHORT_LOST_S, _MEASURED_S=0.5))
            stack.enter_context(mock.patch.object(dispatcher, "POLL_INTERVAL_S", 0.5))
        yield


def _die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def _connect_signals(app: Celery) -> None:
    def log(event, name, task_id, args):
        if name in TASKS:
            log_of(app, args[0]).write(event, args[1], task_id=task_id)

    def on_ready(sender, **_):
        (app.directory / f"{sender.hostname.partition('@')[0]}.ready").touch()

    signals.worker_ready.connect(on_ready, weak=False)
    signals.task_received.connect(lambda request, **_: log("received", request.name, request.id, request.args), weak=False)
    signals.task_prerun.connect(lambda task, task_id, args, **_: log("prerun", task.name, task_id, args), weak=False)
    signals.task_postrun.connect(lambda task, task_id, args, **_: log("postrun", task.name, task_id, args), weak=False)


if VARIABLE in os.environ:
    _arguments = json.loads(os.environ[VARIABLE])
    app = make_app(**_arguments)
    _connect_signals(app)
    _process_lifetime = contextlib.ExitStack()
    _process_lifetime.enter_context(instrumented(_arguments["seed"]))

if __name__ == "__main__":
    _name, _number = sys.stdin.readline().split()
    make_call(app, next(key for key in generate(_arguments["seed"]).keys if key.name == _name), int(_number))
    _die()
