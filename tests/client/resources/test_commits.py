"""A subscription commits only what was processed, and says when it cannot."""

import asyncio
import random
from contextlib import suppress

import pytest

from coord_core import LostError, NotFound, NotHolder, OutcomeUnknown, OutgoingMessage
from tests.client.interrupting import interrupt_wait
from tests.client.shells import ASYNC_ONLY, SyncShell
from tests.client.topic_calls import close, next_of
from tests.support.waiting import until_async

GROUP = "billing"
#: More than the requests that a subscription needs to reach its next message.
POLLS_MAX = 10


class Scene:
    """One subscription, what can happen to it, and what it has returned.  Each step checks the promise."""

    def __init__(self, shell, node, pause):
        self.shell, self.pause = shell, pause
        self.reader, self.other = shell.connect(node), shell.connect(node)

    async def begin(self, path="/t", *, commit=False, max_records=None):
        self.topic, self.commits, self.max_records = self.other.topic(path), commit, max_records
        #: Messages, as topic number and offset: all that were processed; and those that no `commit` has answered for.
        self.processed, self.batch = set(), set()
        self.current = None
        #: By topic number: how many messages the retention has deleted.
        self.deleted = {}
        await self.shell.go(self.topic.create, max_records=max_records)
        self.subscribe()

    def subscribe(self):
        self.messages = self.reader.topic(self.topic.path).subscribe("earliest", group=GROUP, commit=self.commits)

    async def publish(self, count=3):
        for _ in range(count if self.max_records else 1):
            await self.shell.go(self.topic.publish_all, [OutgoingMessage(b"")] * (1 if self.max_records else count))
        status = await self.shell.go(self.topic.info)
        self.deleted[status.number] = status.earliest

    def finish_message(self):
        self.processed.add(self.current)
        self.current = None

    def receive(self, message):
        if message is not None:
            self.current = message.topic_number, message.offset
            self.batch.add(self.current)
        return message

    async def read(self):
        self.finish_message()
        consumer = getattr(self.messages, "_inner", self.messages)
        for _ in range(POLLS_MAX):
            if message := await self.shell.go(self.messages.wait_message, 0):
                return self.receive(message)
            await self.shell.go(self.topic.info)  # lets a notification arrive
            await until_async(lambda: consumer._step is None or consumer._step.done())
        return None

    async def read_offsets(self, count):
        return [(await until_async(self.read)).offset for _ in range(count)]

    async def interrupt(self, turns=0):
        self.finish_message()
        if isinstance(self.shell, SyncShell):
            await self.shell.go(interrupt_wait, self.reader, self.messages.__next__, turns)
            return
        reading = asyncio.ensure_future(anext(self.messages))
        for _ in range(turns):
            await asyncio.sleep(0)
        reading.cancel()
        with suppress(asyncio.CancelledError):
            self.receive(await reading)

    async def commit(self):
        """Return the class of the error, if there is one."""
        self.finish_message()
        error, before = None, await self.position()
        try:
            await self.shell.go(self.messages.commit)
        except (NotHolder, NotFound) as refusal:
            error = type(refusal)
        batch, self.batch = self.batch, set()
        number, _, committed = await self.position()
        if not self.commits:
            left = [message for message in batch if message[0] != number or message[1] >= committed]
            assert bool(error) == bool(left), "commit raises exactly if messages are left"
        assert batch or not error, "commit raises once"
        assert not error or committed == before[2], "a commit that raises commits nothing"
        return error

    async def start(self):
        await self.shell.go(self.messages.start)

    async def take_over(self):
        await self.shell.go(self.topic.claim, GROUP, takeover=True)

    async def release(self):
        await self.shell.go(self.topic.release, GROUP)

    async def lose_session(self):
        self.pause()
        for client in (self.reader, self.other):
            await self.shell.retry(client.value("/alive").set, b"")

    async def recreate(self):
        await self.shell.go(self.topic.delete)
        await self.shell.go(self.topic.create, max_records=self.max_records)
        await self.publish()

    async def start_after_outage(self):
        await self.lose_session()
        await self.recreate()
        await self.start()

    async def reopen(self):
        with suppress(*((NotHolder, NotFound, LostError, OutcomeUnknown) if self.commits else ())):
            await close(self.shell, self.messages)
        self.current, self.batch = None, set()
        self.subscribe()

    async def position(self):
        status = await self.shell.go(self.topic.info)
        return status.number, status.earliest, sum(group.committed or 0 for group in status.groups)

    async def missed_in_cluster(self):
        return (await self.shell.go(self.topic.info)).groups[0].missed

    async def check(self):
        number, earliest, committed = await self.position()
        assert {(number, offset) for offset in range(earliest, committed)} <= self.processed, "only processed ones are committed"
        assert self.messages.missed <= sum(self.deleted.values()), "a missed message counts once"


@pytest.fixture
def scene(shell, node, pause):
    return Scene(shell, node, pause)


STEPS = {"read": 10, "publish": 4, "commit": 3, "interrupt": 3, "start": 3, "lose_session": 2, "recreate": 2}
STEPS |= {"take_over": 1, "release": 2, "reopen": 1, "start_after_outage": 1}


@pytest.mark.quick(1, more=7)
@pytest.mark.parametrize("seed", range(60))
async def test_generated_sequence_keeps_the_promise(scene, seed):
    rng = random.Random(seed)
    await scene.begin(commit=seed % 3 == 1, max_records=rng.choice([None, 2]))
    await scene.publish()
    for step in rng.choices(list(STEPS), STEPS.values(), k=40):
        print(step)
        if step == "interrupt":
            await scene.interrupt(rng.randrange(3))
            step = rng.choice(["read", "commit"])
        await getattr(scene, step)()
        await scene.check()
    await scene.release()
    await scene.reopen()
    await scene.publish()
    status = await scene.shell.go(scene.topic.info)
    while (await until_async(scene.read)).offset < status.end - 1:
        pass
    assert await scene.commit() is None
    await scene.check()


@pytest.mark.parametrize("shell", [SyncShell], indirect=True)
@pytest.mark.parametrize("turns", range(3))
async def test_interrupted_read_skips_no_message(scene, turns):
    await scene.begin()
    await scene.publish(4)
    for offset in range(4):
        assert await scene.read_offsets(1) == [offset]
        await scene.interrupt(turns)
    await scene.commit()


@pytest.mark.parametrize("shell", [SyncShell], indirect=True)
@pytest.mark.parametrize("turns", range(3))
async def test_interrupted_watch_skips_no_change(shell, node, turns):
    client = shell.connect(node)
    value = client.value("/v")
    changes = value.watch()
    await shell.go(changes.start)
    await shell.go(value.set, b"1")
    await shell.go(value.set, b"2")
    await shell.go(interrupt_wait, client, changes.__next__, turns)
    assert await next_of(shell, changes) is None
    await shell.go(interrupt_wait, client, changes.__next__, turns)
    assert (await next_of(shell, changes)).value == b"1"


async def lose_batch(scene, *, commit=False):
    await scene.begin(commit=commit)
    await scene.publish()
    await scene.read_offsets(3)
    await scene.lose_session()
    await scene.take_over()
    assert await scene.read() is None


@pytest.mark.parametrize("commit", [False, True])
async def test_commit_reports_a_lost_batch_once(scene, commit):
    await lose_batch(scene, commit=commit)
    assert [await scene.commit(), await scene.commit()] == [NotHolder, None]


@pytest.mark.parametrize(("count", "commit", "error"), [(3, False, None), (2, False, NotHolder), (2, True, None)])
async def test_commit_accepts_a_batch_that_was_read_again(scene, count, commit, error):
    await lose_batch(scene, commit=commit)
    await scene.release()
    await scene.read_offsets(count)
    assert await scene.commit() is error
    assert await scene.shell.go(scene.topic.committed, GROUP) == (0 if error else count)


@pytest.mark.parametrize("is_closed", [False, True])
async def test_batch_whose_commit_has_raised_comes_again_as_a_whole(scene, is_closed):
    """The caller may roll it back, with the messages that it has read after the loss."""
    await lose_batch(scene)
    await scene.release()
    await scene.read_offsets(2)
    assert await scene.commit() is NotHolder
    if is_closed:
        await close(scene.shell, scene.messages)
        assert await scene.shell.go(scene.topic.claim, GROUP) is not None
    else:
        assert await scene.read_offsets(3) == [0, 1, 2]
        assert await scene.commit() is None


@pytest.mark.parametrize("offset", [1, 3])
async def test_commit_reports_messages_that_another_consumer_has_committed(scene, offset):
    await lose_batch(scene)
    await scene.shell.go(scene.topic.commit, GROUP, offset)
    await scene.release()
    await scene.publish(1)
    assert await scene.read_offsets(4 - offset) == [*range(offset, 4)]
    with pytest.raises(NotHolder):
        await scene.shell.go(scene.messages.commit)
    assert await scene.read_offsets(1) == [offset]


@ASYNC_ONLY
async def test_task_that_waits_for_a_message_goes_on_if_another_task_commits_in_vain(scene):
    await lose_batch(scene)
    await scene.shell.go(scene.topic.commit, GROUP, 2)
    await scene.release()
    assert await scene.read_offsets(1) == [2]
    assert await scene.read() is None
    waiting = asyncio.ensure_future(anext(scene.messages))
    await until_async(scene.messages._fetching.locked)
    with pytest.raises(NotHolder):
        await scene.messages.commit()
    assert (await waiting).offset == 2


@ASYNC_ONLY
async def test_fetch_that_is_under_way_is_dropped_if_another_task_commits_in_vain(scene):
    await lose_batch(scene)
    await scene.shell.go(scene.topic.commit, GROUP, 2)
    await scene.release()
    assert await scene.read_offsets(1) == [2]
    await scene.publish()
    source = scene.messages._source
    fetch = source.fetch

    async def fetch_and_commit(start):
        source.fetch = fetch
        fetched = await fetch(start)
        with pytest.raises(NotHolder):
            await scene.messages.commit()
        return fetched

    source.fetch = fetch_and_commit
    assert (await anext(scene.messages)).offset == 2


async def test_closing_does_not_report_a_lost_batch(scene):
    await lose_batch(scene)
    await close(scene.shell, scene.messages)


async def test_messages_of_the_next_topic_do_not_replace_a_lost_batch(scene):
    await scene.begin()
    await scene.publish()
    await scene.read_offsets(3)
    await scene.recreate()
    assert await scene.read_offsets(3) == [0, 1, 2]
    assert [await scene.commit(), await scene.commit()] == [NotFound, None]


@pytest.mark.parametrize("is_recreated", [False, True])
async def test_commit_after_closing_commits_the_batch_in_its_own_topic(scene, is_recreated):
    await scene.begin()
    await scene.publish()
    await scene.read_offsets(3)
    assert await scene.read() is None
    await close(scene.shell, scene.messages)
    if is_recreated:
        await scene.recreate()
    assert await scene.commit() is (NotFound if is_recreated else None)
    await scene.check()


@pytest.mark.parametrize("is_session_lost", [True, False])
async def test_start_forgets_the_messages_of_a_deleted_topic(scene, is_session_lost):
    await scene.begin(commit=True)
    await scene.publish()
    await scene.read_offsets(1)
    if is_session_lost:
        await scene.lose_session()
    await scene.recreate()
    await scene.start()
    assert await scene.read_offsets(3) == [0, 1, 2]
    await scene.commit()
    await scene.check()


async def test_start_subscribes_again_after_a_lost_session(scene):
    await scene.begin()
    scene.messages = scene.reader.topic("/t").subscribe()
    await scene.start()
    await scene.lose_session()
    await scene.publish()
    await scene.start()
    assert await scene.read_offsets(3) == [0, 1, 2]


async def test_late_notifications_of_a_deleted_topic_do_not_restart_the_next_one(scene):
    await scene.begin()
    await scene.start()
    await scene.publish()
    await scene.recreate()
    assert await scene.read_offsets(3) == [0, 1, 2]
    assert await scene.read() is None
    assert await scene.commit() is None


@pytest.mark.parametrize("read_first", [0, 1])
async def test_missed_messages_count_once_if_the_group_is_lost(scene, read_first):
    await scene.begin(max_records=2)
    await scene.shell.go(scene.topic.seek, GROUP, 0)
    await scene.publish(read_first)
    await scene.read_offsets(read_first)
    for _ in range(2):
        await scene.publish(5)
        await scene.read_offsets(2)
        await scene.lose_session()
    await scene.read_offsets(2)
    await scene.commit()
    assert scene.messages.missed == await scene.missed_in_cluster() == 8 + read_first
