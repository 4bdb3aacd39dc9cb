"""The recipes for a DAG and for a leader in FastAPI, which is installed with Airflow."""

import json
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
from airflow.dag_processing.dagbag import DagBag
from coord_airflow.hooks.coord import CoordHook

import coord_core
from coord_core.server.ports import reserve
from tests.docs.pages import blocks_of
from tests.support.recipe_node import production_node
from tests.support.waiting import until

PAGE = Path(__file__).resolve().parents[2] / "docs" / "recipes.md"
FILES = {block.title: block.text for block in blocks_of(PAGE.read_text()) if block.title}
#: Replaces the sleep in the leader's work: a step that is slow to cancel, and then checks whether another leader works.
SLOW_STEP = """\
        try:
            await asyncio.sleep(1)
        except asyncio.CancelledError:
            await asyncio.sleep(1)
            logs = [open(f"{os.path.dirname(__file__)}/server{number}").read() for number in (0, 1)]
            print("leaders:", sum("working" in log for log in logs), flush=True)
            raise
"""


def dags_of_the_readme(word: str, folder: Path) -> dict[str, Any]:
    """Load the example with this word from the project's README."""
    (block,) = (block for block in blocks_of((PAGE.parents[1] / "README.md").read_text()) if word in block.text)
    (folder / "example.py").write_text(block.text)
    bag = DagBag(dag_folder=str(folder))
    assert bag.import_errors == {}
    return bag.dags


def test_dag_of_the_projects_readme_loads(tmp_path: Path):
    assert dags_of_the_readme("LeaderSensor", tmp_path)["nightly"].task_ids == ["our_turn"]


def test_section_of_the_projects_readme_runs(tmp_path: Path, client: coord_core.Client, run: Any):
    states = run(dags_of_the_readme("locked_section", tmp_path)["load_orders"]).states
    assert "load" in states
    assert set(states.values()) == {"success"}


def test_recipe_dag_runs(tmp_path: Path, client: coord_core.Client, run: Any):
    (tmp_path / "load_orders.py").write_text(FILES["load_orders.py"])
    bag = DagBag(dag_folder=str(tmp_path))
    assert bag.import_errors == {}
    assert run(bag.dags["load_orders"]).states == {"load": "success"}


@pytest.mark.parametrize(
    "start", ["no connection to node", pytest.param("cannot take /warehouse/orders yet", marks=pytest.mark.more)]
)
def test_dag_waits_without_a_cluster_and_logs_why(
    start: str, tmp_path: Path, unused_address: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
):
    connection = {"conn_type": "coord", "host": unused_address, "extra": {"timeout": "100ms"}}
    monkeypatch.setenv("AIRFLOW_CONN_COORD_DEFAULT", json.dumps(connection))
    (tmp_path / "load_orders.py").write_text(FILES["load_orders.py"])
    load = DagBag(dag_folder=str(tmp_path)).dags["load_orders"].get_task("load")
    opened = CoordHook().open()  # closing this client ends the wait
    monkeypatch.setattr(CoordHook, "open", lambda *_, **__: opened)
    monkeypatch.setattr(CoordHook, "log", logging.getLogger("hook"))
    with ThreadPoolExecutor() as pool, opened:
        waiting = pool.submit(load.python_callable)
        reported = until(lambda: [line for line in caplog.messages if line.startswith(start)], what="the reason")
        assert not waiting.done()
    assert f"{unused_address}: Connection refused" in reported[0]
    assert isinstance(waiting.exception(), coord_core.SessionClosed)


@pytest.fixture
def wrong_token(tmp_path: Path) -> Iterator[str]:
    """The URL of a node with TLS, with an access token that it refuses."""
    (tmp_path / "wrong").write_text("0123456789abcdef" * 3)
    with production_node(tmp_path) as url:
        yield url.replace("secrets/token", "wrong")


@pytest.mark.more
def test_dag_fails_with_a_wrong_token(tmp_path: Path, wrong_token: str, run: Any, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("AIRFLOW_CONN_COORD_DEFAULT", wrong_token.replace("://", "://:outdated@").partition("&")[0])
    (tmp_path / "load_orders.py").write_text(FILES["load_orders.py"])
    with pytest.raises(coord_core.AuthenticationFailed):
        CoordHook().get_conn().wait_connected(60)
    assert run(DagBag(dag_folder=str(tmp_path)).dags["load_orders"]).states == {"load": "failed"}


class Server:
    """A web server, and what it has printed."""

    def __init__(self, directory: Path, name: str, url: str) -> None:
        with reserve("127.0.0.1") as port:
            self.port: int = port.getsockname()[1]
        self.log = directory / name
        path = os.pathsep.join(filter(None, [str(directory), *sys.path]))
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "uvicorn", "--port", str(self.port), "web:app"],
                env={**os.environ, "COORD_URL": url, "PYTHONPATH": path},
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def works(self) -> bool:
        return "working" in self.log.read_text()

    def is_listening(self) -> bool:
        try:
            socket.create_connection(("127.0.0.1", self.port), 1).close()
        except OSError:
            return False
        return True


@contextmanager
def servers(directory: Path, *urls: str) -> Iterator[list[Server]]:
    (directory / "web.py").write_text(FILES["web.py"].replace("        await asyncio.sleep(1)\n", SLOW_STEP))
    with ExitStack() as ending:
        started = []
        for number, url in enumerate(urls):
            started.append(Server(directory, f"server{number}", url))
            ending.callback(started[-1].process.wait)
            ending.callback(started[-1].process.kill)
        yield started


@pytest.mark.more
def test_one_web_server_leads_and_another_takes_over(tmp_path: Path, node: str):
    url = f"coord://{node}/web?ttl=600s&timeout=60s"
    with servers(tmp_path, url, url) as both:
        until(lambda: all(server.is_listening() for server in both), what="both servers")
        until(lambda: any(server.works() for server in both), what="a leader")
        leader, other = sorted(both, key=Server.works, reverse=True)
        assert not other.works()
        leader.process.send_signal(signal.SIGTERM)
        assert leader.process.wait(60) in (0, -signal.SIGTERM)
        until(other.works, "the next leader")
        assert "leaders: 1" in leader.log.read_text()


@pytest.mark.more
def test_web_server_starts_and_logs_the_reason_if_it_cannot_join_the_election(
    tmp_path: Path, unused_address: str, wrong_token: str
):
    with servers(tmp_path, f"coord://{unused_address}/web?timeout=2s", wrong_token) as both:
        for server, reason in zip(both, (unused_address, "token"), strict=True):
            until(server.is_listening, what="the server")
            until(lambda: "is no candidate in /scheduler" in server.log.read_text(), what="the reason")  # noqa: B023
            server.process.send_signal(signal.SIGTERM)
            assert server.process.wait(60) in (0, -signal.SIGTERM)
            reported = server.log.read_text()
            assert (reason in reported, "Traceback" in reported, server.works()) == (True, False, False), reported
