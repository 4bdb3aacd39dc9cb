"""The pages of a topic and of a message: bytes are shown exactly, and a group's next message exists."""

import html
import json
import re
from collections.abc import AsyncIterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

import coord_core
from coord_core import AsyncClient, OutgoingMessage
from coord_core.protocol.topics import PAYLOAD_BYTES_MAX
from coord_core.text import escaped_bytes
from tests.console.browser import Browser
from tests.console.crawling import crawl
from tests.support.servers import Nodes

LOOKALIKES = [
    *(b"a%cb" % byte for byte in b"\0\t\n\x0b\x0c\r\x1c\x1d\x1e \x85\xff"),
    *(f"a{between}b".encode() for between in ("", "\r\n", " \n", "\x85", "\xa0", "\u200b", "\u202e", "\u2028", "\u3164", "\ufe0f")),
    *(text.encode() for text in ("ab ", " ab", "ab\n", "\nab", "\xe9", "e\u0301", "a↵b", "a↵ b", "a<br>b", "")),
    *(rb"a\nb", rb"a\x00b", rb"a\\x00b", b"a\\\0b", rb"a\xffb", rb"ab\x20"),
]


@pytest.fixture
async def browser(nodes: Nodes, open_console) -> Browser:
    await nodes.cluster("n1")
    return open_console()


@pytest.fixture
async def client(browser: Browser, nodes: Nodes) -> AsyncIterator[AsyncClient]:
    async with coord_core.connect_async(nodes.url()) as client:
        yield client


def visible(page: str, kind: str = "payload") -> list[str]:
    """Return what people can tell apart in each element of this class."""
    texts = (html.unescape(re.sub("<[^>]*>", "", each)) for each in re.findall(f'<code class="{kind}">(.*?)</code>', page, re.S))
    return ["".join(each for each in " ".join(text.split()) if each.isprintable()) for text in texts]


@given(
    st.lists(st.sampled_from([b"\\", b"x", b"0a", b"n", b"\n", b"\t", b" ", "é".encode()]) | st.binary(max_size=2)), st.booleans()
)
def test_escaped_bytes_can_be_read_back(parts: list[bytes], is_multiline: bool):
    def unescaped(found: re.Match[bytes]) -> bytes:
        pairs, is_escape = divmod(len(found[1]), 2)
        return b"\\" * pairs + ((b"\\" + found[2]).decode("unicode_escape").encode("latin-1") if is_escape else found[2])

    data = b"".join(parts)
    shown = escaped_bytes(data, is_multiline=is_multiline)
    escapes = rb"(\\+)(x[0-9a-f]{2})" if is_multiline else rb"(\\+)(x[0-9a-f]{2}|[nrt])"
    assert re.sub(escapes, unescaped, shown.encode()) == data
    assert shown.replace("\n", "" if is_multiline else "\n").isprintable()


async def test_different_bytes_never_look_the_same(browser: Browser, client: AsyncClient):
    await client.topic("/odd").publish_all(OutgoingMessage(each, {"h": each}, each) for each in LOOKALIKES)
    for each in LOOKALIKES:
        await client.group("/odd-members").join(each)
    pages = "".join([(await browser.get(f"/topics/show?name=/odd&from={start}")).html for start in (0, 20)])
    members = (await browser.get("/groups/show?name=/odd-members")).html
    for shown in (visible(pages), visible(pages, "bytes key"), visible(pages, "bytes value"), visible(members)):
        assert len(set(shown)) == len(shown) == len(LOOKALIKES)


async def test_text_and_json_are_shown_as_they_are(browser: Browser, client: AsyncClient):
    texts = ["Grüße, 世界 👍", json.dumps({"say": 'a "word"\nü', "path": "C:\\new"}), "שלום עולם"]
    await client.topic("/plain").publish_all(OutgoingMessage(text.encode()) for text in texts)
    page = await browser.get("/topics/show?name=/plain")
    assert visible(page.html) == texts[::-1]
    assert "20 bytes" in page.text


async def test_longest_message_can_be_read_to_its_end(browser: Browser, client: AsyncClient):
    texts = [("x" + "é" * PAYLOAD_BYTES_MAX)[: PAYLOAD_BYTES_MAX // 2 - 1] + end for end in ("END", "end")]
    await client.topic("/long").publish_all([OutgoingMessage(texts[0].encode())])
    await client.topic("/long").publish_all([OutgoingMessage(texts[1].encode())])
    listed = await browser.get("/topics/show?name=/long")
    assert len(listed.html) < 20_000
    assert "\\x" not in listed.text, "the list cuts between two characters"
    assert len(set(re.findall(r"SHA-256 (\w+)", listed.text))) == 2
    assert 'href="/topics/message?name=%2Flong&amp;offset=0"' in listed.html
    page = await browser.get("/topics/message?name=/long&offset=0")
    assert visible(page.html) == texts[:1]
    assert "262,144 bytes" in page.text
    assert "45 4e 44" in page.text


async def test_long_metadata_can_be_read_to_its_end(browser: Browser, client: AsyncClient):
    member = await client.group("/workers").join(b"x" * 4_000 + b"END")
    assert f"member={member.member}" in (await browser.get("/groups/show?name=/workers")).html
    assert "xEND 4,003 bytes" in (await browser.get(f"/groups/show?name=/workers&member={member.member}")).text


async def test_number_without_a_message_gets_a_clear_answer(browser: Browser, client: AsyncClient):
    await client.topic("/short").create(max_records=2)
    for number in range(5):
        await client.topic("/short").publish(b"order %d" % number)
    for query, status, text in (
        ("message?name=/short&offset=+3", 200, "order 3"),
        ("message?name=/short&offset=0", 404, "Message 0 was deleted"),
        ("message?name=/short&offset=5", 404, "Message 5 has not been published yet"),
        ("message?name=/short&offset=" + "9" * 18, 404, "has not been published yet"),
        ("message?name=/short&offset=-1", 400, "“-1” is not the number of a message"),
        ("message?name=/short&offset=" + "9" * 5_000, 400, "is not the number of a message"),
        ("message?name=/short", 400, "is not the number of a message"),
        ("show?name=/short&from=0", 200, "The messages before 3 were deleted"),
        ("show?name=/short&from=9", 200, "Message 9 has not been published yet"),
    ):
        page = await browser.get(f"/topics/{query}")
        assert (page.status, text in page.text) == (status, True), page.text
        assert status == 200 or "The topic has the messages 3 to 4" in page.text
    assert "There is no topic /none" in (await browser.get("/topics/message?name=/none&offset=0")).text


async def test_next_message_of_a_group_exists(browser: Browser, client: AsyncClient):
    topic = client.topic("/short")
    await topic.create(max_records=2)
    await topic.seek("slow", "earliest")
    for _ in range(5):
        await topic.publish(b"")
    await topic.seek("fast", "latest")
    text = (await browser.get("/topics/show?name=/short")).text
    assert "fast 0 nobody none yet 0" in text
    assert "slow 2 nobody reads 3 3" in text
    position = await browser.get("/api/v1/positions/short?group=slow")
    assert json.loads(position.html) == {"offset": 3, "lag": 2, "missed": 3}


@pytest.mark.parametrize("kind", ["task-received", "task-sent", "task-failed"])
async def test_arguments_of_a_task_are_shown_only_on_request(browser: Browser, client: AsyncClient, kind: str):
    event = {"type": kind, "uuid": "t0", "args": "('swordfish',)", "exception": "KeyError('swordfish')"}
    await client.topic("/events").publish(json.dumps(event).encode(), {"error": repr(event)})
    pages = await crawl(browser, "/topics/show?name=/events")
    assert not [url for url, page in pages.items() if "swordfish" in page.answer.html or "73 77 6f" in page.answer.html]
    assert "left out" in pages["/topics/show?name=/events"].answer.text
    [form] = [form for form in pages["/topics/message?name=%2Fevents&offset=0"].forms if "whole" in form.fields]
    query = "&".join(f"{name}={value}" for name, value in form.fields.items())
    assert visible((await browser.get(f"{form.action}?{query}")).html) == [json.dumps(event)]
