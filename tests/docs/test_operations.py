"""The pages show the commands for operators in a working order, with the right options.  `tests/deploy` runs most."""

import os
import re
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import coord_core
from coord_core.server.ports import reserve
from tests.docs.pages import blocks_of
from tests.docs.sources import ROOT
from tests.support.dev_cluster import COORD, TIMEOUT_S, coord
from tests.support.recipe_node import production_node

PAGES = ("docs/running.md", "docs/authority.md", "docs/maintenance.md", "docs/failures.md", "docs/access.md")


def sections() -> Iterator[str]:
    for page in PAGES:
        yield from re.split(r"^## ", (ROOT / page).read_text(), flags=re.MULTILINE)[1:]


@pytest.mark.parametrize(
    "section", [text for text in sections() if "coord members add" in text], ids=lambda text: text.partition("\n")[0]
)
def test_manual_adds_each_node_as_a_member_before_starting_it(section: str):
    """`systemctl start` waits for the approval, and fails after 90 s."""
    for approval in re.finditer(r"coord members add n(\d)", section):
        before = section[: approval.start()]
        assert not re.search(rf"h{approval[1]}\$ .*(systemctl start coord|coord install |coord server )", before), before[-500:]


def test_certificates_name_the_host_of_their_node():
    """With one file for all machines, nodes have host names as addresses, and `curl` and Prometheus compare these."""
    commands = [command for text in sections() for command in re.findall(r"^ *\$ (coord tls node .*)$", text, re.MULTILINE)]
    made = [command for command in commands if "--renew" not in command]
    assert made
    assert [command for command in made if f"--host {command.split()[3]}" not in command] == []


def test_nodes_without_a_disk_can_have_an_access_file():
    (file,) = re.findall(r"```toml\n([^`]*^engine_file[^`]*)```", (ROOT / "docs/database.md").read_text(), re.MULTILINE)
    assert tomllib.loads(file)["access_file"] == "/etc/coord/tokens.toml"


def shell(script: str, directory: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["sh", "-ec", script], cwd=directory, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)


@pytest.mark.slow
def test_nightly_backup_deletes_old_backups_only_after_it_has_saved_one(tmp_path: Path):
    commands = re.findall(r"^ExecStart=(.*)$", (ROOT / "deploy/systemd/coord-backup.service").read_text(), re.MULTILINE)
    (tmp_path / "coord.toml").write_text(f'name = "n1"\ndata_dir = "{tmp_path}/n1"\n')
    script = "\n".join(["export COORD_CONFIG=coord.toml", *commands]).replace("%%", "%").replace("$$", "$")
    for there, here in {"/var/backups/coord": tmp_path, "/opt/coord": sys.prefix}.items():
        script = script.replace(there, str(here))
    old, recent = tmp_path / "2020-01-01-030000.backup", tmp_path / "2020-01-04-030000.backup"
    for file, days in ((old, 16), (recent, 13)):
        file.touch()
        os.utime(file, (time.time() - days * 86400,) * 2)

    assert shell(script, tmp_path).returncode != 0  # there is no node yet
    assert {*tmp_path.glob("*.backup")} == {old, recent}

    with production_node(tmp_path):
        done = shell(script, tmp_path)
    assert done.returncode == 0, done.stderr
    assert (old.exists(), recent.exists()) == (False, True)
    (saved,) = {*tmp_path.glob("*.backup")} - {recent}
    assert coord("backup", "verify", str(saved)).returncode == 0


@pytest.mark.slow
@pytest.mark.needs("openssl")
def test_nodes_with_certificates_from_openssl_form_a_cluster_with_access_control(tmp_path: Path):
    (block,) = (block for block in blocks_of((ROOT / "docs/authority.md").read_text()) if "openssl req" in block.text)
    commands = block.text.replace("$ ", "").replace("10.0.0.1", "127.0.0.1")
    steps = [
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=company -addext keyUsage=keyCertSign -keyout ca.key -out ca.pem",
        commands,
        commands.replace("n1", "n2"),
        "openssl verify -x509_strict -CAfile ca.pem n1.pem n2.pem",  # as strict as Python 3.13
        "openssl rand -hex 32 > token",
        f"{sys.prefix}/bin/coord tokens add shop --role use --out shop.token",
    ]
    done = shell("\n".join(steps), tmp_path)
    assert done.returncode == 0, done.stderr
    with ExitStack() as stack:
        addresses = [f"127.0.0.1:{stack.enter_context(reserve('127.0.0.1')).getsockname()[1]}" for _ in range(2)]
        for name, address in zip(("n1", "n2"), addresses, strict=True):
            (tmp_path / f"{name}.toml").write_text(
                f'name = "{name}"\nlisten = "{address}"\ndata_dir = "{tmp_path / name}"\n'
                f'founders = ["n1", "n2"]\njoin = {addresses}\n'
                'token_file = "token"\naccess_file = "tokens.toml"\n'
                f'[tls]\ncert = "{name}.pem"\nkey = "{name}.key"\nca = "ca.pem"\n'
            )
            stack.callback(
                stack.enter_context(
                    subprocess.Popen([*COORD, "server", "--quick-start", "--config", f"{name}.toml"], cwd=tmp_path)
                ).kill
            )
        url = f"coords://{','.join(addresses)}?ca={tmp_path}/ca.pem&token_file={tmp_path}/shop.token&ttl=5m"
        with coord_core.connect(url) as client:
            assert client.lock("/jobs/nightly").acquire(timeout=TIMEOUT_S)
