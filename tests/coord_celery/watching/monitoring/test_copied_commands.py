"""Each command that a page or `why` offers works in a real shell, exactly as it is copied."""

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from html import unescape
from pathlib import Path
from urllib.parse import urlencode

import pytest
from coord_celery.cluster.paths import APPS, lock_path, lost_path
from coord_celery.watching.monitoring.arguments import shown_entry
from coord_celery.watching.reports.queues import LimitReport, QueueReport

import coord_core
from coord_core.client.jobs import NO_OWNER, Jobs
from coord_core.client.lost_runs import LostRuns
from coord_core.protocol.jobs import LOCK, AcquireAll, Need
from coord_core.protocol.lost_runs import Will
from coord_core.server.ports import reserve
from tests.coord_celery.processes import with_our_path
from tests.coord_celery.watching.monitoring.stage import BEAT, LOT, Stage
from tests.support.dev_cluster import COORD, TIMEOUT_S, coord
from tests.support.waiting import until

ODD = '-it\'s  "$HOME" `id` ü\xa0\xad!'
ENTRY = f"shop.sync({ODD!r})"
APP = f"""
import os
from celery import Celery
from coord_celery import Limit, limited_task

app = Celery("shop", broker=os.environ["BROKER"])
app.conf.coord_url = os.environ["COORD_URL"]
app.conf.coord_hash_keys = True
app.conf.beat_schedule = {{{ENTRY!r}: {{"task": "shop.sync", "schedule": 86_400}}}}

@limited_task(app, limits=[Limit({ODD!r}, limit=2, key="{{user}}")])
def export(user): ...
"""


def commands_in(html):
    """Return the text of each piece of code that is a command, as a browser copies it."""
    texts = (unescape(re.sub("<[^>]+>", "", code)) for code in re.findall("<code>(.*?)</code>", html, re.DOTALL))
    return [text for text in texts if text.startswith(("coord ", "celery "))]


@pytest.fixture
def stage(app):
    stage = Stage(app.coord_link.client())
    stage.worker()
    return stage


@pytest.fixture
def shell(app, tmp_path, redis_socket):
    """Return a function that runs a command as an operator would: in the app's directory, with the app's URL."""
    (tmp_path / "shop.py").write_text(APP)
    environment = with_our_path(COORD_URL=app.conf.coord_url, BROKER=f"redis+socket://{redis_socket}")
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"

    def run(command, **variables):
        words = ["bash", "-c", command]
        done = subprocess.run(words, cwd=tmp_path, env=environment | variables, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout

    return run


@pytest.mark.parametrize("has_namespace", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_commands_for_a_tasks_lock_work_whatever_the_namespace_of_the_console(app, cluster, stage, consoles, shell, has_namespace):
    console = consoles(app.conf.coord_url if has_namespace else cluster.url)
    path = lock_path("shop.sync", ODD)
    stage.hold("holder-7", path)
    name = path if has_namespace else stage.client.namespace + path

    (show,) = commands_in(console.get(f"/locks/show?{urlencode({'name': name})}").html)
    assert "holder-7" in shell(show)


@pytest.mark.slow
def test_commands_of_the_cores_pages_and_forms_work(app, cluster, stage, consoles, shell):
    console, client = consoles(cluster.url), stage.client
    lock, lot, topic, election, group = (f"/{kind}/{ODD} " for kind in ("lock", "lot", "topic", "election", "group"))

    def command_at(page, name, **query):
        (command,) = commands_in(console.get(f"{page}?{urlencode({'name': client.namespace + name, **query})}").html)[:1]
        return command

    token = client.lock(lock).acquire().token
    client.parking(lot).park(ODD, ODD, b"", lock=lock)
    client.topic(topic).publish(b"first message")
    client.topic(topic).seek(ODD, "earliest")
    member = client.group(group).join(b"a-member")
    assert "a-member" in shell(command_at("/groups/show", group))
    member.leave()
    with client.election(election).lead():
        shell(command_at("/elections/show", election))

    assert "first message" in shell(f"{command_at('/topics/show', topic)} --limit 1")
    shell(command_at("/topics/seek", topic, group=ODD))
    assert client.topic(topic).info().groups[0].lag == 0
    assert "$HOME" in shell(command_at("/work/parked", lot, key=ODD))
    shell(command_at("/work/drop", lot, key=ODD, id=ODD))
    assert not client.parking(lot).waiting(ODD)
    shell(command_at("/locks/break", lock, token=token) + " --force")  # otherwise it waits for this holder to stop
    until(lambda: client.lock(lock).holder() is None, "the lock is free")


def offered(console, verb):
    (command,) = {command for command in commands_in(console.get("/").html) if f" {verb} " in command}
    return command


def test_command_of_a_finding_frees_a_long_key_that_it_does_not_show(app, stage, consoles, shell):
    stage.report(module="shop")
    stage.reserve("lost", key=ODD * 20, ago=60)
    stage.reserve("kept", key="other", ago=0)
    console = consoles(app.conf.coord_url)
    assert shell(offered(console, "queue clear")) == "freed 1 key\n"
    assert list(console.states()) == ["kept"]


@pytest.mark.slow
def test_commands_of_findings_resume_a_hashed_key_and_enable_an_entry(app, stage, consoles, shell):
    stage.report(module="shop", limits=(LimitReport(ODD, f"/{ODD}", is_shared=True, has_keys=True, limit=2),))
    path = f"/{ODD}/{'0' * 32}"
    stage.client.semaphore(path, 2).set_limit(0)
    Jobs(stage.client).pause(path, 600)
    stage.was_due(1, name=ENTRY)
    shell(f"celery -A shop coord beat disable \"$(cat <<'END'\n{ENTRY}\nEND\n)\"")

    console = consoles(app.conf.coord_url)
    resume, enable = offered(console, "resume"), offered(console, "beat enable")
    assert shown_entry(ENTRY) in enable
    assert {resume, enable} <= set(re.findall("`([^`]+)`", shell("celery -A shop coord why || true")))
    assert "is over" in shell(resume)
    assert Jobs(stage.client).paused_s(path) == 0
    assert shell(enable) == "done\n"
    (listing,) = (command for command in commands_in(console.get(f"/work/beat?name={BEAT}").html) if "beat ls" in command)
    assert shown_entry(ENTRY) in shell(listing)


def test_command_has_no_placeholder_if_the_apps_module_is_not_known(app, stage, consoles):
    stage.report(QueueReport("mail", 1))
    page = consoles(app.conf.coord_url).get("/")
    assert "celery worker -Q mail" in commands_in(page.html)
    assert "Set CELERY_APP" in page.text


@pytest.mark.slow
def test_offered_command_starts_a_worker_of_the_app_for_a_queue(site):
    site.app.tasks["send"].delay()
    site.worker("one")
    (start,) = until(lambda: [each for each in commands_in(site.console.get("/").html) if "-Q" in each], "a command", poll_s=0.3)
    site.start("bash", "-c", f"PATH={Path(sys.executable).parent}:$PATH; {start}")
    until(lambda: site.runs("send"), "the new worker has run the task")


@pytest.fixture
def two_urls(tmp_path):
    """COORD_URL and COORD_ADMIN_URL of three nodes that `coord init` has set up."""
    with ExitStack() as stack:
        addresses = [f"127.0.0.1:{stack.enter_context(reserve('127.0.0.1')).getsockname()[1]}" for _ in range(3)]
        made = dict(line.split("=", 1) for line in coord("init", *addresses).stdout.splitlines())
        environment = os.environ | {name: made[name] for name in ("COORD_SECRET", "COORD_NODES")}
        for number, address in enumerate(addresses):
            words = [*COORD, "-q", "server", "--quick-start", "--listen", address, f"--data-dir={tmp_path}/n{number}"]
            stack.callback(stack.enter_context(subprocess.Popen(words, env=environment)).kill)
        yield {name: made[name] for name in ("COORD_URL", "COORD_ADMIN_URL")}


@pytest.mark.slow
def test_commands_that_need_more_than_the_role_of_programs_take_the_admin_url(two_urls, consoles, shell):
    url = two_urls["COORD_ADMIN_URL"]

    def run_command_of(page, **query):
        (command,) = commands_in(console.get(f"{page}?{urlencode(query)}").html)
        return shell(command, **two_urls)

    with coord_core.connect(f"{url}&timeout={TIMEOUT_S}s") as admin, coord_core.connect(f"{url}&ttl=3s") as program:
        Stage(admin).report(module="shop")
        console = consoles(url)
        console.post("/login", token=url)
        path = lock_path("shop.sync", "7")
        will = Will(lost_path("shop"), "t1", "", b"")
        Jobs(program).acquire(AcquireAll(LOT, path, "t1", NO_OWNER, (Need(LOCK, path),), will=will), "t1", [])
        run_command_of("/sessions/end", session=program.session.session_id)
        until(lambda: LostRuns(admin, APPS).reported().total == 1, "the run is lost")
        assert run_command_of("/work/dismiss", name=APPS) == "dismissed 1 lost task\n"
        run_command_of("/nodes/lead")
