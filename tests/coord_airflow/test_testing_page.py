"""Runs the code of `integrations/airflow/testing.md` as a user's project, with the DAGs and the policy of the other pages."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import blocks_of

PAGES = Path(__file__).resolve().parents[2] / "integrations" / "airflow"
BLOCKS = blocks_of((PAGES / "testing.md").read_text())
(WITH_POLICY,) = (block.text.removeprefix("$ ") for block in BLOCKS if block.language == "console")
#: One more test for the project, which shows whether the policy was applied.
POLICY_TEST = """
def test_policy(dags):
    assert ("coord_leader" in dags["load_orders"].task_ids) == {}
"""


def example(page: str, words: str) -> str:
    blocks = re.findall(r"^```py\w*\n(.*?)^```", (PAGES / page).read_text(), re.DOTALL | re.MULTILINE)
    return next(block for block in blocks if words in block)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("command", ["pytest", WITH_POLICY], ids=["plain", "policy"])
def test_dag_tests_of_the_manual_pass_without_a_cluster(command: str, tmp_path: Path):
    files = {
        **{block.title: block.text for block in BLOCKS if block.title},
        "dags/load_orders.py": example("README.md", 'DAG("load_orders"'),
        "dags/nightly.py": example("leader.md", 'DAG("nightly"'),
        "test_policy.py": POLICY_TEST.format(command == WITH_POLICY),
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "HOME": str(tmp_path), "PYTEST_TIMEOUT": "180"}
    done = subprocess.run(["bash", "-c", command], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "4 passed" in done.stdout
