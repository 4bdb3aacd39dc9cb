"""Each kind of handle, with a use that works with the async and the blocking client."""

import asyncio
import inspect
import os

import coord_core


async def done(result):
    """Return the result of a call of either client.  A blocking call blocks the event loop, so use this in a child process."""
    return await result if inspect.isawaitable(result) else result


async def hold(handle, holders):
    await done(handle.acquire())
    parties = await holders()
    await done(handle.release())
    return [party.owner.pid for party in parties] == [os.getpid()]


async def use_lock(lock):
    async def holders():
        return [await done(lock.holder())]

    return await hold(lock, holders)


async def use_read_write_lock(lock):
    async def holders():
        return (await done(lock.state())).holders

    return await hold(lock.write(), holders)


async def use_reader(reader):
    return await done(reader.acquire()) and await done(reader.release()) is None


async def use_attempt(attempt):
    async def work():
        return True

    return await done(attempt(work if isinstance(attempt, coord_core.AsyncAttempt) else lambda: True)())


async def use_election(election):
    await done(election.enter())
    leader = await done(election.leader())
    await done(election.resign())
    return leader.owner.pid == os.getpid() and await done(election.leader()) is None


async def use_group(group):
    member = await done(group.join())
    members = await done(group.members())
    await done(member.leave())
    return [each.owner.pid for each in members] == [os.getpid()]


async def use_topic(topic):
    await done(topic.publish(b"1"))
    await done(topic.claim("group"))
    info = await done(topic.info())
    await done(topic.release("group"))
    return info.groups[0].owner.pid == os.getpid()


async def use_lot(lot):
    await done(lot.claim())
    info = await done(lot.info())
    await done(lot.release())
    return info.consumer.pid == os.getpid()


async def use_bus(bus):
    consumer = await done(bus.consumer("double", lambda number: 2 * number))
    answer = await done(bus.producer("double").send(4))
    await done(consumer.close())
    return answer == 8


async def fails_with(kind, call):
    (error,) = await asyncio.gather(done_call(call), return_exceptions=True)
    return isinstance(error, kind)


async def done_call(call):
    return await done(call())


#: By kind: makes a handle; and uses it, so that it holds nothing afterwards, and returns something true if that went well.
HANDLES = {
    "lock": (lambda client: client.lock("/x", label="a label", timeout=60), use_lock),
    "reentrant lock": (lambda client: client.lock(path="/x", reentrant=True), use_lock),
    "if_free": (lambda client: client.lock("/x").if_free(), use_attempt),
    "once_per": (lambda client: client.lock("/x").once_per(0.001), use_attempt),
    "semaphore": (lambda client: client.semaphore("/x", 2), lambda it: hold(it, lambda: done(it.holders()))),
    "read-write lock": (lambda client: client.read_write_lock("/x"), use_read_write_lock),
    "reader": (lambda client: client.read_write_lock("/x").read(), use_reader),
    "limiter": (lambda client: client.rate_limiter("/x", 5, 10), lambda it: done(it.acquire())),
    "value": (lambda client: client.value("/x"), lambda it: done(it.set(b"1"))),
    "counter": (lambda client: client.counter("/x"), lambda it: done(it.add())),
    "latch": (lambda client: client.latch("/x", 10), lambda it: done(it.count_down())),
    "barrier": (lambda client: client.barrier("/x", 1), lambda it: done(it.wait())),
    "election": (lambda client: client.election("/x"), use_election),
    "group": (lambda client: client.group("/x"), use_group),
    "member": (lambda client: client.group("/x").member(1), lambda it: fails_with(coord_core.NotFound, lambda: it.execute("f"))),
    "topic": (lambda client: client.topic("/x").with_consistency(coord_core.Consistency.ATOMIC), use_topic),
    "parking lot": (lambda client: client.parking("/x"), use_lot),
    "bus": (lambda client: client.bus("/x"), use_bus),
    "producer": (lambda client: client.bus("/x").producer("a"), lambda it: fails_with(coord_core.NoHandlers, lambda: it.send(1))),
}


async def use(kind, handle):
    """Use a handle while the cluster runs on the caller's event loop."""

    async def using():
        return await HANDLES[kind][1](handle)

    return await (using() if type(handle).__name__.startswith("Async") else asyncio.to_thread(asyncio.run, using()))
