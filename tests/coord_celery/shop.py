"""The Celery app of these tests: its workers are subprocesses, configured by environment.

Every run of a guarded task appends the lines `start`, `alive` and `end` to a log, with key, fencing token, process and time.  The
log shows what really happened, independently of results and locks.
"""

import asyncio
import importlib
import json
import os
import pickle
import signal
import threading
import time
from pathlib import Path

from celery import Celery, current_task, signals
from celery.exceptions import Reject
from coord_celery import init_app, limited_task, singleton_task
from kombu import Exchange, Queue

from coord_core.errors import Unavailable
from tests.coord_celery.crowd import declare_crowd
from tests.coord_celery.flow import declare_flow
from tests.coord_celery.watching.monitoring.tasks import declare_monitored
from tests.support.waiting import until

#: The fields of its request that a task reports.
SEEN = ("args", "kwargs", "retries", "timelimit", "eta", "expires", "shadow", "parent_id", "root_id", "group", "group_index")
SEEN += ("chord", "chain", "callbacks", "errbacks", "reply_to", "correlation_id", "ignore_result", "stamps", "stamped_headers")


def log_event(event, task, /, **facts):
    """Append one line: one `write` of an O_APPEND file is not mixed with others'."""
    line = {
        "event": event,
        "key": task.coord.key,
        "token": task.coord.token,
        "pid": os.getpid(),
        "task_id": task.request.id,
        "retries": task.request.retries,
        "at": time.monotonic_ns(),
        **facts,
    }
    descriptor = os.open(os.environ["SHOP_LOG"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        os.write(descriptor, (json.dumps(line) + "\n").encode())
    finally:
        os.close(descriptor)


def work(task, gate):
    """Work for a moment, or until the gate is open."""
    log_event("start", task)
    if gate is None:
        time.sleep(0.02)
    while gate is not None and not Path(gate).exists():
        log_event("alive", task)
        time.sleep(0.02)
    log_event("end", task)
    return task.coord.token


def linger(task, *_):
    """Wait for a gate between the publish of the retry and the release of the lock, so that the retry arrives first."""
    gate = task.request.kwargs.get("linger")
    if gate is not None:
        until(Path(gate).exists, "the retry has overtaken")


@signals.task_prerun.connect
def signal_during_request(task, args, **_):
    """Let the process of the task `signalled` get a signal at its "request" for the lock, or before it sees the "grant"."""
    if not task.name.endswith(".signalled") or len(args) < 3:
        return
    jobs, (_, signum, moment) = importlib.import_module("coord_core.client.jobs").Jobs, args
    acquire = jobs._acquire

    async def signalled(*arguments):
        jobs._acquire = acquire
        answer = await acquire(*arguments) if moment == "grant" else None
        signal.pthread_kill(threading.main_thread().ident, signum)
        return answer or await acquire(*arguments)

    jobs._acquire = signalled


def log_request(task):
    """Log the task's request, and the message that a worker would send again (`test_resent_message.py`)."""
    from coord_celery.messages.task_message import TaskMessage  # workers of the previous release load this module, too

    request = task.request
    message = TaskMessage.of_run(request, {})
    headers = {name: value for name, value in message.headers.items() if not name.startswith("coord_") and name != "task"}
    seen = {name: request.get(name) for name in SEEN}
    call = {"id": request.id, "seen": seen, "body": message.body, "headers": headers, "options": message.options}
    file = Path(os.environ["SHOP_LOG"]).with_name(f"{time.monotonic_ns()}.part")
    file.write_bytes(pickle.dumps(call))
    file.rename(file.with_suffix(".call"))


def limit_at_last(name, *_):
    """Fail for the first five attempts as if the cluster did not answer."""
    from coord_celery.messages.headers import ATTEMPT_HEADER  # as in `log_request`

    if (current_task.request.headers or {}).get(ATTEMPT_HEADER, 0) < 5:
        raise Unavailable("not yet")
    return 1


def limit_now(name, gate=None):
    """Return the limit from a file that is named after the log; 2 if there is no such file."""
    override = Path(os.environ["SHOP_LOG"]).with_name(f"limit-{name}")
    return int(override.read_text()) if override.exists() else 2


def make_app(environment):
    """Return the app as `environment` configures it.  A test process has several, hence `shared=False`."""
    app = init_app(Celery("shop", set_as_current=environment is os.environ))
    app.conf.update(
        broker_url=environment.get("SHOP_BROKER", "memory://"),
        result_backend=environment.get("SHOP_RESULTS", "cache+memory://"),
        task_default_queue=environment.get("SHOP_QUEUE", "shop"),
        broker_connection_retry_on_startup=True,
        broker_transport_options={
            "visibility_timeout": int(environment.get("SHOP_VISIBILITY", "600")),
            "unacked_restore_interval": 1,
            "unacked_restore_throttle": 1,
            # All shops share one Redis.  A worker that is killed while it restores lost messages leaves this mutex behind.  By
            # default it expires after five minutes, and no worker restores messages until then.
            "unacked_mutex_expire": 2,
        },
        result_extended=True,
        worker_prefetch_multiplier=4,
        worker_pool_start_method=environment.get("SHOP_START_METHOD", "fork"),
        # By default, Celery kills a pool process that needs more than 4 s to start, as a spawned one does on a busy machine.
        worker_proc_alive_timeout=120,
        # A lost worker process is reported after this long (10 s by default).
        worker_lost_wait=0.2,
        coord_url=environment.get("SHOP_COORD_URL", "coord://127.0.0.1:1/?timeout=300ms"),
        coord_namespace=environment.get("SHOP_NAMESPACE"),
        coord_session_ttl=float(environment.get("SHOP_TTL", "60")),
        coord_lease_margin=float(environment.get("SHOP_MARGIN", "2")),
    )
    app.conf.update(json.loads(environment.get("SHOP_SETTINGS", "{}")))
    if "SHOP_QUEUES" in environment:
        arguments = {"x-queue-type": "quorum"} if app.conf.task_default_queue_type == "quorum" else None
        app.conf.task_queues = [
            Queue(name, Exchange(exchange, type=kind), routing_key=key, queue_arguments=arguments)
            for name, exchange, kind, key in json.loads(environment["SHOP_QUEUES"])
        ]
    declare_tasks(app)
    if "SHOP_FLOW" in environment:
        declare_flow(app, log_event)
    if "SHOP_CROWD" in environment:
        declare_crowd(app, log_event)
    if "SHOP_MONITORED" in environment:
        declare_monitored(app)
    return app


def declare_tasks(app):
    @singleton_task(app, shared=False, bind=True, unique_on=("name",))
    def guarded(self, name, gate=None):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",))
    def signalled(self, name, signum=None, moment=None):
        return work(self, None)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), on_conflict="skip")
    def guarded_once(self, name, gate=None):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), scope="running", on_conflict="skip")
    def guarded_at_run(self, name, gate=None):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), scope="running")
    def in_turn(self, name, gate=None, padding=""):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), scope="running", wait_timeout=0.5, acks_late=True)
    def in_turn_impatiently(self, name, gate=None):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), scope="running", acks_late=True, reject_on_worker_lost=True)
    def in_turn_acknowledged_late(self, name, gate=None):
        return work(self, gate)

    @singleton_task(
        app, shared=False, bind=True, unique_on=("name",), on_conflict="skip", acks_late=True, reject_on_worker_lost=True
    )
    def skipped_acknowledged_late(self, name, gate=None):
        return work(self, gate)

    @singleton_task(
        app, shared=False, bind=True, unique_on=("name",), on_conflict="fail", acks_late=True, reject_on_worker_lost=True
    )
    def strict_acknowledged_late(self, name, gate=None):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), scope="running", acks_late=True)
    def replaced(self, name, gate=None):
        """The replacement has the same task id, and starts while this task is still running."""
        if gate is not None:
            try:
                self.replace(self.si(name))
            finally:
                work(self, gate)
        return work(self, None)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), scope="running", on_conflict="join")
    def joined(self, name, gate=None):
        token = work(self, gate)
        if name.startswith("broken"):
            raise ValueError(name)
        return token

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), scope="running", cooldown=1)
    def with_a_pause(self, name, gate=None):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), scope="running", until="start", cooldown=1)
    def started_now_and_then(self, name, gate=None):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), on_duplicate="replace", acks_late=True)
    def newest(self, name, gate=None):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), rerun_if_dirty=True)
    def rerun(self, name, gate=None):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), debounce=0.1)
    def debounced(self, name):
        return work(self, None)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), debounce=3600)
    def debounced_for_an_hour(self, name):
        return work(self, None)

    @limited_task(app, shared=False, bind=True, limit=limit_now, unique_on=("name",))
    def limited(self, name, gate=None):
        return work(self, gate)

    @limited_task(app, shared=False, bind=True, limit=1, unique_on=("name",), on_full="skip")
    def limited_or_skipped(self, name, gate=None):
        return work(self, gate)

    @limited_task(app, shared=False, bind=True, rate_limit="5/s", unique_on=("name",))
    def paced_quickly(self, name, gate=None):
        return work(self, gate)

    @limited_task(app, shared=False, bind=True, limit=3, unique_on=("name",), on_lost="ignore")
    def retried_by_turns(self, name):
        work(self, None)
        if self.request.retries < 2:
            raise self.retry(countdown=1)

    @limited_task(app, shared=False, bind=True, rate_limit="1/h", burst=3, unique_on=("name",))
    def paced_after_a_burst(self, name, gate=None):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), scope="running", on_conflict="fail")
    def guarded_strictly(self, name, gate=None):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), on_duplicate="raise")
    def guarded_loudly(self, name, gate=None):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",))
    def guarded_in_vain(self, name, how):
        work(self, None)
        raise Reject(name, requeue=False) if how == "rejected" else ValueError(name)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), time_limit=1)
    def guarded_with_limit(self, name, gate=None):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), acks_late=True, reject_on_worker_lost=True)
    def guarded_and_redelivered(self, name, gate=None):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), default_retry_delay=0, retry_on_worker_lost=True)
    def guarded_and_retried(self, name, gate=None):
        return work(self, gate)

    @singleton_task(
        app,
        shared=False,
        bind=True,
        unique_on=("name",),
        acks_late=True,
        default_retry_delay=0,
        max_retries=2,
        retry_on_worker_lost=True,
    )
    def killed_each_time(self, name):
        """Kills its process, as the kernel does if there is no memory left."""
        work(self, None)
        os.kill(os.getpid(), signal.SIGKILL)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), ignore_result=True, on_success=lambda task, *_: linger(task))
    def lingering(self, name, linger=None):
        return work(self, None)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), on_lost="raise")
    def guarded_by_exception(self, name, gate=None):
        return work(self, gate)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), max_retries=5, on_retry=linger)
    def retried(self, name, times, countdown, linger=None, gate=None):
        token = work(self, gate)
        if self.request.retries < times:
            raise self.retry(countdown=countdown)
        return token

    @singleton_task(
        app,
        shared=False,
        bind=True,
        unique_on=("name",),
        on_duplicate="raise",
        autoretry_for=(ValueError,),
        retry_kwargs={"countdown": 0},
    )
    def retried_automatically(self, name, times):
        work(self, None)
        if self.request.retries < times:
            raise ValueError("again")
        return self.request.retries

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), scope="queued", on_duplicate="raise")
    def retried_in_the_queue(self, name, gate=None):
        work(self, gate)
        if gate is not None and self.request.retries == 0:
            raise self.retry(countdown=0)
        return self.request.retries

    @singleton_task(app, shared=False, bind=True, unique_on=("name",))
    def never_released(self, name):
        """From now on, the thread of this process that talks to the cluster hangs, so the release is not sent."""

        async def hang():
            time.sleep(600)  # noqa: ASYNC251 - it is to hang

        work(self, None)
        self.app.coord_link.client()._client._runner.thread().run_in_background(hang)

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), on_lost="ignore")
    def guarded_regardless(self, name, gate=None):
        work(self, gate)
        self.coord.check()

    @singleton_task(app, shared=False, bind=True, unique_on=("name",))
    def seen_from_inside(self, name):
        holder = self.coord.holder()
        self.coord.check()
        return {"label": holder.owner.label, "pid": holder.owner.pid, "token": holder.token, "key": self.coord.key}

    @singleton_task(app, shared=False, bind=True, unique_on=("name",), scope="running")
    def told_in_turn(self, name, *_):
        log_request(self)

    @limited_task(app, shared=False, bind=True, limit=limit_at_last, unique_on=("name",))
    def told_at_last(self, name, *_):
        log_request(self)

    @limited_task(app, shared=False, bind=True, rate_limit="10/s")
    def told_at_a_pace(self, name, *_):
        log_request(self)

    @app.task(shared=False)
    def add_up(values):
        return sorted(value is None for value in values)

    @app.task(shared=False)
    def follow(previous):
        return ["followed", previous]

    @app.task(shared=False)
    def count_on_a_loop(number):
        """A thread can run one event loop at a time."""
        return asyncio.run(asyncio.sleep(0, number))

    @app.task(shared=False)
    def compute(gate):
        """In a gevent or eventlet worker, no other greenlet runs meanwhile."""
        Path(f"{gate}-reached").touch()
        while not Path(gate).exists():
            pass

    @app.task(shared=False)
    def fail(why):
        raise ValueError(why)


def set_constants(constants):
    """Change constants of the plugin in this process, such as `{"waiting.lost_turns.LOST_S": 3600}`."""
    for path, value in constants.items():
        module_name, _, name = path.rpartition(".")
        module = importlib.import_module(f"coord_celery.{module_name}")
        assert hasattr(module, name), path
        setattr(module, name, value)


set_constants(json.loads(os.environ.get("SHOP_CONSTANTS", "{}")))
app = make_app(os.environ)
