"""The pages on HTTP show the files of examples/http, and their commands run.  test_http_programs.py tests those files."""

import shutil
from pathlib import Path

import pytest

from coord_core.console.api import endpoints, holding, topics
from coord_core.server.ports import reserve
from scripts import examples
from tests.cli.running import Dev
from tests.console.api.consoles import console
from tests.docs.pages import reader

PAGE, PROGRAMS = examples.PAGES
#: Of the console in the page.
ADDRESS = "127.0.0.1:7490"


@pytest.mark.parametrize("page", examples.PAGES, ids=lambda page: page.name)
def test_page_shows_the_current_files(page: Path):
    assert page.read_text() == examples.updated(page), "change the file in examples/http, then run `python3 -m scripts.examples`"


def test_pages_show_every_file():
    shown = [block[2] for page in examples.PAGES for block in examples.BLOCK.finditer(page.read_text())]
    assert sorted(shown) == sorted(file.name for file in examples.FILES.iterdir())


def test_examples_run_in_order(cluster: Dev, tmp_path: Path):
    shutil.copytree(examples.FILES, tmp_path, dirs_exist_ok=True)
    with reserve("127.0.0.1") as port:
        here = f"127.0.0.1:{port.getsockname()[1]}"
    with reader(PAGE, cluster.url, tmp_path, {ADDRESS: here}) as reading:
        reading.read()


@pytest.mark.more
def test_programs_run(cluster: Dev, tmp_path: Path):
    shutil.copytree(examples.FILES, tmp_path, dirs_exist_ok=True)
    with console(cluster.url) as found, reader(PROGRAMS, cluster.url, tmp_path, {f"http://{ADDRESS}": found.url}) as reading:
        reading.read()
        assert found.ask("GET", "locks/jobs/billing")["holder"] is None


@pytest.mark.parametrize("limit", [int(holding.WAIT_S_MAX), endpoints.WAITING_MAX, topics.PAYLOAD_BYTES_MAX // 1024])
def test_table_of_limits_has_the_number(limit: int):
    assert f" {limit} " in PAGE.read_text().partition("## Limits")[2]
