"""The examples of the README run, and its figures are those of the benchmarks."""

import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from celery import _state
from coord_celery.events import handlers
from coord_celery.events.settings import EventsSettings

import coord_core
from tests.coord_celery.processes import with_our_path
from tests.docs.pages import blocks_of
from tests.support.databases.fencing_servers import redis_server
from tests.support.dev_cluster import Dev

ROOT = Path(__file__).resolve().parent.parent
README = (ROOT / "README.md").read_text()
BLOCKS = [block.text for block in blocks_of(README) if block.language == "python"]
FILES = {block.title: block.text for block in blocks_of(README) if block.title}
URL = re.compile(r"coord://127\.0\.0\.1:7401,127\.0\.0\.1:7402,127\.0\.0\.1:7403")


@pytest.fixture
def shop(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The names of `shop.py`, which has all examples for Celery.  Its task and its handler do not reach other tests."""
    monkeypatch.setattr(_state, "_on_app_finalizers", set(_state._on_app_finalizers))
    monkeypatch.setattr(handlers, "_registrations", {})
    names: dict[str, Any] = {"__name__": "shop"}
    for block in BLOCKS:
        if "coord_celery" in block:
            exec(block, names)
    return names


def test_celery_example_declares_a_singleton_task_without_touching_the_network(shop):
    assert shop["rebuild"].singleton.unique_on == ("account",)
    assert shop["app"].conf.result_backend, "a duplicate call gets the first one's result from there"


@pytest.mark.more
def test_celery_example_prints_what_its_comments_say(cluster: Dev, tmp_path: Path):
    """The worker starts after the calls.  So the first task is still queued at the second call, however slow the machine is."""
    with redis_server() as socket:
        for name, text in FILES.items():
            text = URL.sub(f"{cluster.url}/readme?timeout=60s", text)
            (tmp_path / name).write_text(text.replace("redis://localhost", f"redis+socket://{socket}"))
        options = {"cwd": tmp_path, "env": with_our_path()}
        processes = []
        try:
            calls = subprocess.Popen([sys.executable, "-u", "calls.py"], stdout=subprocess.PIPE, text=True, **options)
            processes.append(calls)
            printed = calls.stdout.readline()
            processes.append(subprocess.Popen([sys.executable, "-m", "celery", "-A", "shop", "worker", "-c", "2"], **options))
            printed += calls.stdout.read()
        finally:
            for process in processes:
                process.terminate()
                process.communicate(timeout=90)
    assert printed.splitlines() == re.findall(r"# prints (.+)", FILES["calls.py"])


def test_event_hook_example_turns_recording_on_and_registers_its_handler(shop):
    assert EventsSettings.read(shop["app"]).topic == "/celery/events"
    assert [group.name for group in handlers.registered()] == ["alarm"]


def test_table_has_the_five_resources_with_their_classes_and_examples_that_run(cluster: Dev):
    rows = re.findall(r"^\| .* \| `(Distributed\w+)` \| `(.*)` \|$", README, re.MULTILINE)
    assert len(rows) == 5
    with coord_core.connect(f"{cluster.url}?ttl=5m&timeout=60s") as client:
        for kind, example in rows:
            handle = eval(re.search(r"client\.\w+\(.*?\)", example)[0], {"client": client})
            assert type(handle) is getattr(coord_core, kind)
            exec(example, {"client": client})


def test_client_examples_run(cluster: Dev, capsys: pytest.CaptureFixture[str]):
    """Each prints something."""
    blocks = [block for block in BLOCKS if "import coord_core" in block]
    assert blocks
    for block in blocks:
        assert URL.search(block)
        names: dict[str, Any] = {}
        exec(URL.sub(cluster.url, block), names)
        names["client"].close()
        assert capsys.readouterr().out


def test_readme_figures_match_the_benchmarks_page():
    """The README rounds them.  A new measurement that differs by more than a fifth must update both pages."""
    speed = README.partition("## Speed")[2].partition("\n## ")[0].replace(",", "")
    benchmarks = (ROOT / "bench" / "README.md").read_text().replace(",", "")
    rounded = re.findall(r"\b\d{3,}\b", speed)
    measured = re.findall(r"^\| lock pairs a second \| (?:1|64) \| (\d+) \|", benchmarks, re.MULTILINE)
    assert len(measured) == 2
    assert list(map(int, rounded)) == pytest.approx(list(map(int, measured)), rel=0.2)
