"""A mistyped secret is refused, and files with credentials can have comments."""

import string

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coord_core.cli.main import run
from coord_core.cli.places import PLACE
from coord_core.client.token import read_tokens
from coord_core.config import ServerConfig, secret_warnings
from coord_core.config.secret import new_secret, secrets_in
from coord_core.errors import InvalidConfig

WITHOUT_CHECKSUM = "coord-secret-" + "a" * 64
WITH_CHECKSUM = "coord-secret-v2_" + "a" * 64 + "89b46555"


def typos_of(text, character):
    for at in range(len(text) + 1):
        start, rest = text[:at], text[at:]
        yield from (start, rest, start + rest[1:], start + character + rest, start + character + rest[1:])
        yield start + rest[:2][::-1] + rest[2:]


@settings(max_examples=40)
@given(st.binary(min_size=32, max_size=32), st.sampled_from("0123456789abcdef") | st.sampled_from(string.printable))
def test_mistyped_or_cut_off_secret_never_passes_as_another(random, character):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("secrets.token_hex", lambda _: random.hex())
        secret = new_secret()
    assert secrets_in(secret) == (secret,)
    for text in typos_of(secret, character):
        try:
            found = secrets_in(text)
        except ValueError as error:
            found = str(error)
        assert found == (secret,) or (isinstance(found, str) and random.hex()[:16] not in found)


def test_secrets_of_both_formats_stay_valid():
    assert secrets_in(f"{WITHOUT_CHECKSUM},{WITH_CHECKSUM}") == (WITHOUT_CHECKSUM, WITH_CHECKSUM)


@pytest.mark.parametrize("secret", [WITH_CHECKSUM, WITH_CHECKSUM[:-20]])
@pytest.mark.parametrize("line", ["--url {} status", "status {}", "config check --secret-file {}", "config check --name {}"])
def test_misplaced_secret_is_not_shown(secret, line, capsys):
    assert run(line.format(secret).split())
    assert "a" * 16 not in "".join(capsys.readouterr())


def test_secret_file_can_have_comments(tmp_path):
    file = tmp_path / "secret"
    file.write_text(f"\ufeff# Anna's, see https://wiki\r\n\r\n#{WITHOUT_CHECKSUM}\r\n  {WITH_CHECKSUM}  # new\r\n")
    assert ServerConfig(secret_file=file).secrets() == (WITH_CHECKSUM,)


def test_engine_file_can_have_comments_but_only_one_url(tmp_path):
    file, url = tmp_path / "engine", "postgresql://app:a#b@db/app"
    file.write_text(f"# production\n\n{url}  # new\n#postgresql://old/app\n")
    assert ServerConfig(engine_file=file).engine_url() == PLACE.convert(file, None, None) == url
    file.write_text(f"{url}\n{url}2\n")
    with pytest.raises(InvalidConfig, match="several lines"):
        ServerConfig(engine_file=file).engine_url()


@pytest.mark.parametrize(
    ("text", "tokens", "warns"),
    [
        ("# the token of the cluster\n#\n\none\n", ["one"], False),
        ("#4f!x\ncorrect # horse\n", ["correct # horse"], True),
        ("one#two\n  # indented\n", ["one#two"], False),
    ],
)
def test_comment_beside_a_token_is_no_token(tmp_path, text, tokens, warns):
    (file := tmp_path / "token").write_text(text)
    config = ServerConfig(token_file=file)
    assert [*config.tokens()] == [each.text for each in read_tokens(str(file))] == tokens
    assert ("comment" in " ".join(secret_warnings(config)).replace(str(file), "")) == warns
