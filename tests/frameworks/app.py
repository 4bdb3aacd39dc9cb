"""A user's program, with a client that is made at import.  SERVER says which server or queue calls `run`."""

import fcntl
import json
import os
import socket
import sys
import time
from pathlib import Path

import coord_core

client = coord_core.connect(os.environ["COORD_URL"])
if os.environ["PARENT"] == "used":
    client.lock(f"/parent/{os.getpid()}").acquire()
IMPORTED_BY = os.getpid()


def record(event, job):
    with open("events", "a") as events:
        events.write(json.dumps({"event": event, "job": job, "pid": os.getpid(), "parent": IMPORTED_BY}) + "\n")


def work(job):
    """Work until the test removes the file `job`.  The kernel's own lock shows whether two processes work at once."""
    with open("working", "w") as working:
        try:
            fcntl.flock(working, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            record("overlapped", job)
        record("started", job)
        while Path(job).exists():
            time.sleep(0.02)
        time.sleep(0.05)


guards, if_free = client.lock("/guards").guards, client.lock("/if_free").if_free()
FUNCTIONS = {
    "guards": guards(work),
    "if_free": if_free(work),
    "once_per": client.lock("/once_per").once_per(3600)(work),
    "all": guards(if_free(client.lock("/once_per").once_per(3600)(work))),
}


def run(job):
    """`job` is the name of a function, a dash and a number."""
    record("called", job)
    FUNCTIONS[job.partition("-")[0]](job)
    record("returned", job)


def application(environ, start_response):
    run(environ["PATH_INFO"][1:])
    start_response("200 OK", [])
    return []


match os.environ["SERVER"]:
    case "rq":
        from redis import Redis
        from rq import Queue

        def submit(job):
            Queue(connection=Redis.from_url(os.environ["REDIS_URL"])).enqueue(run, job)

    case "huey":
        from huey import RedisHuey

        huey = RedisHuey(url=os.environ["REDIS_URL"])
        submit = huey.task()(run)

    case "dramatiq":
        import dramatiq
        from dramatiq.brokers.redis import RedisBroker

        dramatiq.set_broker(RedisBroker(url=os.environ["REDIS_URL"]))
        submit = dramatiq.actor(run, max_retries=0).send

    case _:
        connections = []

        def submit(job):
            connections.append(connection := socket.socket(socket.AF_UNIX))
            while connection.connect_ex("http"):
                time.sleep(0.02)
            connection.sendall(f"GET /{job} HTTP/1.0\r\n\r\n".encode())


def submit_from_stdin():
    for line in sys.stdin:
        submit(line.strip())
