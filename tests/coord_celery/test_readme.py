"""The plugin's pages: examples run, tables have every option and setting, and the tests that pages name exist."""

import ast
import dataclasses
import re
import subprocess
import sys
from pathlib import Path

import pytest
from coord_celery import LimitedOptions, SingletonOptions
from coord_celery.config.settings import MARGIN_S

from tests.coord_celery.manual import PAGES
from tests.coord_celery.processes import with_our_path
from tests.docs.pages import blocks_of
from tests.support.tiers import slow

HERE = Path(__file__).parent

README = (PAGES / "README.md").read_text()
EVIDENCE = HERE.parent / "README.md"

#: The examples only publish, and no worker runs, so they need no servers.
SERVERS = {
    '"redis://localhost"': '"memory://"',
    'backend="memory://"': 'backend="cache+memory://"',
    "coord://127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403/shop": "coord+embedded://{directory}/coord",
}


def test_every_case_in_the_evidence_names_an_existing_test():
    _, _, rest = EVIDENCE.read_text().partition("| what happens to the task |")
    cases = rest.partition("\n\n")[0].splitlines()[2:]
    named = {re.findall(r"`(\w+)` \|$", case)[0] for case in cases}
    written = {name for path in HERE.rglob("test_*.py") for name in re.findall(r"^def (test_\w+)", path.read_text(), re.MULTILINE)}
    assert named
    assert named - written == set()


def test_manual_and_evidence_page_list_the_same_failure_cases():
    tables = [page.read_text().partition("| what happens to the task |")[2] for page in (PAGES / "failures.md", EVIDENCE)]
    rows = [table.partition("\n\n")[0].splitlines()[2:] for table in tables]
    shown, tested = ([row.split(" | ")[0] for row in table] for table in rows)
    assert shown == tested


def rows_of(page: str, heading: str) -> dict[str, str]:
    """Return the first two columns of the table under a heading, without backticks."""
    section = (PAGES / page).read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    rows = (line.split(" | ") for line in section.splitlines() if line.startswith("| `"))
    return {row[0].strip("| `"): row[1].strip("`") for row in rows}


@pytest.mark.parametrize(
    ("page", "heading", "options"),
    [("options.md", "Options of singleton_task", SingletonOptions), ("options.md", "Options of limited_task", LimitedOptions)],
)
def test_table_has_every_option_with_its_default(page, heading, options):
    shown = {name: ast.literal_eval(default) for name, default in rows_of(page, heading).items()}
    assert shown == {field.name: field.default for field in dataclasses.fields(options)}


def test_settings_table_in_the_docs_lists_every_setting():
    settings = rows_of("options.md", "Settings")
    signing = {"coord_signing_key", "coord_signing_key_file", "coord_accept_unsigned"}
    assert {*settings} == signing | {
        "coord_url",
        "coord_namespace",
        "coord_session_ttl",
        "coord_lease_margin",
        "coord_eager",
        "coord_hash_keys",
        "coord_key_prefix",
        "coord_kill_programs",
        "coord_redeliver_after",
        "coord_safe_redis",
    }
    assert settings["coord_lease_margin"] == str(MARGIN_S)


@pytest.mark.more
@pytest.mark.parametrize(
    "page", ["README.md", "duplicates.md", "failures.md", "hooks.md", "keys.md", "limits.md", "signing.md", "workflows.md"]
)
def test_examples_run(page, tmp_path):
    """Examples with a file name are written to files, others run in one program.  All pages use the files of the README."""
    program = "from shop import app\n"
    files = [block for block in blocks_of(README) if block.title]
    for block in files + [block for block in blocks_of((PAGES / page).read_text()) if not block.title]:
        text = block.text
        for there, here in SERVERS.items():
            text = text.replace(there, here.format(directory=tmp_path))
        if block.title:
            (tmp_path / block.title).write_text(text)
        elif block.language == "python":
            program += text
    (tmp_path / "examples.py").write_text(program)
    tests = [["-m", "pytest", "-q", "-p", "no:cacheprovider", "test_shop.py", "test_cleanup.py"]] if page == "README.md" else []
    for command in [["examples.py"], *tests]:
        done = subprocess.run(
            [sys.executable, *command], cwd=tmp_path, env=with_our_path(), capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.more
@pytest.mark.parametrize("page", ["beat.md", "events.md"])
def test_first_example_of_each_docs_page_runs_as_a_script(page, tmp_path):
    first = next(block for block in blocks_of((PAGES / page).read_text()) if block.title == "shop.py")
    (tmp_path / first.title).write_text(first.text)
    subprocess.run([sys.executable, first.title], cwd=tmp_path, env=with_our_path(), check=True)


LONG_TIMEOUTS = """
import coord_core.testing.pytest_plugin

coord_core.testing.pytest_plugin.TTL = "3600s&timeout=60s"

@pytest.fixture(scope="session")
def celery_worker_parameters():
    return {"shutdown_timeout": 90}
"""
TASK = """
from coord_celery import singleton_task

@singleton_task(name="sync_user")
def sync_user(user):
    return user
"""
TESTS_WITH_OWN_APPS = """
def test_leaves_a_key_reserved(celery_app, depends_on_current_app):
    assert sync_user.delay(7).id == sync_user.delay(7).id
    assert celery_app.control.purge() == 1

def test_runs_the_same_call(celery_worker):
    assert sync_user.coord_status(7) is None
    assert sync_user.delay(7).get(90) == 7
"""
TESTS_WITH_ONE_APP = """
def test_revokes_its_call(celery_session_app):
    sync_user.delay(7).revoke()
    assert celery_session_app.control.purge() == 1

def test_waits_for_the_same_call(celery_session_worker):
    assert sync_user.delay(7).get(90) == 7

def test_makes_the_same_call_again(celery_session_worker):
    assert sync_user.delay(7).get(90) == 7
"""


@pytest.mark.parametrize("scope", [pytest.param("function", marks=pytest.mark.more), slow("session")])
def test_recipe_for_celerys_fixtures_keeps_tests_apart(scope, tmp_path):
    recipe = next(block.text for block in blocks_of(README) if block.title == "conftest.py")
    tests = TESTS_WITH_OWN_APPS
    if scope == "session":
        recipe = re.sub(r"\bcoord\b", "session_coord", recipe).replace("@pytest.fixture", '@pytest.fixture(scope="session")')
        tests = TESTS_WITH_ONE_APP
    (tmp_path / "conftest.py").write_text(recipe + LONG_TIMEOUTS)
    (tmp_path / "test_tasks.py").write_text(TASK + tests)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=tmp_path, env=with_our_path(), capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
