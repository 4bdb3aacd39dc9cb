"""Actions show their consequences, require a reason, take effect, and are recorded in the audit topic."""

import asyncio
import json

import pytest

import coord_core
from coord_core.console import actions
from coord_core.console.app import create_app
from tests.console.browser import Browser
from tests.support.servers import TIMEOUT_S, Nodes
from tests.support.waiting import until_async


@pytest.fixture
async def browser(nodes: Nodes, open_console) -> Browser:
    await nodes.cluster("n1")
    return open_console()


async def test_lock_is_broken_with_a_reason(browser: Browser, nodes: Nodes):
    async with coord_core.connect_async(nodes.url(), label="backup") as client:
        await client.topic("/audit").create()
        lock = client.lock("/jobs/nightly")
        grant = await lock.acquire()
        url = f"/locks/break?name=/jobs/nightly&token={grant.token}"
        asked = await browser.get(url)
        assert "backup" in asked.text
        assert "loses the lock, and learns of it with its next keep-alive" in asked.text
        assert f"coord locks break /jobs/nightly --token {grant.token}" in asked.text
        assert "Give a reason" in (await browser.post(url, {"reason": " "})).text
        assert await client.lock("/jobs/nightly").holder() is not None
        breaking = asyncio.create_task(browser.post(url, {"reason": "h1 burns"}))
        while (await client._core.lock_state("/jobs/nightly", 0)).breaking is None:
            assert not breaking.done()
        await lock.release()
        done = await breaking
        assert (done.status, done.headers["location"]) == (303, "/locks/show?name=%2Fjobs%2Fnightly")
        assert await client.lock("/jobs/nightly").holder() is None
        records = [json.loads(message.payload) for message in await client.topic("/audit").read()]
        assert len(records) == 1
        assert (records[0]["request"], records[0]["about"], records[0]["reason"]) == ("LockBreak", "/jobs/nightly", "h1 burns")
        assert "h1 burns" in (await browser.get("/events")).text
        assert "look at the lock again" in (await browser.post(url, {"reason": "again"})).text


@pytest.mark.parametrize("is_applications", [False, True])
async def test_console_chooses_the_age_of_its_audit_topic_only(browser: Browser, nodes: Nodes, is_applications):
    async with coord_core.connect_async(nodes.url()) as client, client.lock("/busy"):
        await client.topic("/audit").publish(b"an order" if is_applications else b'{"event": "lock broken", "node": "n1"}')
        await client.parking("/lot").park("alice", "one", b"", lock="/busy")
        await browser.post("/work/drop?name=/lot&key=alice&id=one", {"reason": "not needed"})
        info = await client.topic("/audit").info()
        assert (info.end, info.keeps_unread) == (2, is_applications)


async def test_operator_can_drop_parked_messages(browser: Browser, nodes: Nodes):
    async with coord_core.connect_async(nodes.url()) as client, client.lock("/busy"):
        lot, url = client.parking("/lot"), "/work/drop?name=/lot&key=alice&id=one"
        await lot.park("alice", "one", b"", lock="/busy")
        assert "coord parking drop /lot alice one" in (await browser.get(url)).text
        assert (await browser.post(url, {"reason": "not needed"})).status == 303
        assert not await lot.waiting("alice")
        assert "does not wait any more" in (await browser.post(url, {"reason": "again"})).text
        records = [json.loads(message.payload) for message in await client.topic("/audit").read()]
        assert [record["event"] for record in records] == ["operator acts", "operator acts", "action refused"]


async def test_operator_can_seek_a_consumer_group_and_end_a_session(browser: Browser, nodes: Nodes):
    async with coord_core.connect_async(nodes.url(), label="backup") as client:
        for number in range(3):
            await client.topic("/orders").publish(b"%d" % number)
        await client.topic("/orders").seek("billing", "earliest")
        await browser.post("/topics/seek?name=/orders&group=billing", {"reason": "skip them", "to": "latest"})
        assert await client.topic("/orders").committed("billing") == 3
        assert "Continue with: The next new message (skips 3)" in (await browser.get("/events")).text
        await client.lock("/a").acquire()
        session = client.session.session_id
        await browser.post(f"/sessions/end?session={session}", {"reason": "it hangs", "when": "force"})
        assert "There is no session" in (await browser.get(f"/sessions/show?session={session}")).text


async def test_cross_site_actions_are_refused(browser: Browser, nodes: Nodes):
    async with coord_core.connect_async(nodes.url()) as client:
        grant = await client.lock("/a").acquire()
        url = f"/locks/break?name=/a&token={grant.token}"
        for headers in (
            {"sec-fetch-site": "cross-site"},
            {"sec-fetch-site": "same-site"},
            {"sec-fetch-site": "", "origin": "http://evil.example"},
            {"sec-fetch-site": "", "origin": "null"},
        ):
            assert (await browser.post(url, {"reason": "evil"}, **headers)).status == 403
        assert await client.lock("/a").holder() is not None


async def test_first_action_creates_the_audit_topic(browser: Browser, nodes: Nodes):
    """Nodes with an `audit_topic` create it only with their first record."""
    async with coord_core.connect_async(nodes.url()) as client:
        await client.topic("/orders").publish(b"4711")
        await client.topic("/orders").seek("billing", "earliest")
    await browser.post("/topics/seek?name=/orders&group=billing", {"reason": "test orders", "to": "latest"})
    events = await browser.get("/events")
    assert "test orders" in events.text
    assert 'audit_topic = "/audit"' in events.text


async def test_seek_can_skip_only_the_failing_message(browser: Browser, nodes: Nodes):
    async with coord_core.connect_async(nodes.url()) as client:
        topic, url = client.topic("/orders"), "/topics/seek?name=/orders&group=billing"
        for number in range(5):
            await topic.publish(b"%d" % number)
        await topic.seek("billing", 1)
        asked = await browser.get(url)
        assert "Continue with Choose… Message 2 (skips only message 1)" in asked.text
        assert "coord topic seek /orders billing 2" in asked.text
        for _ in range(2):  # Submitting the form twice must not skip a second message.
            await browser.post(url, {"reason": "it is no JSON", "to": "2"})
            assert await topic.committed("billing") == 2
        assert "This choice is not available any more" in (await browser.post(url, {"reason": "again", "to": "2"})).text
        assert "can be further than it has committed" in (await browser.get("/topics/show?name=/orders")).text


@pytest.mark.parametrize("fault", ["refused", "silent"])
async def test_action_needs_an_audit_record_unless_the_visitor_waives_it(
    browser: Browser, nodes: Nodes, monkeypatch, caplog, fault: str
):
    caplog.set_level("INFO", "coord.console")
    async with coord_core.connect_async(nodes.url()) as client:
        answers = asyncio.Event()
        if fault == "refused":
            await client.value("/audit").set(b"no topic")
        else:
            publish = coord_core.AsyncDistributedTopic.publish

            async def publish_late(topic, message):
                await answers.wait()
                return await publish(topic, message)

            monkeypatch.setattr(coord_core.AsyncDistributedTopic, "publish", publish_late)
            monkeypatch.setattr(actions, "AUDIT_TIMEOUT_S", 0.05)
        url = f"/locks/break?name=/a&token={(await client.lock('/a').acquire()).token}"
        assert "unrecorded" not in (await browser.get(url)).html
        refused = await browser.post(url, {"reason": "it hangs"})
        assert refused.status == 409
        assert "Nothing was done, because the audit record could not be written to /audit" in refused.text
        assert 'name="unrecorded" value="yes">' in refused.html
        assert await client.lock("/a").holder() is not None
        assert (await browser.post(url, {"reason": "it still hangs", "when": "force", "unrecorded": "yes"})).status == 303
        assert await client.lock("/a").holder() is None
        assert "it still hangs" in caplog.text
        answers.set()
        await until_async(lambda: not browser.app.state.background_tasks, "the last record")
        assert "nothing was done, because the audit topic did not confirm the record" in caplog.text
        assert (await browser.get("/events")).status == 200


def test_audit_topic_must_be_a_path():
    with pytest.raises(coord_core.errors.InvalidConfig, match="the audit topic is a path"):
        create_app("coord://127.0.0.1:1", audit_topic="audit")


async def test_operator_can_remove_a_node(nodes: Nodes, open_console):
    await nodes.cluster("n1", "n2", "n3")
    browser, url = open_console(), "/nodes/remove?name=n3"
    assert "The cluster then has 2 nodes (n1, n2), and works only while a majority" in (await browser.get(url)).text
    async with asyncio.timeout(TIMEOUT_S):
        # Retry, because the removal is refused while a node that has stalled seems to be down.
        while (answer := await browser.post(url, {"reason": "h3 is retired"})).status != 303:
            assert "no working majority" in answer.text
        while "The cluster has no member n3" not in (await open_console().get(url)).text:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.05)


async def test_next_page_says_once_what_was_done_and_only_to_that_visitor(browser: Browser, nodes: Nodes):
    async with coord_core.connect_async(nodes.url()) as client:
        grant = await client.lock("/<b>").acquire()
        form = {"reason": "test", "when": "force"}
        following = (await browser.post(f"/locks/break?name=/<b>&token={grant.token}", form)).headers["location"]
        done = "The lock /<b> was taken from"
        assert done not in (await Browser(browser.app).get(following)).text
        assert done not in (await browser.get(following, x_refresh="1")).text, "another tab"
        assert done in (await browser.get(following)).text
        assert done not in (await browser.get(following)).text


async def test_action_that_goes_on_is_not_reported_as_done(browser: Browser, nodes: Nodes, monkeypatch):
    may_end = asyncio.Event()
    monkeypatch.setattr(actions, "ACTION_TIMEOUT_S", 0.01)
    monkeypatch.setattr(coord_core.AsyncParkingLot, "unpark", lambda *_: may_end.wait())
    await browser.post("/work/drop?name=/lot&key=alice&id=one", {"reason": "test"})
    assert "Waiting for “Drop it” to finish" in (await browser.get("/")).text
    may_end.set()
