"""The pytest fixtures, run in a separate project that has installed the wheel."""

import os
import re
import shutil
import subprocess
import sys
import threading
import time
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest

from coord_core.testing.real_cluster import RealCluster, _is_stopped
from tests.support import tiers

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
#: Use a longer TTL: a busy machine can stall for longer than the default of two seconds.
CONFTEST = """
from coord_core.testing import pytest_plugin

pytest_plugin.TTL = "5m"


def pytest_configure(config):
    config.addinivalue_line("markers", "real_processes: uses the fixture coord_cluster")


def pytest_itemcollected(item):
    if "coord_cluster" in item.fixturenames:
        item.add_marker("real_processes")
"""
#: A program whose threads start and end all the time.
THREADS = """
import threading

print(flush=True)
while True:
    thread = threading.Thread(target=int)
    thread.start()
    thread.join()
"""
DOCS = (ROOT / "docs" / "testing.md").read_text()


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the wheel, and one test file."""
    directory = tmp_path_factory.mktemp("project")
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(directory)]
    run = subprocess.run(build, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout + run.stderr
    zipfile.ZipFile(next(directory.glob("*.whl"))).extractall(directory / "site")
    shutil.copy(HERE / "example.py", directory / "test_example.py")
    (directory / "conftest.py").write_text(CONFTEST)
    return directory


def _run_pytest(project: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(project / "site")}
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "--rootdir", str(project), *arguments]
    return subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, check=False, timeout=800)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("selection", "count"), [tiers.more("not real_processes", 7, id="one node"), tiers.slow("real_processes", 6, id="clusters")]
)
def test_fixtures_work_from_the_installed_wheel(project: Path, selection: str, count: int):
    """pytest finds the plugin without any configuration."""
    run = _run_pytest(project, "-v", "-m", selection, "test_example.py")
    assert run.returncode == 0, run.stdout + run.stderr
    assert f"{count} passed" in run.stdout
    assert "StorageFailed" not in run.stderr  # a node would log this if it still ran when its directory is deleted


@pytest.mark.more
def test_examples_in_the_testing_docs_pass(project: Path):
    """The code blocks of docs/testing.md run as tests."""
    blocks = re.findall(r"```python\n(.*?)```", DOCS, re.DOTALL)
    # Use a TTL that outlasts the election of a leader on a busy machine.  Keep it short, because one test waits for a lease to
    # expire.
    text = "\n".join(blocks).replace("coord_cluster(3)", 'coord_cluster(3, options="ttl=15s&timeout=1m")')
    (project / "test_docs.py").write_text(text)
    run = _run_pytest(project, "-q", "test_docs.py")
    assert run.returncode == 0, run.stdout + run.stderr
    assert "5 passed" in run.stdout


@pytest.mark.more
def test_fixtures_are_listed_with_their_descriptions(project: Path):
    """Users read them with `pytest --fixtures`."""
    said = _run_pytest(project, "--fixtures", "-q").stdout
    assert re.search(r"^coord .*\n +A coord node inside the test process", said, re.MULTILINE)
    assert re.search(r"^session_coord .*\n +The same as `coord`, but one node for all tests", said, re.MULTILINE)
    assert re.search(r"^coord_cluster .*\n +Start a cluster of real processes", said, re.MULTILINE)


@pytest.mark.more
def test_plugin_imports_nothing_before_a_fixture_is_used():
    """Every run of pytest in an environment with the package loads it."""
    code = (
        "import coord_core.testing.pytest_plugin, sys; print([m for m in ('sqlalchemy', 'uvloop', 'msgspec') if m in sys.modules])"
    )
    run = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert run.stdout.strip() == "[]"


@pytest.mark.more
def test_nothing_is_left_behind_when_the_test_process_is_killed(tmp_path: Path):
    """Neither `coord dev`, nor the proxies between its nodes, nor a node that was started again."""
    code = (
        "import time; from coord_core.testing.real_cluster import RealCluster; c = RealCluster(3); c.restart(1); "
        "print(c._dev.pid, c._proxies._process.pid, *(n.pid for n in c._nodes), flush=True); time.sleep(60)"
    )
    process = subprocess.Popen([sys.executable, "-c", code], cwd=ROOT, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    pids = [int(pid) for pid in process.stdout.readline().split()]
    assert len(pids) == 5
    process.kill()
    process.wait()
    from tests.support.dev_cluster import is_running
    from tests.support.waiting import until

    until(lambda: not any(is_running(pid) for pid in pids), what="all have ended")


@pytest.mark.more
def test_a_cluster_and_a_restarted_node_outlive_the_threads_that_have_started_them():
    """Linux ends a process with its parent's thread, if it is asked to end it with its parent."""

    def in_a_thread(call: Callable[[], object]) -> None:
        thread = threading.Thread(target=call)
        thread.start()
        thread.join()

    clusters: list[RealCluster] = []
    in_a_thread(lambda: clusters.append(RealCluster(1)))
    with clusters[0] as cluster:
        in_a_thread(lambda: cluster.restart(0))
        cluster.client.value("/v").set(b"")
        node = cluster._nodes[0].process
        assert node is not None
        assert (cluster._dev.poll(), node.poll()) == (None, None)


@pytest.mark.more
def test_project_module_can_have_the_name_of_a_standard_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """pytest has imported the standard module before it adds the directory of a test to `sys.path`."""
    (tmp_path / "queue.py").write_text("JOBS = []\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    with RealCluster(1) as cluster:
        cluster.restart(0)


@pytest.mark.more
def test_closing_a_cluster_uses_one_timeout_for_all_clients():
    waited: list[float] = []

    class Client:
        """A client whose `close` times out, as it does without a majority."""

        def close(self, timeout: float) -> None:
            waited.append(timeout)
            time.sleep(timeout)

    with RealCluster(1) as cluster:
        cluster._clients += [Client() for _ in range(100)]
    assert len(waited) == 100
    assert sum(waited) <= 0.5


@pytest.mark.more
def test_pause_returns_only_when_the_node_has_stopped():
    """A thread of it might otherwise still answer the next call of the test."""
    with RealCluster(1) as cluster:
        pid = cluster._nodes[0].pid
        for _ in range(20):
            cluster.pause(0)
            assert {stat.read_text().rpartition(")")[2].split()[0] for stat in Path(f"/proc/{pid}/task").glob("*/stat")} == {"T"}
            cluster.resume(0)


@pytest.mark.more
def test_a_node_can_be_paused_while_its_threads_end():
    """The file of a thread that has just ended cannot be read."""
    with subprocess.Popen([sys.executable, "-c", THREADS], stdout=subprocess.PIPE) as process:
        try:
            process.stdout.readline()
            for _ in range(2_000):
                _is_stopped(process.pid)
        finally:
            process.kill()


@pytest.mark.more
def test_ended_process_counts_as_stopped():
    """A test may pause a node that it has killed, before `coord dev` has noticed."""
    with subprocess.Popen([sys.executable, "-c", ""]) as process:
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        assert _is_stopped(process.pid)
