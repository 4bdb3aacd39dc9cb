"""Several agents with one name: at most one is a candidate, and one is a candidate while one of their schedulers is healthy.

The agents run in this process, against a fake cluster that checks the first promise after each command.
"""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator

import pytest

from coord_core import AsyncClient, Unavailable
from coord_core.cli import airflow_health
from coord_core.cli.airflow_health import SchedulerHealth
from coord_core.cli.commands import airflow_agent
from coord_core.cli.settings import Settings
from coord_core.cli.supervisor.hooks import Hooks
from coord_core.protocol.elections import ElectionInfo, ElectionResign
from coord_core.protocol.locks import LockInfo
from coord_core.protocol.messages import Reply
from coord_core.protocol.results import Failed
from coord_core.protocol.unions import Call
from tests.support.fake_cluster import FakeCluster
from tests.support.tiers import more, slow
from tests.support.waiting import until_async

ELECTION = "/leader"


class Cluster(FakeCluster):
    def __init__(self):
        super().__init__(3)
        self.violations = []
        #: Whether resignations are refused with Busy, so that a later release can overtake them.
        self.refuses_resignations = False

    def candidates(self):
        """Return the sessions of the leader and of the other candidates."""
        state = self.machine.query(ElectionInfo(ELECTION, 10))
        return [each.session for each in (state.leader, *state.candidates) if each]

    def name(self):
        return self.machine.query(LockInfo(f"{ELECTION}/eu", 10))

    def apply(self, command):
        result = super().apply(command)
        holder = self.name().holder
        if self.candidates() not in ([], [holder and holder.session]):
            self.violations.append(f"after {command}, the candidates are {self.candidates()}, and {holder} has the name")
        return result

    def submit(self, peer, seq, command):
        if self.refuses_resignations and isinstance(command, Call) and isinstance(command.operation, ElectionResign):
            peer.send_message(Reply(seq, Failed("Busy", "try again", {"limit": "test"})))
            return
        super().submit(peer, seq, command)


class Agent:
    """An agent of the deployment "eu", and its scheduler."""

    def __init__(self, cluster, url):
        self.cluster, self.url = cluster, url
        self.is_healthy = True
        #: The number of health checks, by their result.
        self.checks = Counter()
        self.notes = []
        self.task = None

    def start(self):
        self.client = AsyncClient(f"coord://{','.join(self.cluster.addresses)}?ttl=10m&timeout=0.3s", label="eu")
        health = SchedulerHealth(self.url, 0.002)
        participation = airflow_agent.Participation(self, ELECTION, "/up", "eu", 600, health)
        hooks = Hooks(Settings(quiet=True), ELECTION, None, None, {})
        self.task = asyncio.create_task(airflow_agent._participate_in_election(participation, self.client, hooks))

    async def stop(self):
        """Do what the agent does on SIGTERM."""
        assert not self.task.done(), self.task.exception()
        self.task.cancel()
        await asyncio.wait([self.task])
        await self.client.close(timeout=45)

    def note(self, line):
        self.notes.append(line)

    def check(self):
        self.checks[self.is_healthy] += 1
        return self.is_healthy

    @property
    def session(self):
        return self.client.session.session_id

    def is_candidate(self):
        return self.session in self.cluster.candidates()

    def waits_for_name(self):
        return self.session in [each.session for each in self.cluster.name().waiters]


@pytest.fixture
async def fake() -> AsyncIterator[Cluster]:
    cluster = await Cluster().start()
    yield cluster
    await cluster.stop()
    assert not cluster.violations


@pytest.fixture
async def agents(fake, monkeypatch) -> AsyncIterator[list[Agent]]:
    """Three agents that have not started."""
    by_url = {url: Agent(fake, url) for url in ("first", "second", "third")}
    monkeypatch.setattr(airflow_health, "_is_healthy", lambda url: by_url[url].check())
    monkeypatch.setattr(airflow_agent, "_RETRY_DELAY_S", 0.01)
    yield list(by_url.values())
    fake.refuses_resignations = False
    fake.deliver()
    for agent in by_url.values():
        if agent.task is not None:
            await agent.stop()


@pytest.fixture
async def client(fake) -> AsyncIterator[AsyncClient]:
    """A client with a longer timeout than the agents have."""
    async with AsyncClient(f"coord://{fake.addresses[0]}?ttl=10m&timeout=45s") as client:
        yield client


async def start_in_order(first, *others):
    first.start()
    await until_async(first.is_candidate, "the first agent is a candidate")
    for agent in others:
        agent.start()
        await until_async(agent.waits_for_name, "the next agent waits for the name")


async def test_agent_that_is_unhealthy_from_its_start_leaves_the_name_to_a_later_one(fake, agents):
    first, second, _ = agents
    first.is_healthy = False
    first.start()
    await until_async(lambda: first.checks[False], "a failed check")
    assert fake.name().holder is None
    await start_in_order(second)


async def test_agent_that_became_unhealthy_while_it_waited_passes_the_name_on(fake, agents):
    """It must not lead even for a moment: that would run its hooks, and let the sensors pass."""
    first, second, third = agents
    await start_in_order(first, second, third)
    first.is_healthy = second.is_healthy = False
    await until_async(third.is_candidate, "the third agent is a candidate")
    assert "coord: eu is a candidate in /leader" not in second.notes


async def test_single_agent_frees_its_name_and_returns_in_the_same_session(fake, agents, client):
    """It stays in the group meanwhile."""
    agent = agents[0]
    await start_in_order(agent)
    members = await client.group("/up").members()
    agent.is_healthy = False
    await until_async(lambda: fake.name().holder is None, "the name is free")
    agent.is_healthy = True
    await until_async(agent.is_candidate, "the agent is a candidate again")
    assert [each.member for each in await client.group("/up").members()] == [members[0].member]


@pytest.mark.more
@pytest.mark.parametrize("end", ["confirmed", "session lost", "SIGTERM"])
async def test_agent_keeps_its_name_while_its_resignation_is_unconfirmed(fake, agents, end):
    """After an unknown outcome, a second `resign` returns at once, although the cluster still has the candidate."""
    first, second, _ = agents
    await start_in_order(first, second)
    fake.refuses_resignations = True
    first.is_healthy = False
    await until_async(lambda: any("trying again" in line for line in first.notes), "the agent waits for the confirmation")
    assert first.is_candidate()
    assert second.waits_for_name()
    if end == "confirmed":
        fake.refuses_resignations = False
    elif end == "session lost":
        fake.lose(first.session)
    else:
        stopping = asyncio.create_task(first.stop())
        await asyncio.wait([first.task])
        fake.refuses_resignations = False
        await stopping
        first.start()
    await until_async(second.is_candidate, "the second agent is a candidate")


async def test_agent_whose_name_was_broken_survives_its_release(fake, agents, client):
    agent = agents[0]
    await start_in_order(agent)
    await client.lock(f"{ELECTION}/eu").break_(fake.name().holder.token, "a test", force=True)
    agent.is_healthy = False
    await until_async(lambda: not agent.is_candidate(), "the agent has resigned")
    fake.violations.clear()  # the operator has caused these
    agent.is_healthy = True
    await until_async(agent.is_candidate, "the agent is a candidate again")


async def disturb(fake, agent, drawn):
    """Change the health of the agent's scheduler, perhaps together with a fault."""
    agent.is_healthy = not agent.is_healthy
    fault = drawn.choice(["none", "none", "flap", "lost session", "new leader", "late responses", "busy", "SIGTERM"])
    for _ in range(drawn.randrange(200)):  # Let the agents take some steps, so that the fault hits them in different states.
        await asyncio.to_thread(int)
    if fault == "flap":
        agent.is_healthy = not agent.is_healthy
    elif fault == "lost session" and agent.session and fake.machine.session(agent.session):
        fake.lose(agent.session)
    elif fault == "new leader":
        fake.change_leader()
    elif fault == "late responses":
        fake.delay()
        with pytest.raises(Unavailable):  # this lasts until the requests that are under way have timed out
            await agent.client.election(ELECTION).leader()
        fake.deliver()
    elif fault == "busy":
        fake.busy = drawn.randint(1, 3)
    elif fault == "SIGTERM":
        await agent.stop()
        agent.start()


@pytest.mark.parametrize("seed", [*map(more, range(5)), *map(slow, range(5, 60))])
async def test_deployment_has_one_candidate_while_one_of_its_schedulers_is_healthy(fake, agents, seed):
    def has_settled():
        healthy = [agent for agent in agents if agent.is_healthy]
        if not healthy:
            return not fake.candidates() and fake.name().holder is None
        return any(agent.is_candidate() for agent in healthy)

    drawn = random.Random(seed)
    for agent in agents:
        agent.is_healthy = drawn.random() < 0.5
        agent.start()
    for step in range(12):
        for _ in range(drawn.randint(1, 3)):
            await disturb(fake, drawn.choice(agents), drawn)
        await until_async(has_settled, f"the agent of a healthy scheduler is the only candidate, after step {step}")
