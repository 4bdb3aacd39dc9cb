"""The DAGs in the provider's pages and in its examples folder: Airflow parses them without errors, and they run."""

import re
import runpy
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from airflow.dag_processing.dagbag import DagBag
from airflow.sdk import DAG
from coord_airflow.hooks.coord import CoordHook

import coord_core

PROVIDER_DIR = Path(__file__).resolve().parents[2] / "integrations" / "airflow"
EXAMPLES = sorted(PROVIDER_DIR.glob("examples/*.py"))
WIDTH_MAX = 88


def blocks() -> Iterator[Any]:
    """Yield each Python block of the pages, with its location as the id."""
    for page in sorted(PROVIDER_DIR.glob("*.md")):
        text = page.read_text()
        for block in re.finditer(r"^```python\n(.*?)^```", text, re.DOTALL | re.MULTILINE):
            line = text.count("\n", 0, block.start()) + 1
            yield pytest.param(block[1], id=f"{page.name}:{line}")


@pytest.fixture
def agent(client: coord_core.Client) -> Iterator[None]:
    """Let this deployment lead, as `coord airflow-agent` does."""
    with CoordHook().open(ttl=300, label="tests") as agent:
        agent.election("/airflow/leader").enter()
        yield


@pytest.mark.more
@pytest.mark.parametrize("block", blocks())
def test_code_block_in_the_docs_is_a_dag_file_that_runs(block: str, tmp_path: Path, agent: None, run: Any):
    """A reader must be able to copy it unchanged: with its imports, and narrow enough for any editor."""
    assert max(map(len, block.splitlines())) <= WIDTH_MAX
    (tmp_path / "page.py").write_text(block)
    bag = DagBag(dag_folder=str(tmp_path))
    assert bag.import_errors == {}
    assert bag.dags
    # Run the DAGs in the order of the page: one may wait for a message that another publishes.
    for dag in sorted(bag.dags.values(), key=lambda dag: block.index(f'"{dag.dag_id}"')):
        assert set(run(dag).states.values()) == {"success"}


@pytest.mark.quick(1)
@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.stem)
def test_example_runs(path: Path, tmp_path: Path, agent: None, run: Any):
    copy = tmp_path / path.name
    copy.write_text(path.read_text())
    dags = [found for found in runpy.run_path(str(copy)).values() if isinstance(found, DAG)]
    states = [state for dag in dags for state in run(dag).states.values()]
    assert set(states) == {"success"}


def test_page_shows_the_example_that_is_tested_with_takeovers():
    _, _, code = (PROVIDER_DIR / "examples" / "standby_topic.py").read_text().partition('"""\n\n')
    assert f"```python\n{code}```" in (PROVIDER_DIR / "topics.md").read_text()
