"""`coord tokens`: nodes accept the file that it writes, and manual edits in it are kept."""

import json
import os
import stat
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from coord_core.access import Rights, Role
from coord_core.access.entries import HASHES_MAX, hash_of
from coord_core.cli.exits import Exit
from coord_core.cli.main import run
from coord_core.config import ServerConfig
from coord_core.config.access import NamedToken, read_access_file
from coord_core.errors import AuthenticationFailed
from coord_core.server.auth.credentials import Credentials
from tests.cli.commands.completions import complete
from tests.support.dev_cluster import COORD

A, B, C = "a" * 64, "b" * 64, "c" * 64

WRITTEN = f"""\
# Ask Ann before you change this.

# The shop's workers.
[shop]
role = "use" # no more than they need
namespaces = ["/shop"]
hashes = [
  "{A}", # Ann's
  "{B}",
]

  # Prometheus
  [ 'prom.1' ] # h7
  role = "monitor"
  hashes = ["{C}"]
# the end
"""


class Tokens:
    """`coord tokens` with an access file of its own."""

    def __init__(self, path: Path, capfd: pytest.CaptureFixture[str]) -> None:
        self.path = path
        self._capfd = capfd

    def __call__(self, command: str, *words: str, code: int = Exit.OK) -> str:
        """Return what the command prints; its notes and errors are in `said`."""
        self._capfd.readouterr()
        returned = run(["tokens", command, "--file", str(self.path), *words])
        printed, self.said = self._capfd.readouterr()
        assert returned == code, self.said
        return printed

    def add(self, *words: str) -> str:
        return self("add", *words).strip()

    @property
    def entries(self) -> dict[str, NamedToken]:
        return {entry.rights.name: entry for entry in read_access_file(self.path)}

    def rights_of(self, token: str) -> Rights:
        """Return what a node lets a client with this token do."""
        return Credentials(ServerConfig(token="the cluster's", access_file=self.path)).rights_of(token)

    def warnings(self) -> list[str]:
        """Return the warnings of `coord config check`."""
        token = self.path.with_name("token")
        if not token.exists():
            assert run(["tls", "init", "--dir", str(token.parent)]) == Exit.OK
        self._capfd.readouterr()
        words = ["--name", "n1", "--data-dir", "d", "--token-file", str(token), "--access-file", str(self.path)]
        assert run(["config", "check", *words]) == Exit.OK
        return [line.partition(" warning: ")[2] for line in self._capfd.readouterr().err.splitlines() if "warning" in line]


@pytest.fixture
def tokens(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> Tokens:
    return Tokens(tmp_path / "tokens.toml", capfd)


def test_node_accepts_the_printed_token_with_its_role(tokens: Tokens) -> None:
    token = tokens.add("shop-worker", "--role", "use", "--namespace", "/shop", "--namespace", "cart/", "--expires", "90d")
    assert tokens.rights_of(token) == Rights("shop-worker", Role.USE, ("/shop", "/cart"))
    assert "copy this file to all nodes" in tokens.said
    assert token not in tokens.said + tokens.path.read_text()
    assert len(token) == 64
    ends = tokens.entries["shop-worker"].expires
    assert ends is not None
    assert abs(ends - datetime.now(UTC) - timedelta(days=90)) < timedelta(minutes=5)


def test_token_is_rotated_without_a_moment_in_which_none_is_valid(tokens: Tokens) -> None:
    first = tokens.add("shop", "--role", "use", "-n", "/shop", "--expires", "2099-12-31")
    second = tokens.add("shop")
    assert tokens.rights_of(first) == tokens.rights_of(second) == Rights("shop", Role.USE, ("/shop",))
    tokens("revoke", "shop", "--old")
    assert tokens.rights_of(second).name == "shop"
    with pytest.raises(AuthenticationFailed):
        tokens.rights_of(first)
    tokens("revoke", "shop", "--old")
    assert "nothing to remove" in tokens.said
    assert tokens.rights_of(second).name == "shop"
    tokens("revoke", "shop")
    with pytest.raises(AuthenticationFailed):
        tokens.rights_of(second)


def test_role_namespaces_and_expiry_change_only_if_they_are_given(tokens: Tokens) -> None:
    tokens.add("a", "--role", "use", "-n", "/a", "--expires", "2099-12-31")
    tokens.add("a", "--role", "read")
    entry = tokens.entries["a"]
    assert (entry.rights, entry.expires) == (Rights("a", Role.READ, ("/a",)), datetime(2099, 12, 31, tzinfo=UTC))
    tokens.add("a", "-n", "/b", "--expires", "never")
    entry = tokens.entries["a"]
    assert (entry.rights, entry.expires, len(entry.hashes)) == (Rights("a", Role.READ, ("/b",)), None, 3)


def test_global_namespace_option_limits_the_new_token(tokens: Tokens) -> None:
    """A token for all namespaces would be a surprise."""
    assert run(["-n", "shop", "tokens", "add", "a", "--role", "use", "--file", str(tokens.path)]) == Exit.OK
    assert tokens.entries["a"].rights.namespaces == ("/shop",)


def test_new_token_file_is_private_and_never_overwritten(tokens: Tokens) -> None:
    out = tokens.path.with_name("prom.token")
    assert tokens.add("prom", "--role", "monitor", "--out", str(out)) == ""
    assert tokens.rights_of(out.read_text().strip()).role == Role.MONITOR
    assert [stat.S_IMODE(file.stat().st_mode) for file in (out, tokens.path)] == [0o600, 0o600]
    before = out.read_text(), tokens.path.read_text()
    tokens("add", "prom", "--out", str(out), code=Exit.CONFLICT)
    assert (out.read_text(), tokens.path.read_text()) == before


def test_json_has_everything_but_the_hashes(tokens: Tokens) -> None:
    added = json.loads(tokens.add("a", "--role", "use", "-o", "json"))
    assert tokens.rights_of(added.pop("token")).name == "a"
    listed = json.loads(tokens("ls", "-o", "json"))
    assert listed["tokens"] == [{key: value for key, value in added.items() if key != "format"}]
    assert listed["tokens"] == [{"name": "a", "role": "use", "namespaces": [], "tokens": 1, "expires": None, "expired": False}]
    assert hash_of("")[:8] not in tokens("ls")


def test_manual_edits_and_comments_are_kept(tokens: Tokens) -> None:
    """The command adds the end marker."""
    tokens.path.write_text(WRITTEN)
    tokens.add("new", "--role", "read")
    tokens("revoke", "new")
    assert tokens.path.read_text() == f"{WRITTEN}\n# end\n"
    tokens.add("prom.1")
    tokens("revoke", "prom.1", "--old")
    newest = tokens.entries["prom.1"].hashes[0]
    assert tokens.path.read_text() == WRITTEN.replace(f'  hashes = ["{C}"]', f'hashes = ["{newest}"]') + "\n# end\n"
    tokens("revoke", "shop", "--old")
    assert f'hashes = ["{B}"]\n\n  # Prometheus\n' in tokens.path.read_text()
    tokens("revoke", "shop")
    assert tokens.path.read_text().startswith("# Ask Ann before you change this.\n\n# The shop's workers.\n\n  # Prometheus\n")
    tokens("revoke", "prom.1")
    assert tokens.path.read_text().endswith("\n# the end\n\n# end\n")
    assert tokens.entries == {}


def test_access_file_always_ends_with_the_end_marker(tokens: Tokens) -> None:
    """The marker also moves below entries that were added after it, and stays if no entry is left."""
    tokens.add("a", "--role", "use")
    assert tokens.path.read_text().endswith('"]\n\n# end\n')
    with tokens.path.open("a") as file:
        file.write(f'[b]\nrole = "use"\nhashes = ["{B}"]\n')
    tokens("revoke", "a")
    assert tokens.path.read_text().endswith(f'"{B}"]\n\n# end\n')
    assert tokens.path.read_text().count("# end") == 1
    tokens("revoke", "b")
    assert tokens.path.read_text() == "# end\n"


@pytest.mark.parametrize("text", [f'shop = {{role = "use", hashes = ["{A}"]}}\n', f'[shop]\nrole = "use"\n"hashes" = ["{A}"]\n'])
def test_file_in_another_toml_style_is_left_unchanged(tokens: Tokens, text: str) -> None:
    tokens.path.write_text(text)
    tokens("add", "shop", code=Exit.CONFLICT)
    assert "[shop-worker]" in tokens.said
    assert tokens.path.read_text() == text


def test_rewritten_access_file_keeps_its_permissions_and_its_symlink(tokens: Tokens, tmp_path: Path) -> None:
    real = tmp_path / "managed" / "tokens.toml"
    real.parent.mkdir()
    real.touch(0o640)
    real.chmod(0o640)
    tokens.path.symlink_to(real)
    tokens.add("a", "--role", "use")
    assert tokens.path.is_symlink()
    assert stat.S_IMODE(real.stat().st_mode) == 0o640
    assert [file.name for file in real.parent.iterdir()] == ["tokens.toml"]


@pytest.mark.more
def test_concurrent_commands_lose_no_change(tokens: Tokens) -> None:
    names = [f"w{number}" for number in range(6)]
    command = [*COORD, "tokens", "add", "--role", "use", "--file", str(tokens.path)]
    running = [subprocess.Popen([*command, name], stdout=subprocess.PIPE, text=True) for name in names]
    printed = [process.communicate()[0].strip() for process in running]
    assert [tokens.rights_of(token).name for token in printed] == names


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (["a"], Exit.USAGE, "--role is missing"),
        (["a", "--role", "root"], Exit.USAGE, "'monitor', 'read', 'use', 'operate', 'admin'"),
        (["a b", "--role", "use"], Exit.USAGE, "not a valid name"),
        (["cluster", "--role", "use"], Exit.USAGE, "not a valid name"),
        (["a", "--role", "use", "--namespace", ""], Exit.USAGE, "leave out --namespace"),
        (["a", "--role", "use", "--namespace", "/"], Exit.USAGE, "leave out --namespace"),
        (["a", "--role", "use", "--namespace", "a//b"], Exit.USAGE, "not a namespace"),
        (["a", "--role", "use", "--expires", "soon"], Exit.USAGE, "90d"),
        (["a", "--role", "use", "--expires", "2020-01-31"], Exit.USAGE, "not in the future"),
        (["a", "--role", "use", "--expires", "9999999d"], Exit.USAGE, "90d"),
        (["a", "--role", "use", "--out", "/missing/token"], Exit.FAILED, "No such file"),
        (["a", "--role", "use", *(word for number in range(21) for word in ("-n", f"/{number}"))], Exit.USAGE, "20 namespaces"),
    ],
)
def test_wrong_arguments_change_nothing(tokens: Tokens, words: list[str], code: int, said: str) -> None:
    tokens("add", *words, code=code)
    assert said in tokens.said
    assert [*tokens.path.parent.iterdir()] == []


def test_number_of_access_tokens_per_name_is_limited(tokens: Tokens) -> None:
    tokens.add("a", "--role", "use")
    for _ in range(HASHES_MAX - 1):
        tokens.add("a")
    tokens("add", "a", code=Exit.CONFLICT)
    assert "coord tokens revoke a --old" in tokens.said


def test_adding_a_token_to_an_expired_entry_requires_a_new_expiry_date(tokens: Tokens) -> None:
    tokens.path.write_text(f'[a]\nrole = "use"\nhashes = ["{A}"]\nexpires = 2020-01-31T00:00:00Z\n')
    assert "(expired)" in tokens("ls")
    tokens("add", "a", code=Exit.USAGE)
    assert "expired on 2020-01-31; give a new date with --expires" in tokens.said
    assert tokens.rights_of(tokens.add("a", "--expires", "1d")).name == "a"


def test_missing_names_and_files_are_not_found(tokens: Tokens) -> None:
    for command in (["ls"], ["revoke", "a"]):
        tokens(*command, code=Exit.NOT_FOUND)
        assert "coord tokens add" in tokens.said
    assert not tokens.path.exists()
    tokens.add("b", "--role", "use")
    tokens("revoke", "a", code=Exit.NOT_FOUND)


def test_access_file_path_comes_from_the_configuration_or_the_working_directory(
    tokens: Tokens, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tokens.path.parent)
    monkeypatch.delenv("COORD_CONFIG", raising=False)
    tokens.path.with_name("coord.toml").write_text('access_file = "named.toml"\n')
    assert run(["tokens", "add", "a", "--role", "use", "--config", "coord.toml"]) == Exit.OK
    monkeypatch.setenv("COORD_CONFIG", "coord.toml")
    assert run(["tokens", "add", "b", "--role", "use"]) == Exit.OK
    assert [entry.rights.name for entry in read_access_file(Path("named.toml"))] == ["a", "b"]
    Path("coord.toml").write_text("acess_file = 'named.toml'\n")
    assert run(["tokens", "add", "c", "--role", "use"]) == Exit.USAGE
    monkeypatch.delenv("COORD_CONFIG")
    assert not tokens.path.exists()
    assert run(["tokens", "add", "c", "--role", "use"]) == Exit.OK
    assert [*tokens.entries] == ["c"]


@pytest.mark.more
def test_tab_completes_names_in_the_file(tokens: Tokens) -> None:
    for name in ("shop-web", "shop-worker", "prom"):
        tokens.add(name, "--role", "use")
    assert complete("tokens", "revoke", "--file", str(tokens.path), "shop") == ["plain,shop-web", "plain,shop-worker"]
    assert complete("tokens", "revoke", "--file", os.devnull, "shop") == []


def test_config_check_warns_about_problems_in_the_access_file(tokens: Tokens) -> None:
    tokens.add("fine", "--role", "use", "--expires", "15d")
    tokens.add("ever", "--role", "use")
    assert tokens.warnings() == []
    tokens.add("soon", "--role", "use", "--expires", "13d")
    with tokens.path.open("a") as file:
        file.write(f'[late]\nrole = "use"\nhashes = ["{A}"]\nexpires = 2020-01-31T00:00:00Z\n')
    end, soon, late = tokens.warnings()
    assert "does not end with the line '# end'" in end
    assert "the tokens of soon expire on 20" in soon
    assert "the tokens of late expired on 2020-01-31: make a new one with `coord tokens add late" in late
