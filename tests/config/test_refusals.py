"""A node refuses settings and files that would open its cluster to others, or lose its data.  `coord config check` reports them."""

import pytest

from coord_core.access.entries import hash_of
from coord_core.cli.exits import Exit
from coord_core.cli.main import run
from coord_core.client.token import read_tokens
from coord_core.config import ServerConfig, load_config
from coord_core.config.secret import new_secret
from coord_core.console.login import CookieCipher
from coord_core.errors import AuthenticationFailed, InvalidConfig
from coord_core.server.auth.credentials import Credentials
from tests.support.authority import Authority

TOKEN = "5f1c0d2e9b7a4c36a8d1e0f3b6c9a247"
COMMENT = "# put the output of `openssl rand -hex 32` here"
GOOD = {"token_file": f"{TOKEN}\n", "access_file": "# end\n", "secret_file": new_secret()}
#: A setting, the text and the mode of its file, and a part of the error.
BAD = {
    "only a comment": ("token_file", f"{COMMENT}\n", 0o600, "has only comments"),
    "commented out": ("token_file", f"  #{TOKEN}\n", 0o600, "has only comments"),
    "comment after the token": ("token_file", f"{TOKEN}  # new\n", 0o600, "a comment after a token"),
    "example": ("token_file", f"{TOKEN}\nTOKEN\n", 0o600, "is an example"),
    "example in brackets": ("token_file", "<token>\n", 0o600, "is an example"),
    "example with a comment": ("token_file", "changeme # really\n", 0o600, "is an example"),
    "shortened example": ("token_file", "9f86d081...\n", 0o600, "is an example"),
    "example's hash": ("access_file", f'[a]\nrole = "use"\nhashes = ["{hash_of("secret")}"]\n# end\n', 0o600, "of an example"),
    **{f"open {key}": (key, text, 0o606, "chmod o-w") for key, text in GOOD.items()},
}


@pytest.fixture
def check(capsys):
    def call(*words, code=Exit.USAGE):
        found, said = run(["config", "check", *map(str, words)]), capsys.readouterr().err
        assert found == code, said
        assert TOKEN not in said
        return said

    return call


@pytest.mark.parametrize("case", BAD)
def test_unsafe_file_is_refused_at_the_start_and_at_a_reload(tmp_path, check, case):
    files = {key: tmp_path / key for key in GOOD}
    for key, text in GOOD.items():
        files[key].write_text(text)
    config = ServerConfig("n1", **files)
    running = Credentials(config)
    key, text, mode, said = BAD[case]
    files[key].write_text(text)
    files[key].chmod(mode)

    options = [f"--{key.replace('_', '-')}={file}" for key, file in files.items()]
    assert said in check("--name=n1", "--data-dir=d", *options)
    with pytest.raises(InvalidConfig, match=said):
        Credentials(config)
    with pytest.raises(InvalidConfig, match=said):
        running.read()
    assert running.tokens == (TOKEN,)


def test_example_token_in_the_settings_is_refused(tmp_path, check):
    (tmp_path / "coord.toml").write_text('name = "n1"\ndata_dir = "/d"\ntoken = "secret"\n')
    assert "is an example" in check("--config", tmp_path / "coord.toml")


def test_configuration_file_that_all_users_can_change_is_refused(tmp_path, check):
    """Anybody could put a token of their own into it."""
    file = tmp_path / "coord.toml"
    file.write_text('name = "n1"\ndata_dir = "/d"\n')
    check("--config", file, code=Exit.OK)
    file.chmod(0o666)
    assert f"chmod o-w {file}" in check("--config", file)


def test_check_warns_of_a_comment_that_was_a_token(tmp_path, check):
    (tmp_path / "token").write_text(f"#4f!x\n{TOKEN}\n")
    assert "release 0.9.0 has accepted" in check("--name=n1", "--data-dir=d", "--token-file", tmp_path / "token", code=Exit.OK)


def test_client_and_console_take_no_comment_for_a_secret(tmp_path):
    file = tmp_path / "file"
    file.write_text(f"{COMMENT}\n")
    with pytest.raises(AuthenticationFailed, match="has only comments"):
        read_tokens(str(file))
    with pytest.raises(InvalidConfig, match="too short"):
        CookieCipher.read(file)


def test_tls_without_an_authority_is_refused_unless_the_node_is_insecure(tmp_path, check):
    tls = Authority(tmp_path / "ours").issue("n1")
    words = ("--name=n1", "--data-dir=d", "--tls.cert", tls.cert, "--tls.key", tls.key)
    assert "tls.ca is missing" in check(*words)
    check(*words, "--insecure", code=Exit.OK)


@pytest.mark.parametrize(("given", "relative"), [("data/{name}", "data/n1"), ("./data", "data"), ("~/data", "~/data")])
def test_relative_data_dir_in_a_file_is_refused_with_the_path_that_it_meant(tmp_path, monkeypatch, check, given, relative):
    file = tmp_path / "etc" / "coord.toml"
    file.parent.mkdir()
    file.write_text(f'name = "n1"\ndata_dir = "{given}"\n')
    monkeypatch.chdir(tmp_path)
    said = check("--config", file)
    assert f" {tmp_path}/{relative} " in said
    assert f" /{relative} under systemd" in said
    assert load_config(file, flags={"data_dir": "other"}).data_dir.name == "other"
