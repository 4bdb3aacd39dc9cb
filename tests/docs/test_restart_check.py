"""The command by which a script lets a rolling restart go on while the leader is full."""

import json
import re
import subprocess
from pathlib import Path

import pytest

from coord_core.health.document import document
from coord_core.health.report import ClusterReport
from coord_core.health.verdict import judge
from coord_core.protocol.commands import SESSIONS_MAX
from tests.health.answers import FOREIGN, node_report, unreachable_report

ROOT = Path(__file__).resolve().parents[2]

FULL = node_report("n1", connections=11, connections_max=10, sessions=SESSIONS_MAX)


def status_of(*nodes):
    report = ClusterReport(nodes)
    return json.dumps(document(report, judge(report)))


@pytest.mark.needs("jq")
@pytest.mark.parametrize("page", ["docs/maintenance.md", "deploy/README.md"])
def test_filter_passes_a_full_leader_but_no_other_warning(page):
    (program,) = re.findall(r"jq -en '([^']+)'", (ROOT / page).read_text())

    def passes(output):
        return subprocess.run(["jq", "-en", program], input=output, text=True, capture_output=True, check=False).returncode == 0

    assert passes(status_of(node_report("n1"), node_report("n2"), node_report("n3")))
    assert passes(status_of(FULL, node_report("n2"), node_report("n3")))
    assert not passes(status_of(FULL, node_report("n2"), unreachable_report("n3")))
    assert not passes(status_of(FULL, unreachable_report("n2"), unreachable_report("n3")))
    assert not passes(status_of(FOREIGN, node_report("n2", role="leader"), node_report("n3")))
    assert not passes(""), "no node answers"
