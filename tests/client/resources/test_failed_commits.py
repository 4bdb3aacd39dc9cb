"""After a `commit` that has failed, a program can undo its batch: the next read starts at the group's position."""

import asyncio
import gc
import random
from contextlib import suppress

import pytest

from coord_core import OutcomeUnknown, OutgoingMessage, Unavailable
from coord_core.client import for_plugins
from coord_core.client.blocking.bridge import Bridge
from coord_core.client.resources.consumer_group import ConsumerGroup
from coord_core.protocol.topics import TopicCommit
from tests.client.interrupting import TimeLimitExceeded
from tests.client.shells import ASYNC_ONLY, SyncShell
from tests.client.topic_calls import close
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.waiting import until_async

GROUP, COUNT = "billing", 10
#: How a commit can fail: the error, and whether the cluster stores the commit.
FAILURES = {"lost": (OutcomeUnknown, False), "stored": (OutcomeUnknown, True), "refused": (Unavailable, False)}


class Scene:
    """A subscription whose next commits fail as `failures` says."""

    def __init__(self, shell, node):
        self.shell, self.failures = shell, []
        self.client = shell.connect(node)
        self.topic, self.other = self.client.topic("/t"), shell.connect(node).topic("/t")

    async def begin(self, *, commit=False, count=COUNT):
        await self.shell.go(self.topic.publish_all, [OutgoingMessage(b"")] * count)
        self.messages = self.topic.subscribe("earliest", group=GROUP, commit=commit)

    async def read(self, count):
        return [(await self.shell.go(self.messages.wait_message, TIMEOUT_S)).offset for _ in range(count)]

    async def fail_commit(self, failure):
        self.failures.append(failure)
        with pytest.raises(FAILURES[failure][0]):
            await self.shell.go(self.messages.commit)

    async def let_requests_arrive(self):
        for _ in range(2):
            await self.shell.go(self.topic.info)

    async def position(self):
        return await self.shell.go(self.topic.committed, GROUP)


@pytest.fixture
def scene(shell, node, monkeypatch):
    scene, apply_change = Scene(shell, node), ConsumerGroup._apply_change

    async def apply_or_fail(group, change, *more):
        if not (scene.failures and isinstance(change, TopicCommit)):
            return await apply_change(group, change, *more)
        error, is_stored = FAILURES[scene.failures.pop()]
        if is_stored:
            await apply_change(group, change, *more)
        raise error("no answer")

    monkeypatch.setattr(ConsumerGroup, "_apply_change", apply_or_fail)
    monkeypatch.setattr("coord_core.client.resources.consuming.RETRY_DELAY_S", 0)
    return scene


@pytest.mark.parametrize("commit", [False, True])
@pytest.mark.parametrize("failure", FAILURES)
async def test_next_read_starts_at_the_position_of_the_group(scene, failure, commit):
    await scene.begin(commit=commit)
    await scene.read(5)
    await scene.fail_commit(failure)
    position = await scene.position()
    assert position == (5 if failure == "stored" else 0)
    assert await scene.read(2) == [position, position + 1]
    await scene.shell.go(scene.messages.commit)
    assert await scene.position() == position + 2


@pytest.mark.parametrize("failure", FAILURES)
async def test_repeated_commit_commits_the_batch(scene, failure):
    await scene.begin()
    await scene.read(5)
    await scene.fail_commit(failure)
    await scene.shell.go(scene.messages.commit)
    assert (await scene.position(), await scene.read(1)) == (5, [5])


@pytest.mark.parametrize("commit", [False, True])
async def test_closing_does_not_commit_the_batch(scene, commit):
    await scene.begin(commit=commit)
    await scene.read(5)
    await scene.fail_commit("lost")
    await close(scene.shell, scene.messages)
    assert (await scene.shell.go(scene.other.claim, GROUP)).committed == 0


@ASYNC_ONLY
@pytest.mark.parametrize("is_dropped", [False, True])
async def test_process_stays_the_consumer_until_it_closes_the_subscription(scene, is_dropped):
    await scene.begin()
    await scene.read(5)
    await scene.fail_commit("lost")
    assert await scene.messages.wait_message(0) is None
    scene.messages._cancel_step()  # as if the cluster did not answer
    assert await scene.other.claim(GROUP) is None
    if is_dropped:
        del scene.messages
        await asyncio.sleep(0)
        gc.collect()  # the cancelled step refers to the subscription
    else:
        await scene.messages.aclose()
    await until_async(lambda: scene.other.claim(GROUP))


async def test_automatic_commit_that_fails_repeats_no_message(scene):
    await scene.begin(commit=True)
    await scene.read(COUNT)
    scene.failures.append("lost")
    await scene.shell.go(scene.other.publish, b"")
    assert await scene.read(1) == [COUNT]
    assert not scene.failures


@pytest.mark.parametrize("shell", [SyncShell], indirect=True)
async def test_commit_of_a_plugin_that_fails_repeats_no_message(scene):
    await scene.begin(commit=True)
    await scene.read(5)
    scene.failures.append("lost")
    with pytest.raises(OutcomeUnknown):
        await scene.shell.go(for_plugins.commit_without_rewind, scene.messages)
    assert await scene.read(1) == [5]


@ASYNC_ONLY
@pytest.mark.parametrize("is_session_lost", [False, True])
async def test_check_of_the_position_waits_for_a_commit_that_is_still_being_written(shell, node_with_disk, pause, is_session_lost):
    """Otherwise the program would undo a batch that the cluster then counts as processed."""
    addresses, disk = node_with_disk
    scene = Scene(shell, addresses)
    await scene.begin()
    await scene.read(5)
    disk.clear()
    committing = asyncio.ensure_future(scene.messages.commit())
    await scene.let_requests_arrive()
    if is_session_lost:
        pause()
    else:
        committing.cancel()
    with pytest.raises((OutcomeUnknown, asyncio.CancelledError)):
        await committing
    checking = asyncio.ensure_future(scene.position())
    await asyncio.wait([checking], timeout=0.05)  # time for a read that would overtake the commit
    disk.set()
    assert (await checking, await scene.read(1)) == (5, [5])


@ASYNC_ONLY
async def test_check_of_the_position_waits_for_a_commit_of_an_offset(shell, node_with_disk):
    addresses, disk = node_with_disk
    scene = Scene(shell, addresses)
    await scene.begin()
    disk.clear()
    committing = asyncio.ensure_future(scene.topic.commit(GROUP, 5))
    await scene.let_requests_arrive()
    committing.cancel()
    await asyncio.wait([committing])
    checking = asyncio.ensure_future(scene.position())
    await asyncio.wait([checking], timeout=0.05)  # time for a read that would overtake the commit
    disk.set()
    assert await checking == 5


async def test_check_of_the_position_keeps_the_claim(scene):
    await scene.begin()
    await scene.read(5)
    await scene.fail_commit("lost")
    assert await scene.position() == 0
    assert await scene.shell.go(scene.other.claim, GROUP) is None


@pytest.mark.parametrize("shell", [SyncShell], indirect=True)
@pytest.mark.parametrize("count", [1, 5])
async def test_commit_that_is_interrupted_before_it_starts_lets_the_batch_come_again(scene, monkeypatch, count):
    def interrupt(*_):
        raise TimeLimitExceeded

    await scene.begin()
    await scene.read(count)
    with monkeypatch.context() as patch:
        patch.setattr(Bridge, "run", interrupt)
        with pytest.raises(TimeLimitExceeded):
            await scene.shell.go(scene.messages.commit)
    assert await scene.read(1) == [0]


@pytest.mark.quick(2, more=4)
@pytest.mark.parametrize("seed", range(40))
async def test_program_that_undoes_uncommitted_batches_processes_each_message_once(scene, seed):
    rng, count, done = random.Random(seed), 40, []
    await scene.begin(commit=seed % 2 == 1, count=count)
    while len(done) < count:
        batch = await scene.read(min(rng.randint(1, 5), count - len(done)))
        for _ in range(rng.randint(1, 2)):
            scene.failures += rng.sample(list(FAILURES), rng.randint(0, 1))
            with suppress(OutcomeUnknown, Unavailable):
                await scene.shell.go(scene.messages.commit)
                break
        scene.failures.clear()
        if await scene.position() > batch[0]:
            done += batch
    assert done == list(range(count))
