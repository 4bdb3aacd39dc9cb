"""The app of `test_ways_to_start.py`, with the signal handlers, bootsteps and child processes that publish its task.

The environment chooses among them:

    WAY_CALLER          the place in the worker that calls the task: a key of `CALLERS`
    WAY_PROCESS         how that place starts a process for the calls: a key of `PROCESSES`
    WAY_START_METHOD    billiard's start method
    WAY_PATCH           what the program changes in Celery: a key of `PATCHES`
"""

import json
import multiprocessing
import os
import subprocess
import sys
import time
import traceback
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import billiard
from celery import bootsteps, signals
from celery._state import pop_current_task, push_current_task
from celery.worker import components
from celery.worker.strategy import default as default_strategy
from coord_celery import singleton_task

from tests.coord_celery.shop import app, work


def file(name):
    """Return the path of a file in the test's directory."""
    return Path(os.environ["SHOP_LOG"]).with_name(name)


def declare_job(app):
    @singleton_task(app, name="job", shared=False, bind=True, unique_on=("name",))
    def job(self, name, process=None):
        """A run with the name "gated" lasts until the file `gate` exists."""
        if process is not None:
            PROCESSES[process]()
        return work(self, file("gate") if name == "gated" else None)

    return job


job = declare_job(app)


def call():
    """Publish a short task, make one call twice, and report the ids of these two calls."""
    job.delay("short")
    if "WAY_CALLER" in os.environ:
        ids = [job.delay("gated").id for _ in range(2)]
    else:  # the gated run is the caller, and a call with its own key would be its next run
        ids = [job.apply_async(("later",), countdown=3600).id for _ in range(2)]
    with file("calls").open("a") as calls:
        calls.write(json.dumps(ids) + "\n")


def _in_fork(*, stay=False):
    """`stay`: the child lives on, with all the files of its parent."""
    if os.fork() == 0:
        try:
            call()
            time.sleep(600 if stay else 0)
        except Exception:  # noqa: BLE001 - the test reads the log
            traceback.print_exc()
        finally:
            os._exit(0)


def _in_process(process_class):
    process = process_class(target=call)
    process.start()
    process.join()


def _in_executor(start_method):
    with ProcessPoolExecutor(1, multiprocessing.get_context(start_method)) as executor:
        executor.submit(call).result()


def _in_subprocess():
    subprocess.run([sys.executable, "-c", f"from {__name__} import call; call()"], check=True)


PROCESSES = {
    "none": call,
    "fork": _in_fork,
    "lasting-fork": partial(_in_fork, stay=True),
    "billiard": partial(_in_process, billiard.Process),
    "multiprocessing": partial(_in_process, multiprocessing.get_context("fork").Process),
    "executor": partial(_in_executor, "spawn"),
    "subprocess": _in_subprocess,
}


def call_as_configured(**_):
    PROCESSES[os.environ.get("WAY_PROCESS", "none")]()


class CallingStep(bootsteps.StartStopStep):
    requires = (components.Pool,)

    def include(self, worker):
        """Start right after the pool.  Celery can choose this place by itself, but does not always."""
        worker.steps.insert([type(step) for step in worker.steps].index(components.Pool) + 1, self)
        return True

    def start(self, worker):
        call_as_configured()


def _schedule_calls():
    app.conf.beat_schedule = {"job": {"task": "job", "schedule": 1, "args": ("gated",)}}
    # The beat closes the files that it inherits.  With these, its own files don't get the numbers of the worker's by chance.
    for _ in range(50):
        os.open(os.devnull, os.O_RDONLY)


CALLERS = {
    "beat": _schedule_calls,
    "bootstep": lambda: app.steps["worker"].add(CallingStep),
    "worker_init": lambda: signals.worker_init.connect(call_as_configured),
    "worker_process_init": lambda: signals.worker_process_init.connect(call_as_configured),
    "worker_ready": lambda: signals.worker_ready.connect(call_as_configured),
}


def _call_without_tracer(name, task_id, args, has_request):
    task = app.tasks[name]
    push_current_task(task)
    task.push_request(id=task_id, args=args, kwargs={}, called_directly=not has_request)
    try:
        task.backend.mark_as_done(task_id, task(*args))
    except Exception as error:  # noqa: BLE001 - it is the result
        task.backend.mark_as_failure(task_id, error)
    finally:
        task.pop_request()
        pop_current_task()


def _use_own_strategy(*, has_request):
    """Let the pool call the task without a tracer.  In celery-batches, which does that, it looks like a direct call."""

    def strategy(_, task, app, consumer):
        def handle(message, *_):
            consumer.pool.apply_async(_call_without_tracer, (task.name, message.headers["id"], message.decode()[0], has_request))
            message.ack()

        return handle

    type(app.tasks["job"]).Strategy = strategy


def _wrap_strategy():
    type(app.tasks["job"]).Strategy = lambda _, *args, **options: default_strategy(*args, **options)


PATCHES = {
    "wrapped-strategy": _wrap_strategy,
    "strategy": partial(_use_own_strategy, has_request=True),
    "batches": partial(_use_own_strategy, has_request=False),
}

if "WAY_CALLER" in os.environ:
    CALLERS[os.environ["WAY_CALLER"]]()
if "WAY_PATCH" in os.environ:
    PATCHES[os.environ["WAY_PATCH"]]()
if "WAY_START_METHOD" in os.environ:
    billiard.set_start_method(os.environ["WAY_START_METHOD"], force=True)
