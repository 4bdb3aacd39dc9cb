"""Files as people save them: byte-order marks, line ends of Windows, and other encodings than UTF-8."""

import codecs
import os
from collections.abc import Callable
from pathlib import Path

import pytest
from celery import Celery
from coord_celery.signing import Keyring, KeysUnusable

from coord_core.access.entries import hash_of
from coord_core.cli.access_file import changing
from coord_core.cli.commands.bus import _parse_json
from coord_core.client.runtime.tls import tls_of
from coord_core.client.token import read_tokens
from coord_core.client.url import parse_url
from coord_core.config import ServerConfig, file_errors, load_config
from coord_core.config.access import read_access_file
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
#: Encodings that must be refused, each with a part of the expected error message.  The message must be reported only once.
REFUSED: dict[str, tuple[Callable[[str], bytes], str]] = {
    "UTF-16": (
        lambda text: text.encode("utf-16"),
        "it is saved as UTF-16; save it as UTF-8 in your editor, or run: iconv -f UTF-16 ",
    ),
    "UTF-16 without a mark": (lambda text: text.encode("utf-16-le"), "it is saved as UTF-16LE; save it as UTF-8"),
    "UTF-32": (lambda text: text.encode("utf-32"), "it is saved as UTF-32; save it as UTF-8"),
    "Latin-1": (
        lambda text: ("# caf\xe9\n" + text).encode("latin-1"),
        "line 1 is not in UTF-8, but probably in Latin-1 (Windows-1252); save it as UTF-8",
    ),
    "mixed": (
        lambda text: "# café ".encode() + b"\xe9\n" + text.encode(),
        "line 1 has a character that is not in UTF-8, as the oth",
    ),
}
SETTINGS = 'name = "n1"\ndata_dir = "d"\n[raft]\nheartbeat = "100ms"\n'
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
def test_file_in_an_unsupported_encoding_is_refused_with_one_error_message(file: Path, how: str) -> None:
    """The message names the encoding and what to do.  It does not mention settings that are in the file."""
    save, expected = REFUSED[how]
    file.write_bytes(save(SETTINGS))
    with pytest.raises(InvalidConfig) as of_settings:
        load_config(file)
    (fault,) = of_settings.value.details["faults"]
    assert fault.startswith(f"{file} cannot be read: {expected}")

    file.write_bytes(save("\n".join(KEYS)))
    (fault,) = file_errors(ServerConfig(token_file=file))
    assert f"cannot be read: {expected}" in fault
    with pytest.raises(AuthenticationFailed) as of_client:
        read_tokens(str(file))
    with pytest.raises(KeysUnusable) as of_celery:
        _signing_keys(file)
    for error in (of_client.value, of_celery.value):
        assert f"cannot be read: {expected}" in str(error)
        assert KEYS[0] not in f"{error!r} {error.__context__!r}"

    file.write_bytes(save(ACCESS))
    with pytest.raises(InvalidConfig) as of_access:
        read_access_file(file)
    assert f"cannot be read: {expected}" in of_access.value.message


def test_lookalike_character_is_named_in_the_error(file: Path) -> None:
    """Such characters are copied from a web page or a word processor."""
    for line, name in (("name = “n1”", "left double quotation mark"), ("name =\xa0'n1'", "no-break space")):
        file.write_text(f"data_dir = 'd'\n{line}\n", encoding="utf-8")
        with pytest.raises(InvalidConfig) as caught:
            load_config(file)
        (fault,) = caught.value.details["faults"]
        assert "line 2" in fault
        assert fault.endswith(f"there is a {name}")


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


def test_a_certificate_in_utf_16_is_refused_with_its_encoding(tmp_path: Path) -> None:
    """PowerShell writes UTF-16 with `>`."""
    tls = Authority(tmp_path / "ours").issue("n1")
    assert tls.cert is not None
    tls.cert.write_bytes(tls.cert.read_text().encode("utf-16"))
    (fault,) = file_errors(ServerConfig(name="n1", token=KEYS[0], tls=tls))
    assert fault.startswith(f"tls.cert {tls.cert} cannot be read: it is saved as UTF-16; save it as UTF-8")


def test_bus_message_from_a_file_may_have_a_byte_order_mark() -> None:
    """`coord bus send --json NAME ADDRESS - < FILE`."""
    assert _parse_json("\ufeff[1]\r\n") == [1]
