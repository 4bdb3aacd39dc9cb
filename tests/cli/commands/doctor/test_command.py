"""`coord doctor` as its users run it."""

import json
import socket
import subprocess
from pathlib import Path

import pytest

from coord_core.cli.commands.doctor import facts
from coord_core.cli.exits import Exit
from coord_core.cli.main import run
from tests.support.dev_cluster import Dev, coord
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def no_node_here(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Ignore any node that is configured on this machine."""
    monkeypatch.setattr(facts, "CONFIG_FILE", tmp_path / "none.toml")


def test_healthy_cluster_exits_with_0(cluster: Dev, capsys: pytest.CaptureFixture[str]) -> None:
    def examined(*words: str) -> str:
        """Return what is printed if nothing is wrong.  The nodes of a busy machine may just be electing a leader."""
        code = run(["--url", cluster.url, "doctor", *words])
        shown = capsys.readouterr()
        return shown.out if code == Exit.OK else ""

    assert until(examined, what="a healthy cluster").endswith("\nnothing is wrong\n")
    assert json.loads(until(lambda: examined("-o", "json"), what="a healthy cluster"))["ok"] is True


@pytest.mark.parametrize("output", ["table", "json", "jsonl", "plain"])
def test_findings_are_exit_code_1_in_every_format_and_show_no_secret(output: str, capsys: pytest.CaptureFixture[str]) -> None:
    with socket.socket() as kept:
        kept.bind(("127.0.0.1", 0))
        url = f"coord://verysecret@127.0.0.1:{kept.getsockname()[1]}"
        assert run(["--url", url, "doctor", "-o", output]) == Exit.FAILED
    shown = capsys.readouterr()
    assert "refuses connections" in shown.out
    assert "verysecret" not in shown.out + shown.err
    if output == "json":
        (found,) = (row for row in json.loads(shown.out)["checks"] if row["level"] != "ok")
        assert found["check"] == "ports"
        assert found["to_do"].startswith("Start the node there")


def test_invalid_url_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--url", "http://h", "doctor"]) == Exit.USAGE
    assert "unknown scheme" in capsys.readouterr().err


@pytest.mark.more
def test_doctor_exits_although_no_node_responds() -> None:
    """The server accepts connections, and never responds."""
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen(64)
        address = f"127.0.0.1:{silent.getsockname()[1]}"

        def examined() -> subprocess.CompletedProcess[str] | None:
            """The short timeout also limits the name lookup and the connection, which a busy machine may not finish in time."""
            found = coord("--url", f"coord://{address}", "--timeout", "2s", "doctor")
            return found if "accepts connections, but" in found.stdout else None

        found = until(examined, what="a report on the silent server")
    assert found.returncode == Exit.FAILED
    assert found.stderr == f"coord: no answer yet: {address}\n"
