"""The pages in a real browser: they update themselves, an operator can act, and nothing comes from another host."""

import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from importlib import resources
from importlib.util import find_spec
from urllib.parse import urlencode

import pytest
from coord_celery.watching.reports.queues import LimitReport, QueueReport

import coord_core
from tests.coord_celery.watching.monitoring.stage import Stage, delivery
from tests.support.dev_cluster import COORD, TIMEOUT_S, Dev
from tests.support.programs import missing

api = pytest.importorskip("playwright.sync_api", reason="`make test-more` installs playwright")
CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), "")

#: Without these flags, Chromium checks for updates on the internet.
CHROMIUM_FLAGS = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
]
PAGES = ("/", "/locks", "/elections", "/groups", "/topics", "/work", "/sessions", "/events")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Dev]:
    dev = Dev("--nodes", "1")
    yield dev
    dev.stop()


@pytest.fixture(scope="module")
def url(cluster: Dev) -> Iterator[str]:
    command = [*COORD, "--url", cluster.url, "console", "--listen", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as console:
        yield console.stdout.readline().split()[-1].rstrip("/")
        console.terminate()


@pytest.fixture
def page(url: str):
    """A browser page of a phone's width.  Its errors, and its requests to other hosts, fail the test."""
    if not CHROMIUM:
        missing("chromium", "deps-more")
    errors = []
    with api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=CHROMIUM_FLAGS)
        found = browser.new_context(viewport={"width": 390, "height": 844}).new_page()
        found.set_default_timeout(TIMEOUT_S * 1000)
        found.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
        found.on("pageerror", lambda error: errors.append(str(error)))
        found.on("request", lambda request: None if request.url.startswith(url) else errors.append(request.url))
        yield found
        browser.close()
    assert errors == []


@pytest.mark.more
def test_open_page_updates_when_an_operator_breaks_the_lock(cluster: Dev, url: str, page):
    with coord_core.connect(cluster.url, label="backup") as holder, coord_core.connect(cluster.url, label="report") as waiter:
        holder.lock("/jobs/nightly").acquire()
        page.goto(f"{url}/locks/show?name=/jobs/nightly")
        page.fill("header input", "typed")
        assert "backup has had it" in page.inner_text(".lead")
        waiter.lock("/jobs/daily").acquire()
        other = page.context.new_page()
        other.goto(f"{url}/locks")
        other.click("a:has-text('/jobs/nightly')")
        other.click("a:has-text('Break this lock')")
        other.fill("#reason", "it hangs")
        other.click("button.danger")
        assert "backup has had it" in other.inner_text(".lead")  # the break waits for the holder
        holder.close()
        page.bring_to_front()
        page.locator(".lead", has_text="free").wait_for()
        assert page.input_value("header input") == "typed"


@pytest.mark.more
def test_table_stays_sorted_when_its_page_updates_and_times_name_their_zone(cluster: Dev, url: str, page):
    wide = page.context.browser.new_context(timezone_id="Asia/Tokyo", locale="en-US").new_page()
    wide.set_default_timeout(TIMEOUT_S * 1000)
    with coord_core.connect(cluster.url) as client:
        for name, size in {"a": 2_000, "b": 3, "c": 900}.items():
            client.topic(f"/sorted/{name}").publish(bytes(size))
        wide.goto(f"{url}/topics?prefix=/sorted/")
        wide.click("thead button:has-text('Size')")
        client.topic("/sorted/d").publish(bytes(500))
        wide.locator("tbody th", has_text="/sorted/d").wait_for()
        names = [name.strip() for name in wide.locator("tbody th").all_inner_texts() if "/sorted/" in name]
        assert names == [f"/sorted/{name}" for name in "acdb"]
        wide.goto(f"{url}/topics/show?name=/sorted/a")
        assert wide.locator("time.moment").first.inner_text().endswith("GMT+9")


@pytest.mark.more
def test_durations_are_sorted_by_their_length(cluster, url, page):
    page.set_viewport_size({"width": 1200, "height": 800})
    with ExitStack() as clients:
        for ttl in ("2h", "50s", "4m"):
            clients.enter_context(coord_core.connect(f"{cluster.url}?ttl={ttl}", label=f"ttl-{ttl}")).lock(f"/{ttl}").acquire()
        page.goto(f"{url}/sessions")
        page.click("thead button:has-text('Lease')")
        assert re.findall(r"ttl-(\w+)", page.inner_text("tbody")) == ["2h", "4m", "50s"]


@pytest.mark.slow
@pytest.mark.skipif(find_spec("axe_playwright_python") is None, reason="`make test-more` installs axe-playwright-python")
def test_pages_are_accessible(cluster: Dev, url: str, page):
    """Checks what axe-core can detect: contrasts, labels and landmarks."""
    axe = resources.files("axe_playwright_python").joinpath("axe.min.js").read_text()
    # Bypass the content security policy, which would block axe-core's script.
    other = page.context.browser.new_context(bypass_csp=True).new_page()
    with coord_core.connect(cluster.url, label="backup") as client:
        grant = client.lock("/jobs/nightly").acquire()
        client.group("/workers").join(b"queue=mail")
        client.election("/scheduler").enter()
        client.topic("/orders").publish(b"4711")
        client.parking("/mail/lot").park("alice", "digest-1", b"send it", lock="/jobs/nightly")
        shown = ("/locks/show?name=/jobs/nightly", "/groups/show?name=/workers", "/elections/show?name=/scheduler")
        shown += ("/topics/message?name=/orders&offset=0", "/locks?q=orders")
        shown += ("/topics/show?name=/orders", f"/sessions/show?session={client.session.session_id}")
        for path in (
            *PAGES,
            *shown,
            *celery_pages(client),
            f"/locks/break?name=/jobs/nightly&token={grant.token}",
            "/login?refused=1",
        ):
            other.goto(url + path)
            other.evaluate(axe)
            for scheme in ("light", "dark"):
                other.emulate_media(color_scheme=scheme)
                found = other.evaluate("axe.run()")["violations"]
                assert [(each["id"], each["nodes"][0]["html"]) for each in found] == [], (path, scheme)


def celery_pages(client) -> list[str]:
    """Create data for the pages about Celery, and return those that are not in the menu."""
    stage, long = Stage(client), "w" * 150
    stage.worker()
    stage.hold("first")
    stage.park("second")
    stage.reserve("late", key=long, ago=100)
    stage.publish(delivery("broken", "started", "failed", exception=f"Oops({long})", traceback=f"Traceback:\n  {long}", args=long))
    stage.report(QueueReport(long, 5, filled_at=1, moved_at=1), limits=(LimitReport("crm", "/crm", True, 5, "9/m"),))
    stage.outcomes("failed", entry=long, due=stage.was_due(600, name=long), detail=f"Oops({long})")
    stage.outcomes("succeeded", "failed", detail=f"Oops({long})")
    return [
        "/work/beat",
        "/work/pause?name=/crm",
        "/work/tasks",
        "/work/task?id=broken",
        "/work/task?id=broken&show=arguments",
        "/work/task?id=late",
        "/work/kind?name=shop.sync",
        "/work/workers",
        "/locks?q=shop",
    ]


@pytest.mark.slow
def test_browser_copies_a_command_exactly(cluster: Dev, url: str, page):
    name = "/it's  $HOME `id` ü\xa0\xad\n "
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    with coord_core.connect(cluster.url, label="backup") as client, client.lock(name):
        page.goto(f"{url}/locks/show?{urlencode({'name': name})}")
        page.get_by_role("button", name="Copy").click()
        command = page.evaluate("navigator.clipboard.readText()")
        page.locator(".command code").select_text()
        assert page.evaluate("getSelection().toString()") == command

        in_shell = f"{shlex.join(COORD)} --url {shlex.quote(cluster.url)}{command.removeprefix('coord')}"
        assert "backup" in subprocess.run(["bash", "-c", in_shell], capture_output=True, text=True, check=True).stdout


@pytest.mark.slow
def test_pages_fit_a_phone(cluster: Dev, url: str, page):
    with coord_core.connect(cluster.url) as client:
        for path in (*celery_pages(client), *PAGES):
            assert page.goto(url + path).ok, path
            assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), path


@pytest.mark.slow
def test_phone_layout_keeps_the_menu_and_important_details_visible(cluster: Dev, url: str, page):
    with coord_core.connect(cluster.url) as client, client.semaphore("/pool", 1):
        client.topic("/mails").publish(b"4711")
        client.topic("/mails").seek("sender", "earliest")
        page.goto(url)
        assert page.evaluate("[...document.querySelectorAll('nav > *')].every(a => a.getBoundingClientRect().right <= innerWidth)")
        assert "Disk free" in page.inner_text("main")
        page.goto(f"{url}/locks/show?name=/pool")
        assert page.is_visible("main a[href*='/sessions/show']")
        page.goto(f"{url}/topics/show?name=/mails")
        assert page.is_visible("main a[href*='from=0']")


@pytest.mark.more
@pytest.mark.parametrize("has_script", [True, False])
def test_double_click_acts_once_and_shows_the_success(cluster: Dev, url: str, page, has_script: bool):
    tab = page.context.browser.new_context(java_script_enabled=has_script).new_page()
    tab.set_default_timeout(TIMEOUT_S * 1000)
    name, reason = f"/clicked/{has_script}", f"double click {has_script}"
    with coord_core.connect(cluster.url) as holder:
        tab.goto(f"{url}/locks/break?name={name}&token={holder.lock(name).acquire().token}")
        tab.fill("#reason", reason)
        button = tab.locator("button.danger").bounding_box()
        for _ in range(2):  # the first response is still to come, because the break waits for the holder
            with tab.expect_request(lambda request: request.method == "POST"):
                tab.mouse.click(button["x"] + 5, button["y"] + 5)
        tab.locator("#receipt").wait_for()  # the holder must not release the lock before the console has acted
    while "Waiting" in tab.inner_text("#receipt"):
        tab.reload()
    assert tab.inner_text("#receipt").startswith(f"The lock {name} was taken from")
    with coord_core.connect(cluster.url) as client:
        assert sum(reason.encode() in each.payload and b'"console"' in each.payload for each in client.topic("/audit").read()) == 1


@pytest.mark.more
def test_notice_changes_from_waiting_to_the_outcome_on_each_open_page(cluster: Dev, url: str, page):
    with coord_core.connect(f"{cluster.url}?ttl=2m", label="backup") as holder:
        lock = holder.lock("/followed")
        page.goto(f"{url}/locks/break?name=/followed&token={lock.acquire().token}")
        page.fill("#reason", "it hangs")
        page.click("button.danger")
        assert page.inner_text("#receipt").startswith("Waiting for backup")
        assert "An operator has asked the holder to stop" in page.inner_text("main")
        form = page.context.new_page()  # a form does not refresh itself, but its notice does
        form.goto(f"{url}/work/drop?name=/lot&key=a&id=b")
        form.fill("#reason", "typed")
        assert form.inner_text("#receipt").startswith("Waiting for backup")
    for each in (page, form):
        each.bring_to_front()
        each.locator("#receipt", has_text="The lock /followed was taken from").wait_for()
        assert each.locator("#receipt p").count() == 1
    assert form.input_value("#reason") == "typed"
    page.locator(".lead", has_text="free").wait_for()
    with page.expect_response(lambda response: "x-refresh" in response.request.headers):
        pass
    assert "was taken from" in page.inner_text("#receipt"), "the outcome stays while the page refreshes"


@pytest.mark.more
def test_message_is_opened_by_its_number_and_keeps_its_white_space(cluster: Dev, url: str, page):
    with coord_core.connect(cluster.url) as client:
        for payload in (b"a  b\n c\t" + b"x" * 3_000 + b" END", b"newer"):
            client.topic("/spaced").publish(payload)
    page.goto(f"{url}/topics/show?name=/spaced")
    page.fill("#offset", "0")
    page.click("button:has-text('Open')")
    page.locator("h1", has_text="Message 0").wait_for()
    assert page.inner_text(".payload") == "a  b↵\n c\\x09" + "x" * 3_000 + " END"
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


@pytest.mark.more
def test_page_says_that_it_is_old_while_it_is_paused_or_was_hidden(url: str, page):
    page.clock.install()
    page.goto(f"{url}/sessions")
    page.click("#pause")
    assert "updates are paused. It is from" in page.inner_text("#offline")
    page.click("#pause")
    page.locator("#offline").wait_for(state="hidden")
    set_hidden = """hidden => {
        Object.defineProperty(document, "hidden", {value: hidden, configurable: true});
        document.dispatchEvent(new Event("visibilitychange"));
        return document.querySelector("#offline:not([hidden])")?.textContent;
    }"""
    page.evaluate(set_hidden, True)
    page.clock.fast_forward("01:00:00")
    assert "still being updated. It is from" in page.evaluate(set_hidden, False)
    page.locator("#offline").wait_for(state="hidden")


@pytest.mark.more
def test_back_button_shows_the_present_holder(cluster: Dev, url: str, page):
    with coord_core.connect(cluster.url) as client:
        with client.lock("/back", label="former"):
            page.goto(f"{url}/locks/show?name=/back")
            page.goto(f"{url}/sessions")
        with client.lock("/back", label="present"):
            page.go_back()
            page.locator(".lead", has_text="present").wait_for()
