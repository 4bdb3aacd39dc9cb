"""Lists each kind of registration, with its expected behaviour and a way for tests to observe it."""

import asyncio
import contextlib
import os
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from coord_core import CoordError, NoHandlers, NotFound, OutcomeUnknown, Unavailable

CONTINUES, RAISES, ENDS, WARNS, GONE = "continues", "raises", "ends", "warning", "`wait_gone()` returns"


class Registered:
    """One registration, with a client and a path of its own.  `works(other)` tries it with another, async client."""

    def __init__(self, shell, client, path):
        self.shell, self.client, self.path = shell, client, path
        self.received = []
        self.sent = []
        #: How the program has learned of the end: RAISES, ENDS or GONE.  Empty until then.
        self.told = ""
        self.waiting = None

    def new_payload(self):
        self.sent.append(os.urandom(8).hex().encode())
        return self.sent[-1]

    async def works(self, other):
        if not set(self.sent).isdisjoint(self.received):
            return True
        await self.send(other, self.new_payload())
        return False

    def wait_in_background(self, wait, outcome):
        async def run():
            try:
                await wait()
                self.told = outcome
            except CoordError:
                self.told = RAISES

        self.waiting = asyncio.create_task(run())

    def read(self, iterator, payload_of):
        self.use = partial(anext if hasattr(iterator, "__anext__") else next, iterator, None)

        async def read_all():
            while (item := await self.shell.go(self.use)) is not None:
                self.received.append(payload_of(item))

        self.wait_in_background(read_all, ENDS)


class OnMessage(Registered):
    group = None

    async def register(self):
        on_message = self.client.topic(self.path).on_message
        await self.shell.go(on_message, lambda message: self.received.append(message.payload), group=self.group)

    async def send(self, other, payload):
        await other.topic(self.path).publish(payload)


class OnGroupMessage(OnMessage):
    group = "billing"


class Subscription(OnMessage):
    async def register(self):
        self.read(self.client.topic(self.path).subscribe("earliest", group=self.group), lambda message: message.payload)


class GroupSubscription(Subscription):
    group = "billing"


class ParkingConsumer(Registered):
    async def register(self):
        self.read(self.client.parking(self.path).consume(), lambda piece: piece.message)

    async def send(self, other, payload):
        await other.parking(self.path).park(payload.decode(), "id", payload, lock=f"{self.path}-{payload.decode()}")


class OnJoin(Registered):
    method = "on_join"

    async def register(self):
        await self.shell.go(
            getattr(self.client.group(self.path), self.method), lambda member: self.received.append(member.metadata)
        )

    async def send(self, other, payload):
        await (await other.group(self.path).join(payload, timeout=0)).leave()


class OnLeave(OnJoin):
    method = "on_leave"


class Watch(OnJoin):
    async def register(self):
        self.read(self.client.group(self.path).changes(), lambda change: change.member.metadata)


class OnElection(Registered):
    async def register(self):
        await self.shell.go(self.client.election(self.path).on_election, self.received.append, self.received.remove)

    async def works(self, other):
        leader = await other.election(self.path).leader()
        return leader is not None and leader.epoch in self.received


class Candidate(Registered):
    async def register(self):
        candidacy = await self.shell.go(self.client.election(self.path).enter)
        self.use = candidacy.resign

        async def wait():
            await self.shell.go(candidacy.wait_deposed)
            await self.shell.go(candidacy.wait_elected)

        self.wait_in_background(wait, ENDS)

    async def works(self, other):
        return await other.election(self.path).leader() is not None


class Member(Registered):
    rejoin = False

    async def register(self):
        group = self.client.group(self.path)
        group.callback("echo")(lambda text: text)
        member = await self.shell.go(group.join, rejoin=self.rejoin)
        self.wait_in_background(partial(self.shell.go, member.wait_gone), GONE)

    async def works(self, other):
        group = other.group(self.path)
        members = await group.members()
        assert len(members) <= 1
        with contextlib.suppress(NotFound):
            return bool(members) and await group.member(members[0]).execute("echo", "hi", timeout=60) == "hi"
        return False


class RejoiningMember(Member):
    rejoin = True  # as by default, but `wait_gone` returns only at the end


class BusConsumer(Registered):
    async def register(self):
        await self.shell.go(self.client.bus(self.path).consumer, "echo", lambda text: text)

    async def works(self, other):
        if [each.session for each in await other.group(self.path).members()] != [self.client.session.session_id]:
            return False
        with contextlib.suppress(NoHandlers, Unavailable, OutcomeUnknown):
            async with other.bus(self.path) as bus:
                return await bus.producer("echo").send("hi", timeout=60) == "hi"
        return False


class Kind(NamedTuple):
    """A row of the table in docs/guide/sessions.md."""

    name: str
    outage: str
    refusal: str
    fork: str
    close: str
    make: Callable[..., Registered]


KINDS = [
    Kind("`on_message`", CONTINUES, CONTINUES, WARNS, ENDS, OnMessage),
    Kind("`on_message(group=...)`", CONTINUES, CONTINUES, WARNS, ENDS, OnGroupMessage),
    Kind("`on_join`", CONTINUES, CONTINUES, WARNS, ENDS, OnJoin),
    Kind("`on_leave`", CONTINUES, CONTINUES, WARNS, ENDS, OnLeave),
    Kind("`on_election`", CONTINUES, CONTINUES, WARNS, ENDS, OnElection),
    Kind("a bus's `consumer`", CONTINUES, CONTINUES, WARNS, ENDS, BusConsumer),
    Kind("`join()`, with its callbacks", CONTINUES, CONTINUES, WARNS, GONE, RejoiningMember),
    Kind("`join(rejoin=False)`", GONE, GONE, WARNS, GONE, Member),
    Kind("a candidate of `enter()`", RAISES, RAISES, RAISES, RAISES, Candidate),
    Kind("`subscribe()`", CONTINUES, RAISES, RAISES, ENDS, Subscription),
    Kind("`subscribe(group=...)`", CONTINUES, RAISES, RAISES, ENDS, GroupSubscription),
    Kind("a parking lot's `consume()`", CONTINUES, RAISES, RAISES, ENDS, ParkingConsumer),
    Kind("a [watch](#watches)", CONTINUES, RAISES, RAISES, ENDS, Watch),
]
