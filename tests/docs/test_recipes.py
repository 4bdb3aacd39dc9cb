"""The recipes do what their readers expect, also when something fails.

Those for Airflow and FastAPI are run in `tests/coord_airflow`, whose environment has both.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from coord_core.server.ports import reserve
from tests.support.dev_cluster import Dev, without_waiting_notes
from tests.support.recipe_node import CRON_LINE, production_node

TEXT = (Path(__file__).resolve().parents[2] / "docs" / "recipes.md").read_text()
FILES = dict(re.findall(r'^```\w+ title="(.+?)"\n(.*?)^```', TEXT, re.MULTILINE | re.DOTALL))
FORMS = pytest.mark.parametrize("form", ["python", "cron"])

Start = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def start(cluster: Dev, tmp_path: Path) -> Start:
    """Start a command as on one of several machines: all share the cluster and a directory."""
    path = f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {
        **os.environ,
        "COORD_URL": f"{cluster.url}/{tmp_path.name}?ttl=5m&timeout=1m",
        "PATH": path,
        "PYTHONUNBUFFERED": "1",
    }

    def start(*command: str) -> subprocess.Popen[str]:
        return subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    return start


def wait_for_results(*machines: subprocess.Popen[str]) -> tuple[list[int], str]:
    """Return the exit codes in order, and all that was printed."""
    output = "".join(machine.communicate()[0] for machine in machines)
    return sorted(machine.returncode for machine in machines), without_waiting_notes(output)


def nightly(form: str, directory: Path, work: str) -> list[str]:
    """Return the command of the nightly job in one of its two forms.  `work`: a Python statement."""
    (directory / "report.py").write_text(FILES["report.py"].replace('print("writing the report")', work))
    (directory / "report").write_text(f"#!{sys.executable} -S\nimport os\n{work}\n")
    (directory / "report").chmod(0o755)
    return ["python", "report.py"] if form == "python" else ["sh", "-c", f"exec {CRON_LINE}"]


@pytest.mark.more
@FORMS
def test_nightly_job_runs_once_and_is_repeated_if_it_fails(start: Start, tmp_path: Path, form: str):
    command = nightly(form, tmp_path, 'print("done") if os.path.exists("tried") else (os.mkdir("tried"), 1 / 0)')
    codes, output = wait_for_results(*(start(*command) for _ in range(3)))
    assert (codes, output.splitlines().count("done"), output.count("ZeroDivisionError")) == ([0, 0, 1], 1, 1), output


@pytest.mark.slow
@FORMS
def test_nightly_job_that_is_shut_down_fails_and_is_repeated(start: Start, cluster: Dev, tmp_path: Path, form: str):
    url = f"{cluster.url}/{tmp_path.name}?ttl=15s"
    first = start("env", f"COORD_URL={url}", *nightly(form, tmp_path, 'print("up"); os.read(os.pipe()[0], 1)'))
    assert first.stdout.readline() == "up\n"
    first.terminate()
    assert wait_for_results(first)[0] in ([-signal.SIGTERM], [128 + signal.SIGTERM])
    assert wait_for_results(start(*nightly(form, tmp_path, 'print("done")'))) == ([0], "done\n")


@pytest.mark.slow
@FORMS
def test_nightly_job_reports_a_wrong_access_token_and_a_missing_cluster(start: Start, tmp_path: Path, form: str):
    command = nightly(form, tmp_path, 'print("done")')
    with production_node(tmp_path) as url, reserve("127.0.0.1") as nobody:
        (tmp_path / "wrong").write_text("0123456789abcdef" * 3)
        refused = start("env", f"COORD_URL={url.replace('secrets/token', 'wrong')}", *command)
        alone = start("env", f"COORD_URL=coord://127.0.0.1:{nobody.getsockname()[1]}?timeout=1s", *command)
        for process, code, word in ((refused, 4, "token"), (alone, 3, "127.0.0.1")):
            codes, output = wait_for_results(process)
            assert codes == [1 if form == "python" else code], output
            assert word in output.splitlines()[-1]
            assert "done" not in output.splitlines()


@pytest.mark.more
def test_containers_that_start_together_migrate_once(start: Start, tmp_path: Path):
    """With Django and SQLite, which has no lock for migrations of its own."""
    assert wait_for_results(start("django-admin", "startproject", "shop", ".")) == ([0], "")
    script = FILES["start.sh"].replace("exec gunicorn shop.wsgi", "exec echo serving")
    assert "serving" in script
    (tmp_path / "start.sh").write_text(script)
    codes, output = wait_for_results(*(start("sh", "start.sh") for _ in range(3)))
    assert (codes, output.count("serving"), output.count("Applying auth.0001_initial")) == ([0, 0, 0], 3, 1), output


@pytest.mark.more
def test_container_whose_migration_fails_does_not_serve(start: Start, tmp_path: Path):
    (tmp_path / "start.sh").write_text(FILES["start.sh"].replace("exec gunicorn shop.wsgi", "exec echo serving"))
    (tmp_path / "manage.py").write_text("raise SystemExit(4)\n")
    assert wait_for_results(start("sh", "start.sh")) == ([4], "")


@pytest.mark.slow
def test_container_start_script_exits_with_a_distinct_code_for_each_failure(start: Start, tmp_path: Path):
    script = FILES["start.sh"].replace("exec gunicorn shop.wsgi", "exec echo serving")
    (tmp_path / "start.sh").write_text(script)
    (tmp_path / "impatient.sh").write_text(script.replace("--wait 10m", "--wait 1s"))
    (tmp_path / "manage.py").write_text("import os\nprint(os.getppid())\nos.read(os.pipe()[0], 1)\n")
    with production_node(tmp_path) as url, reserve("127.0.0.1") as nobody:
        (tmp_path / "wrong").write_text("0123456789abcdef" * 3)
        refused = start("env", f"COORD_URL={url.replace('secrets/token', 'wrong')}", "sh", "start.sh")
        alone = start("env", f"COORD_URL=coord://127.0.0.1:{nobody.getsockname()[1]}?timeout=1s", "sh", "impatient.sh")
        for process, code, word in ((refused, 4, "token"), (alone, 3, "127.0.0.1")):
            codes, output = wait_for_results(process)
            assert (codes, word in output, "serving" in output) == ([code], True, False), output
    migrating = start("sh", "start.sh")
    os.kill(int(migrating.stdout.readline()), signal.SIGTERM)
    codes, output = wait_for_results(migrating)
    assert (codes, "serving" in output) == ([128 + signal.SIGTERM], False), output


@pytest.mark.slow
def test_standby_in_python_takes_over_at_sigterm(start: Start, tmp_path: Path):
    (tmp_path / "standby.py").write_text(FILES["standby.py"])
    first = start("python", "standby.py")
    first_epoch = int(first.stdout.readline().split()[-1])
    second = start("python", "standby.py")
    first.terminate()
    assert int(second.stdout.readline().split()[-1]) > first_epoch
    second.terminate()
    assert wait_for_results(first, second)[0] == [0, 0]


@pytest.mark.slow
def test_live_services_are_found_through_an_outage(start: Start, start_dev, tmp_path: Path):
    """One service lives through the outage, one dies in it, and one starts in it."""
    with ExitStack() as stack:
        own = start_dev("--nodes", "1")

        def run(name, *arguments):
            (tmp_path / name).write_text(FILES[name])
            process = stack.enter_context(start("env", f"COORD_URL={own.url}?ttl=4s", "python", name, *arguments))
            stack.callback(process.kill)
            return process

        finder = run("find_services.py")
        lists = (set(line.split()[1:]) for line in finder.stdout if line.startswith("live:"))
        run("service.py", "127.0.0.1")
        (survivor,) = next(found for found in lists if found)
        dying = run("service.py", "127.0.0.1")
        before = next(found for found in lists if len(found) == 2)
        own.signal_nodes(signal.SIGSTOP)
        dying.kill()
        run("service.py", "127.0.0.1")
        assert [next(lists) for _ in range(4)] == [before] * 4  # each of them takes a timeout
        own.signal_nodes(signal.SIGCONT)
        for address in next(found for found in lists if len(found) == 2 and found & before == {survivor}):
            with closing(HTTPConnection(address)) as connection:
                connection.request("GET", "/")
                assert connection.getresponse().status == 204


def test_every_recipe_has_a_test():
    tried = {"report.py", "standby.py", "start.sh", "web.py", "load_orders.py"}  # the last two are tested in tests/coord_airflow
    tried |= {"service.py", "find_services.py"}
    tried |= {"prices.py", "gunicorn.conf.py"}  # in tests/frameworks
    assert {*FILES} == tried
