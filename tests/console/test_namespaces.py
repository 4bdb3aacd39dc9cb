"""Every page and action works for tokens with namespaces, at a console with a namespace, and with several projects."""

import json
import re
from contextlib import AsyncExitStack
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest
from coord_celery.cluster.paths import app_path, lock_path

import coord_core
from coord_core.access import Role
from coord_core.access.entries import hash_of
from coord_core.console import actions, proposals
from coord_core.health.explain import explain_last_holder, explain_lock
from tests.console.crawling import crawl
from tests.support.servers import Nodes
from tests.support.waiting import until_async

#: Each namespace has a program, whose access token and labels have this name.
PROJECTS = {"/shop": "shopper", "/shop/eu": "european", "/shopping": "stranger", "/blog": "blogger"}
TOKENS = {
    "root": ("admin", []),
    "oncall": ("operate", []),
    "anna": ("operate", ["/shop"]),
    "both": ("operate", ["/blog", "/shop"]),
    "eva": ("operate", ["/shop/eu"]),
    "owner": ("admin", ["/shop"]),
    "user": ("use", ["/shop"]),
    "reader": ("read", ["/shop"]),
    "prometheus": ("monitor", []),
    **{name: ("use", [namespace]) for namespace, name in PROJECTS.items()},
}
#: These actions need several nodes: see `test_only_administrators_of_all_namespaces_change_nodes`.
NODE_ACTIONS = {"/nodes/lead", "/nodes/remove"}
#: The actions of the Celery plugin.  Its own tests run them.
REPAIRS = {"/work/pause", "/work/resume", "/work/free", "/work/run", "/work/dismiss"}
NON_PAGE_ROUTES = {"/livez", "/metrics", "/static/{name}", "/api/v1", "/login", "/logout"}


@pytest.fixture
async def start(nodes: Nodes, tmp_path: Path):
    """Return a function that starts nodes which know TOKENS.  Each token is its own name."""
    access = tmp_path / "tokens.toml"
    access.write_text(
        "".join(
            f'[{name}]\nrole = "{role}"\nhashes = ["{hash_of(name)}"]\n' + (f"namespaces = {json.dumps(own)}\n" if own else "")
            for name, (role, own) in TOKENS.items()
        )
    )
    return lambda *names: nodes.cluster(*names, token="the cluster's", access_file=access)


@pytest.fixture
async def connect(nodes: Nodes):
    async with AsyncExitStack() as clients:

        async def connect(token: str, namespace: str = ""):
            client = coord_core.AsyncClient(nodes.url().replace("//", f"//{token}@") + namespace, label=token)
            clients.push_async_callback(client.abandon)
            return client

        yield connect


@pytest.fixture
def visitor(nodes: Nodes, open_console):
    async def visitor(token: str, namespace: str = "", **options):
        browser = open_console(nodes.url() + namespace, **options)
        assert (await browser.post("/login", {"token": token})).status == 303
        return browser

    return visitor


async def create_resources(client, name: str) -> None:
    """Create one of every kind of resource that the console shows."""
    await client.lock(f"/{name}/job").acquire()
    await client.semaphore(f"/{name}/pool", 2).acquire()
    for _ in range(2):
        await client.election(f"/{name}/leader").enter()
    await client.group(f"/{name}/workers").join()
    topic = client.topic(f"/{name}/orders")
    await topic.publish_all([coord_core.OutgoingMessage(name.encode())] * 25)
    await topic.seek("billing", 1)
    lot, busy, free = client.parking(app_path(name, "waiting")), lock_path(f"{name}.report", "7"), lock_path(f"{name}.mail", "8")
    await client.lock(busy, label=f"{name}-1").acquire()
    await lot.park(busy, f"{name}-2", b"", lock=busy)
    for piece in ("3", "4"):  # The first parked message is delivered, but its task never takes the lock.
        await lot.park(free, f"{name}-{piece}", b"", lock=free, grace=3_600)
    await lot.claim()
    await lot.commit(1)
    await client.election(f"/celery/beat/{name}").enter()
    entry = {"rule": "every 60 since 0", "until_ms": 1, "runs": 1, "last_ms": 1, "open_ms": []}
    await client.value(f"/celery/beat/{name}/progress/3").set(json.dumps({f"{name} {n}": entry for n in range(20)}).encode())
    event = {"type": "task-received", "uuid": f"{name}-1", "name": f"{name}.report", "hostname": f"celery@{name}"}
    await client.topic("/celery/events").publish(json.dumps(event).encode())


def covers(namespaces, path: str) -> bool:
    return not namespaces or any(f"{path}/".startswith(f"{each}/") for each in namespaces)


async def audit_records(client) -> list[tuple[str, dict]]:
    paths = [each.path for each in await client.topics() if each.path.endswith("/audit")]
    return [(path, json.loads(each.payload)) for path in paths for each in await client.topic(path).read()]


#: The visitors that every CI run tries.  The others run nightly.
MARKS = {("anna", ""): ()} | dict.fromkeys([("both", "/shop"), ("root", ""), ("eva", "/shop"), ("reader", "")], pytest.mark.more)


@pytest.mark.parametrize(
    ("token", "namespace"),
    [
        pytest.param(token, namespace, marks=MARKS.get((token, namespace), pytest.mark.slow))
        for token in ("root", "oncall", "anna", "both", "eva", "owner", "user", "reader")
        for namespace in ("", "/shop")
    ],
)
async def test_every_link_and_form_works(start, connect, visitor, monkeypatch, token: str, namespace: str):
    monkeypatch.setattr(actions, "ACTION_TIMEOUT_S", 0.3)  # The programs here do not stop when they are asked to.
    await start("n1")
    for project, name in PROJECTS.items():
        await create_resources(await connect(name, project), name)
    role, namespaces = Role[TOKENS[token][0].upper()], TOKENS[token][1]
    # Open a session that the logged-in user is permitted to end.
    await (await connect(token, (namespaces or ["/shop"])[-1])).wait_connected()
    browser, root = await visitor(token, namespace), await connect("root")

    visited = await crawl(browser, "/", searches=("job", "/sho"))
    broken = {url: (each.source, each.answer.text) for url, each in visited.items() if each.answer.status != 200}
    assert not broken
    reached = {urlsplit(url).path for url in visited}
    allowed = {path for path, (needed, _) in proposals.ACTIONS.items() if role >= needed} - NODE_ACTIONS
    assert reached & set(proposals.ACTIONS) == allowed
    assert {route.path for route in browser.app.routes} - reached <= {*proposals.ACTIONS, *REPAIRS, *NON_PAGE_ROUTES}
    assert bool(reached & REPAIRS) == (role >= Role.OPERATE)
    everything = " ".join(each.answer.text for each in visited.values())
    for project, name in PROJECTS.items():
        is_shown = covers(namespaces, project) and covers([namespace], project)
        for path in ("job", "pool", "leader", "workers", "orders"):
            assert (f"/{name}/{path}" in everything) == is_shown
        assert covers(namespaces, project) or name not in everything

    # Each action runs once in each project, in an order in which none removes what the next one needs.
    order = ["/work/drop", "/locks/break", "/sessions/end"]
    forms = [(url, form) for url, each in visited.items() for form in each.forms if form.method == "post" and form.action == url]
    forms = [(url, form) for url, form in forms if urlsplit(url).path not in REPAIRS]
    forms.sort(key=lambda each: order.index(path) if (path := urlsplit(each[0]).path) in order else -1)
    done = {}
    for url, form in forms:
        name = parse_qs(urlsplit(url).query).get("name", [""])[0]
        project = max((each for each in PROJECTS if covers([each], namespace + name)), key=len, default="")
        if done.setdefault((urlsplit(url).path, project), url) != url:
            continue
        chosen = {"to": form.options["to"][1]} if form.fields.get("to") == "" else {}  # it has no default
        answer = await browser.post(url, form.fields | chosen | {"reason": url})
        assert answer.status == 303, (url, answer.text)
        assert (await browser.get(answer.headers["location"])).status == 200
        [(topic, record)] = [each for each in await audit_records(root) if each[1]["reason"] == url]
        assert (record["event"], record["token"]) == ("operator acts", token)
        assert not name or record["about"].startswith(namespace + name)
        assert covers(namespaces, topic)
        assert not name or covers([topic.removesuffix("/audit")], namespace + name)
    assert {record["event"] for _, record in await audit_records(root)} <= {"operator acts"}
    for reader in (browser, await visitor("root"), await visitor("root", "/shop")):
        events = (await reader.get("/events")).text
        assert "cannot be read" not in events
        assert all(url in events for (_, project), url in done.items() if covers(["/shop"], project))


async def test_only_administrators_of_all_namespaces_change_nodes(start, connect, visitor):
    await start("n1", "n2")
    owner, root = await visitor("owner"), await visitor("root", "/shop")
    assert "/nodes/" not in (await owner.get("/")).html
    for url in ("/nodes/lead", "/nodes/remove?name=n2"):
        assert f'href="{url}"' in (await root.get("/")).html
        refused = await owner.post(url, {"reason": "mine"})
        assert (refused.status, "needs the role admin for all namespaces" in refused.text) == (403, True)
    form = (await crawl(root, "/nodes/lead"))["/nodes/lead"].forms[1]
    assert (await root.post("/nodes/lead", form.fields | {"reason": "maintenance"})).status == 303
    assert [(topic, each["reason"]) for topic, each in await audit_records(await connect("root"))] == [("/audit", "maintenance")]


async def test_page_warns_if_the_access_token_is_for_another_namespace(start, connect, visitor):
    await start("n1")
    holder = await connect("shopper", "/shop")
    await holder.lock("/job").acquire()
    assert "but your token is only for /blog" in (await (await visitor("blogger", "/shop")).get("/locks")).text
    for token, namespace in (("anna", ""), ("anna", "/shop/eu"), ("eva", "/shop"), ("root", "/shop")):
        assert "your token is only for" not in (await (await visitor(token, namespace)).get("/locks")).text
    anna, session = await visitor("anna"), holder.session.session_id
    assert "belongs to another token" in (await anna.get(f"/sessions/show?session={session}")).text
    for url in (f"/sessions/end?session={session}", "/work/drop?name=/blog/lot&key=a&id=b"):
        assert (await anna.post(url, {"reason": "mine"})).status == 403
    assert not await audit_records(await connect("root"))


@pytest.mark.parametrize(("token", "topic"), [("root", "/.coord/audit"), ("oncall", "/audit"), ("anna", "/shop/audit")])
async def test_audit_record_is_written_to_a_topic_that_the_token_may_write(start, connect, visitor, token: str, topic: str):
    await start("n1")
    root = await connect("root")
    grant = await root.lock("/shop/job").acquire()
    browser, url = await visitor(token, audit_topic="/.coord/audit"), f"/locks/break?name=/shop/job&token={grant.token}"
    assert f"The audit topic {topic} records it" in (await browser.get(url)).text
    await browser.post(url, {"reason": "it hangs", "when": "force"})
    assert [json.loads(each.payload)["reason"] for each in await root.topic(topic).read()] == ["it hangs"]
    assert "it hangs" in (await (await visitor("root", audit_topic="/.coord/audit")).get("/events")).text


async def test_page_of_a_broken_lock_shows_the_operator_who_broke_it(start, connect, visitor, monkeypatch):
    monkeypatch.setattr(actions, "ACTION_TIMEOUT_S", 0.0)
    await start("n1")
    holder, root = await connect("shopper", "/shop"), await connect("root", "/shop")
    tokens = {name: (await holder.lock(f"/{name}").acquire()).token for name in ("broken", "asked")}
    closed = holder.lock("/closed")
    tokens["closed"] = (await closed.acquire()).token
    await closed.release(quarantine=600)
    await holder.abandon()
    browser = await visitor("anna", "/shop")
    for name, when in (("broken", "force"), ("asked", ""), ("closed", "")):
        await browser.post(f"/locks/break?name=/{name}&token={tokens[name]}", {"reason": "it hangs", "when": when})
        while (state := await root._core.lock_state(f"/{name}", 0)).closed or (state.holder and not state.breaking):
            pass
        why = explain_last_holder(state.last) if state.last else explain_lock(name, state, None)
        assert "token anna in the console (over HTTP from 127.0.0.1)" in why
        assert "token anna in the console" in (await browser.get(f"/locks/show?name=/{name}")).text


@pytest.mark.more
async def test_events_page_shows_the_owners_of_expired_sessions(start, nodes: Nodes, connect, visitor):
    [node] = await start("n1")
    holder, idle = await connect("shopper", "/shop"), await connect("blogger", "/blog")
    await holder.lock("/job").acquire()
    await holder.lock("/eu/job").acquire()
    await idle.wait_connected()
    await holder.abandon()
    await idle.abandon()
    await until_async(lambda: not node.status().sessions, "expired sessions")

    async def events(token: str, namespace: str = "") -> str:
        return (await (await visitor(token, namespace)).get("/events")).text

    everything = await events("root")
    assert re.search(r"Session \d+ has expired with /shop/job, /shop/eu/job shopper pid \d+ on \S+ token shopper", everything)
    assert re.search(r"Session \d+ has expired blogger pid", everything)
    assert "has expired blogger" in await events("blogger")
    european = await events("eva", "/shop")
    assert "has expired with /eu/job shopper pid" in european
    assert not [word for word in ("blogger", "token shopper") if word in european]
    assert "shopper" not in await events("stranger")

    # After a restart, the page lists no expired sessions: a node that replays its log does not know when they expired.
    await nodes.stop("n1")
    await nodes.start("n1", token="the cluster's", access_file=node.config.access_file)
    await nodes.leader_after_startup()
    assert "has expired" not in (await events("root")).replace("no session has expired", "")


async def test_repairs_need_the_role_operate_and_metrics_the_role_read(start, connect, visitor, open_console):
    await start("n1")
    for project in ("/shop", "/blog"):
        await create_resources(await connect(PROJECTS[project], project), PROJECTS[project])
    for token, project in (("user", "/shop"), ("reader", "/shop"), ("anna", "/blog")):
        browser = await visitor(token)
        for path in REPAIRS:
            assert (await browser.post(f"{path}?name={project}/crm", {"reason": "mine"})).status == 403
    scraper = open_console()
    for headers in ({}, {"authorization": "Bearer wrong"}, {"authorization": "Basic reader"}):
        assert (await scraper.get("/metrics", **headers)).status == 401
    assert (await scraper.get("/metrics", authorization="Bearer prometheus")).status == 403
    metrics = (await scraper.get("/metrics", authorization="Bearer reader")).html
    assert ('project="/shop"' in metrics, "blog" in metrics) == (True, False)
