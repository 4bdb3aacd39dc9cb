"""Files as people save them: byte-order marks, line ends of Windows, and other encodings than UTF-8."""

import codecs
import io
import os
from collections.abc import Callable
from pathlib import Path

import click
import pytest
from celery import Celery
from coord_celery.messages.signing import Keyring, KeysUnusable

from coord_core.access.entries import hash_of
from coord_core.cli.access_file import changing
from coord_core.cli.commands.bus import _read_stdin
from coord_core.cli.main import run
from coord_core.client.runtime.tls import tls_of
from coord_core.client.token import read_tokens
from coord_core.client.url import parse_url
from coord_core.config import ServerConfig, file_errors, load_config
from coord_core.config.access import read_access_file
from coord_core.config.secret import new_secret
from coord_core.config.text_files import read_text, without_comments
from coord_core.errors import AuthenticationFailed, InvalidConfig
from coord_core.server.auth.credentials import Credentials
from tests.support.authority import Authority

KEYS = ("0123456789" * 4, "abcdefghij" * 4)
MARK = codecs.BOM_UTF8

#: Ways to encode the same text that must all be accepted.
SAVED: dict[str, Callable[[str], bytes]] = {
    "with a byte-order mark": lambda text: MARK + text.encode(),
    "on Windows": lambda text: MARK + text.replace("\n", "\r\n").encode(),
    "on an old Mac": lambda text: text.replace("\n", "\r").encode(),
    "joined from two files": lambda text: b"\n".join(MARK + line for line in text.encode().split(b"\n")),
}
#: Encodings that must be refused.
REFUSED: dict[str, Callable[[str], bytes]] = {
    "UTF-16": lambda text: text.encode("utf-16"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-le"),
    "UTF-16 after UTF-8": lambda text: text.encode() + text.encode("utf-16-le"),
    "UTF-32": lambda text: text.encode("utf-32"),
    "Latin-1": lambda text: ("# caf\xe9\n" + text).encode("latin-1"),
}
SETTINGS = 'name = "n1"\ndata_dir = "/d"\n[raft]\nheartbeat = "100ms"\n'
ACCESS = f'[worker]\nrole = "use"\nhashes = ["{hash_of(KEYS[0])}"]\n'


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "file"


@pytest.mark.parametrize("how", SAVED)
def test_every_text_file_is_read_however_it_is_saved(file: Path, how: str) -> None:
    """Otherwise a byte-order mark becomes a part of the first access token, and the login fails."""
    file.write_bytes(SAVED[how](SETTINGS))
    config = load_config(file)
    assert (config.name, config.raft.heartbeat_ms) == ("n1", 100)

    file.write_bytes(SAVED[how]("\n".join(KEYS)))
    assert ServerConfig(token_file=file).tokens() == KEYS
    assert tuple(token.text for token in read_tokens(str(file))) == KEYS
    assert _signing_keys(file) == KEYS

    secrets = (new_secret(), new_secret())
    file.write_bytes(SAVED[how]("\n".join(secrets)))
    assert ServerConfig(secret_file=file).secrets() == secrets

    file.write_bytes(SAVED[how](ACCESS))
    (entry,) = read_access_file(file)
    assert entry.rights.name == "worker"
    with changing(file) as access:
        access.remove("worker")
    assert read_access_file(file) == ()


def _signing_keys(file: Path) -> tuple[str, ...]:
    app = Celery()
    app.conf.coord_signing_key_file = str(file)
    return tuple(Keyring.read(app).keys)


@pytest.mark.parametrize("how", REFUSED)
@pytest.mark.parametrize(
    "read",
    [
        load_config,
        read_access_file,
        _signing_keys,
        lambda file: read_tokens(str(file)),
        lambda file: ServerConfig(token_file=file).tokens(),
        lambda file: ServerConfig(secret_file=file).secrets(),
        lambda file: ServerConfig(engine_file=file).engine_url(),
    ],
    ids=["settings", "access", "signing keys", "client's token", "node's token", "secret", "engine"],
)
def test_file_that_is_not_utf_8_is_named_and_its_text_is_not_shown(file, read, how):
    file.write_bytes(REFUSED[how](KEYS[0] + "\n"))
    with pytest.raises((InvalidConfig, AuthenticationFailed, KeysUnusable)) as caught:
        read(file)
    error = caught.value
    assert str(error).endswith(f"{file} cannot be read: it is not UTF-8 text")
    while error is not None:
        assert KEYS[0] not in repr(error).replace("\\x00", "")
        error = error.__context__


def test_signing_key_in_place_of_its_file_is_not_shown():
    with pytest.raises(KeysUnusable, match="coord_signing_key_file cannot be read: No such file"):
        _signing_keys(KEYS[0])


def test_invalid_toml_is_refused_with_its_line(file):
    file.write_text("data_dir = 'd'\nname = “n1”\n", encoding="utf-8")
    for read in (load_config, read_access_file):
        with pytest.raises(InvalidConfig, match=rf"{file} cannot be read: .*line 2, column 8"):
            read(file)


@pytest.mark.parametrize("how", ["with a byte-order mark", "on Windows"])
def test_certificates_and_keys_are_read_however_they_are_saved(tmp_path: Path, how: str) -> None:
    """This holds for nodes and clients.

    OpenSSL skips a certificate after a byte-order mark, so only one of two authorities would count.
    """
    ours, theirs = Authority(tmp_path / "ours"), Authority(tmp_path / "theirs")
    tls = ours.issue("n1")
    assert tls.cert is not None
    assert tls.key is not None
    assert tls.ca is not None
    both = tmp_path / "both.pem"
    both.write_bytes(SAVED[how](theirs.file.read_text()) + SAVED[how](ours.file.read_text()))
    for file in (tls.cert, tls.key, tls.ca):
        file.write_bytes(SAVED[how](file.read_text()))
    for ca in (tls.ca, both):
        config = ServerConfig(name="n1", token=KEYS[0], tls=tls.__class__(tls.cert, tls.key, ca))
        assert file_errors(config) == []
        before = len(os.listdir("/proc/self/fd"))
        context = Credentials(config).to_nodes
        assert context is not None
        assert len(context.get_ca_certs()) == (2 if ca == both else 1)
        of_client = tls_of(parse_url(f"coords://h?ca={ca}&cert={tls.cert}&key={tls.key}"))
        assert of_client is not None
        assert len(of_client.context.get_ca_certs()) == (2 if ca == both else 1)
        assert len(os.listdir("/proc/self/fd")) == before, "no copy stays open"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
@pytest.mark.parametrize("setting", ["cert", "key", "ca"])
def test_pem_file_in_utf_16_is_refused(tmp_path, setting, encoding):
    """PowerShell writes UTF-16 with `>`."""
    tls = Authority(tmp_path / "ours").issue("n1")
    file = getattr(tls, setting)
    file.write_bytes(file.read_text().encode(encoding))
    faults = file_errors(ServerConfig(name="n1", token=KEYS[0], tls=tls))
    assert faults == [f"tls.{setting} {file} cannot be read as PEM: it is not UTF-8 text"]


def test_comment_is_no_signing_key(file):
    file.write_text(f"# the key of the shop, which was changed in January\n{KEYS[0]}\n#{KEYS[1]}\n")
    assert _signing_keys(file) == KEYS[:1]


def test_certificate_may_have_a_comment_in_another_encoding(tmp_path):
    tls = Authority(tmp_path / "ours").issue("n1")
    tls.cert.write_bytes(b"friendlyName: caf\xe9\n" + tls.cert.read_bytes())
    assert file_errors(ServerConfig(name="n1", token=KEYS[0], tls=tls)) == []


def test_authority_may_have_a_byte_order_mark_but_must_be_utf_8(tmp_path, capsys):
    assert run(["tls", "init", "--dir", str(tmp_path)]) == 0
    file = tmp_path / "ca.pem"
    text = file.read_text()
    file.write_bytes(SAVED["on Windows"](text))
    assert run(["tls", "client", "--dir", str(tmp_path), "n1"]) == 0
    file.write_bytes(text.encode("utf-16"))
    assert run(["tls", "client", "--dir", str(tmp_path), "n2"]) == 1
    assert f"{file} cannot be read: it is not UTF-8 text" in capsys.readouterr().err


def test_bus_message_from_a_file_may_have_a_byte_order_mark_but_must_be_utf_8(monkeypatch):
    """`coord bus send --json NAME ADDRESS - < FILE`."""
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(MARK + b"[1]")))
    assert _read_stdin() == "[1]"
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO("[1]".encode("utf-16"))))
    with pytest.raises(click.UsageError, match="not UTF-8"):
        _read_stdin()


def test_token_that_is_commented_out_before_its_byte_order_mark_stays_a_comment(tmp_path: Path):
    """As after `sed -i '1s/^/# /'`."""
    (tmp_path / "token").write_bytes(b"# " + MARK + b"revoked\nvalid\n")
    assert without_comments(read_text(tmp_path / "token")) == "valid"
