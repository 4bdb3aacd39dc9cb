"""Tasks for the shop's workers that start programs.  Each program writes its pid to a file, beside the shop's log."""

import asyncio
import os
import subprocess
import time
from pathlib import Path

from celery import Task, current_app
from celery.exceptions import SoftTimeLimitExceeded
from coord_celery import Limit, limited_task, singleton_task
from coord_celery.pool import programs

HOME = Path(os.environ["SHOP_LOG"]).parent
#: The tests wait for this lock, and then look at the programs.
DISK = [Limit("disk", limit=1)]

_search = programs._search


def slow_search(marks):
    """If the release did not wait for the search, it would come first."""
    time.sleep(0.1)
    return _search(marks)


programs._search = slow_search
programs.WAIT_S = 60


def start_programs(name):
    """Start four programs: a daemon, a pipeline of two, and one that has a copy of the environment and ignores SIGTERM."""
    program = f"sh -c 'echo $$ >> {HOME / name}.pids; exec sleep 300'"
    subprocess.run(f"setsid {program} &", shell=True, check=True)
    subprocess.Popen(f"{program} | {program}", shell=True)
    subprocess.Popen(f"trap '' TERM; {program}", shell=True, env={**os.environ, "PGUSER": "backup"})


def wait(name):
    (HOME / f"{name}.process").write_text(str(os.getpid()))
    while not (HOME / f"{name}.gate").exists():
        time.sleep(0.02)


def work(name):
    start_programs(name)
    wait(name)


def fails(name):
    work(name)
    raise ValueError(name)


def catches(name):
    try:
        work(name)
    except SoftTimeLimitExceeded:
        return


def catches_and_fails(name):
    try:
        work(name)
    except SoftTimeLimitExceeded as error:
        raise ValueError(name) from error


def in_task_group(name):
    async def child():
        work(name)

    async def main():
        async with asyncio.TaskGroup() as group:
            group.create_task(child())

    asyncio.run(main())


def calls_other(name):
    app.tasks["starts"](name)
    wait(name)


def calls_in_handler(name):
    try:
        raise SoftTimeLimitExceeded
    except SoftTimeLimitExceeded:
        app.tasks["singleton"](name)


def idle(name):
    return None


def variables():
    return {name: value for name, value in os.environ.items() if "COORD_CELERY" in name}


class WorksBefore(Task):
    def before_start(self, task_id, args, kwargs):
        work(*args)


class WorksAfter(Task):
    def on_success(self, retval, task_id, args, kwargs):
        work(*args)


class Catches(Task):
    def __call__(self, name):
        try:
            self.run(name)
        except SoftTimeLimitExceeded:
            return


def wrapper_of(task):
    def wrapper(*args, **kwargs):
        return task(*args, **kwargs)

    return wrapper


def declare(name, body, **options):
    return singleton_task(app, name=name, shared=False, limits=DISK, **options)(body)


app = current_app._get_current_object()
declare("singleton", work)
declare("raises_if_lost", work, on_lost="raise")
declare("ignores_if_lost", work, on_lost="ignore")
declare("autoretry", work, autoretry_for=(Exception,), default_retry_delay=86400)
declare("before_start", idle, base=WorksBefore)
declare("on_success", idle, base=WorksAfter)
declare("class_catches", work, base=Catches)
for body in (fails, catches, catches_and_fails, in_task_group, calls_other, variables):
    declare(body.__name__, body)
limited_task(app, name="limited", shared=False, limit=2, limits=DISK)(work)
limited_task(app, name="rate", shared=False, rate_limit="100/s")(work)
singleton_task(app, name="neighbour", shared=False)(work)
singleton_task(app, name="starts", shared=False)(start_programs)
app.task(name="stacked", shared=False)(wrapper_of(declare("below", work)))
app.task(name="plain", shared=False)(work)
app.task(name="plain_autoretry", shared=False, autoretry_for=(Exception,), default_retry_delay=86400)(work)
app.task(name="plain_variables", shared=False)(variables)
app.task(name="calls_in_handler", shared=False)(calls_in_handler)
