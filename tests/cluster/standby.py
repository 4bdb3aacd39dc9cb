"""A worker that waits for its turn in one of several ways, and then works until it has lost it.

python standby.py URL KIND LOG
"""

import asyncio
import os
import sys
import time

import coord_core

url, kind, log = sys.argv[1:]


def work(may_continue):
    with open(log, "a") as file:
        print(os.getpid(), file=file)
    while may_continue():
        time.sleep(0.05)


async def work_async():
    work(lambda: False)
    await asyncio.Event().wait()


async def hold_async(lock):
    async with lock as grant:
        await asyncio.to_thread(work, grant.is_held_locally)


client, path = coord_core.connect(url), f"/{kind}"
match kind:
    case "lock" | "permit":
        with client.lock(path) if kind == "lock" else client.semaphore(path, 1) as grant:
            work(grant.is_held_locally)
    case "lead":
        with client.election(path).lead() as leadership:
            work(leadership.is_leader_locally)
    case "run":
        client.election(path).run(work, lambda: client.session.state is not coord_core.SessionState.LOST)
    case "async-lock":
        asyncio.run(hold_async(coord_core.connect_async(url).lock(path)))
    case "async-run":
        asyncio.run(coord_core.connect_async(url).election(path).run(work_async))
    case "coord-lock" | "coord-elect":
        coord = os.path.join(os.path.dirname(sys.executable), "coord")
        command = ["sh", "-c", f"echo {os.getpid()} >> {log}; exec sleep 3600"]
        os.execv(coord, [coord, "--url", url, kind.removeprefix("coord-"), path, "--", *command])
