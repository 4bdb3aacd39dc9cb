"""Shell completion: commands and options without a cluster, resource names from a running one, and never an error message."""

import subprocess

import pytest

import coord_core
from coord_core.cli.commands.completion import SHELLS
from coord_core.cli.exits import Exit
from coord_core.cli.main import run
from tests.cli.commands.completions import complete
from tests.support.dev_cluster import Dev
from tests.support.waiting import until


@pytest.mark.parametrize("shell", SHELLS)
def test_completion_script_sets_the_completion_variable_for_its_shell(shell: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["completion", shell]) == Exit.OK
    assert f"_COORD_COMPLETE={shell}_complete" in capsys.readouterr().out


def test_bash_completion_script_is_valid_bash(capsys: pytest.CaptureFixture[str]) -> None:
    run(["completion", "bash"])
    subprocess.run(["bash", "-n"], input=capsys.readouterr().out, text=True, check=True)


@pytest.mark.more
def test_names_from_the_cluster_are_completed_in_the_form_that_was_typed(cluster: Dev) -> None:
    """Each command completes its own kind of resource."""
    with coord_core.connect(f"{cluster.url}/app") as client, client.lock("/jobs/nightly"):
        client.topic("/jobs/done").create()
        url = f"{cluster.url}/app"
        # Retry, because completion does not wait for a busy cluster, and then offers no names.
        assert until(lambda: complete("lock", "/jo", url=url), what="the name of a lock") == ["plain,/jobs/nightly"]
        assert until(lambda: complete("topic", "read", "jo", url=url), what="the name of a topic") == ["plain,jobs/done"]


@pytest.mark.more
def test_completion_without_a_cluster_offers_no_names_and_prints_no_error() -> None:
    """Commands and options need no cluster, and are still completed."""
    assert complete("lock", "/") == []
    assert complete("lock", "/a", "--", "./b") == ["file,./b"]
    assert complete("comp") == ["plain,completion"]
