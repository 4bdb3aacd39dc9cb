"""A target that cannot install its system packages names them, without a traceback."""

import os
from pathlib import Path

import pytest

from scripts import deps


@pytest.mark.parametrize(
    ("user", "programs", "reason"),
    [
        (0, [], "this system has no apt-get"),
        (1000, ["apt-get"], "that needs root, and there is no sudo"),
        (1000, ["apt-get", "sudo"], "see the error above"),
        (0, ["apt-get"], "see the error above"),
    ],
)
def test_packages_that_cannot_be_installed_are_named(user, programs, reason, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """The PATH has only `programs`, and each of them fails."""
    for name in ("present", *programs):
        (tmp_path / name).write_text("#!/bin/sh\nexit 1\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: user)
    deps.install({"installed": "present"})
    with pytest.raises(SystemExit, match=reason) as ended:
        deps.install({"installed": "present", "redis-server": "redis-server", "jq": "jq"})
    assert "apt-get install --no-install-recommends redis-server jq\n" in str(ended.value)
