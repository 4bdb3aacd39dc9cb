"""A node with the settings for production, and the crontab line of the recipes."""

import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import coord_core
from coord_core.config.derived import Derived
from coord_core.config.secret import new_secret
from coord_core.server.ports import reserve
from tests.support.dev_cluster import COORD, TIMEOUT_S

RECIPES = (Path(__file__).resolve().parents[2] / "docs" / "recipes.md").read_text()
(CRON_LINE,) = re.findall(r"^0 3 \* \* \* app (.*)$", RECIPES, re.MULTILINE)
(CRON_URL,) = re.findall(r"^COORD_URL=(.*)$", RECIPES, re.MULTILINE)


@contextmanager
def production_node(directory: Path, environment: dict[str, str] | None = None) -> Iterator[str]:
    """Start a node with a secret.  Yield the crontab's URL, with this node's address, key and access token file."""
    secrets, secret = directory / "secrets", new_secret()
    secrets.mkdir()
    (secrets / "secret").write_text(secret)
    (secrets / "token").write_text(Derived(secret).program_token)
    with reserve("127.0.0.1") as port:
        address = f"127.0.0.1:{port.getsockname()[1]}"
        words = [
            *COORD,
            "-q",
            "server",
            "--quick-start",
            "--nodes",
            address,
            "--data-dir",
            str(directory / "n1"),
            f"--secret-file={secrets}/secret",
        ]
        with subprocess.Popen(words, env=environment) as node:
            try:
                url = CRON_URL.replace("h1,h2,h3", address).replace("KEY", Derived(secret).trust).replace("/etc/app", str(secrets))
                with coord_core.connect(url) as client:
                    client.wait_connected(TIMEOUT_S)
                yield url
            finally:
                node.kill()
