"""The commands of the pages on HTTP run.  test_http_programs.py tests the modules in examples/http."""

import re
import shutil
from pathlib import Path

import pytest

from coord_core.console.api import endpoints, holding, topics
from coord_core.server.ports import reserve
from tests.console.api.consoles import console
from tests.docs.pages import reader
from tests.docs.sources import ROOT
from tests.support.dev_cluster import Dev

PAGE, PROGRAMS = ROOT / "docs" / "http.md", ROOT / "docs" / "http-programs.md"
FILES = ROOT / "examples" / "http"
#: The console's address in the page.
ADDRESS = "127.0.0.1:7490"


def test_programs_in_the_page_match_the_example_files():
    shown = re.findall(r'^```\w+ title="([^"]+)"\n(.*?)^```$', PROGRAMS.read_text(), re.MULTILINE | re.DOTALL)
    assert dict(shown) == {file.name: file.read_text() for file in FILES.glob("nightly.*")}


def test_page_shows_or_links_every_example_file():
    text = PROGRAMS.read_text()
    assert [file.name for file in FILES.iterdir() if f'title="{file.name}"' not in text and f"/{file.name})" not in text] == []


@pytest.mark.smoke
@pytest.mark.needs("curl", "jq")
def test_examples_run_in_order(cluster: Dev, tmp_path: Path):
    with reserve("127.0.0.1") as port:
        here = f"127.0.0.1:{port.getsockname()[1]}"
        with reader(PAGE, cluster.url, tmp_path, {ADDRESS: here}) as reading:
            reading.read()


@pytest.mark.more
@pytest.mark.needs("curl", "jq", "node", "go", "php")
def test_documented_http_programs_run_without_errors(cluster: Dev, tmp_path: Path):
    shutil.copytree(FILES, tmp_path, dirs_exist_ok=True)
    with console(cluster.url) as found, reader(PROGRAMS, cluster.url, tmp_path, {f"http://{ADDRESS}": found.url}) as reading:
        reading.read()
        assert found.call_api("GET", "locks/jobs/billing")["holder"] is None


@pytest.mark.parametrize("limit", [int(holding.WAIT_S_MAX), endpoints.WAITING_MAX, topics.PAYLOAD_BYTES_MAX // 1024])
def test_documented_http_limits_match_the_code(limit: int):
    assert f" {limit} " in PAGE.read_text().partition("## Limits")[2]
