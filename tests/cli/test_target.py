"""Durations, and the URL that the global options make."""

import os
from pathlib import Path

import pytest

from coord_core.cli.durations import parse_duration
from coord_core.cli.exits import Exit
from coord_core.cli.main import run
from coord_core.cli.settings import Settings
from coord_core.cli.target import DEFAULT_URL, default_hint, format_url, target_of
from coord_core.client.runtime import address_resolver
from coord_core.client.url import parse_url
from coord_core.errors import AuthenticationFailed, InvalidUrl, Unavailable
from tests.support.waiting import until


@pytest.mark.parametrize(
    ("text", "seconds"), [("500ms", 0.5), ("15s", 15), ("2m", 120), ("1h30m", 5400), ("7", 7), ("0.25", 0.25), (" 1S ", 1)]
)
def test_durations_with_units_are_parsed(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "s", "5 parsecs", "-1s", "1s2", "1,5s", "nan", "inf"])
def test_invalid_duration_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="duration"):
        parse_duration(text)


@pytest.mark.parametrize(
    "text",
    [
        "coord://h1:7401,h2:7402/ns/inner?ttl=5s",
        "coord://se%2Fcret%40@[::1]:7400",
        "coord+embedded:///var/my%20app%3F?namespace=/a/b%26&ttl=5s",
        "coords://h/n%20s?ca=/etc/c%20a.pem&cert=a.pem&key=b.pem&timeout=2m",
    ],
)
def test_formatted_url_parses_to_the_same_url(text: str) -> None:
    assert parse_url(format_url(parse_url(text))) == parse_url(text)


def test_options_override_the_url(tmp_path: Path) -> None:
    (tmp_path / "token").write_text(" s3cret/?\n")
    settings = Settings(
        url="coords://old@h/ns?ttl=5s", namespace="other", token_file=str(tmp_path / "token"), cacert="ca.pem", timeout=3
    )
    target = target_of(settings, ttl=7)
    assert target.url == parse_url(f"coords://h/other?ttl=7s&ca=ca.pem&timeout=3s&token_file={tmp_path}/token")
    assert parse_url(target.text) == target.url


def test_token_from_a_pipe_is_read_once() -> None:
    """`coord --token-file <(pass coord) lock ...`: other files are read again when they have changed."""
    reading, writing = os.pipe()
    os.write(writing, b"s3cret\n")
    os.close(writing)
    target = target_of(Settings(url="coord://h", token_file=f"/dev/fd/{reading}"))
    assert target.url == parse_url("coord://s3cret@h")
    assert "COORD_TOKEN_FILE" not in target.environment()  # the pipe is empty now
    os.close(reading)


def test_token_file_is_harmless_for_an_embedded_node(tmp_path: Path) -> None:
    """The token file may be set in the environment."""
    (tmp_path / "token").write_text("s3cret")
    assert target_of(Settings(url="coord+embedded:///d", token_file=str(tmp_path / "token"))).url.embedded


def test_default_url_is_the_local_node() -> None:
    assert target_of(Settings()).url.addresses == parse_url(DEFAULT_URL).addresses


def test_options_are_validated_like_url_parameters() -> None:
    with pytest.raises(InvalidUrl):
        target_of(Settings(namespace="a//b"))
    with pytest.raises(InvalidUrl):
        target_of(Settings(), ttl=0.001)
    # These values simulate arguments that were typed in an encoding other than UTF-8.
    for options in ({"namespace": "/caf\udce9"}, {"url": "coords://h1", "cacert": "caf\udce9.pem"}):
        with pytest.raises(InvalidUrl, match="is not UTF-8"):
            target_of(Settings(**options))


def test_empty_token_file_is_refused(tmp_path: Path) -> None:
    """An empty access token must not be treated as no token."""
    (tmp_path / "token").write_text("\n")
    with pytest.raises(AuthenticationFailed, match="is empty"):
        target_of(Settings(token_file=str(tmp_path / "token")))


def test_child_command_gets_the_token_only_if_the_environment_had_it(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("COORD_URL", raising=False)
    assert "s3cret" not in target_of(Settings(url="coord://s3cret@h")).environment()["COORD_URL"]
    monkeypatch.setenv("COORD_URL", "coord://s3cret@h")
    assert "s3cret" in target_of(Settings(url="coord://s3cret@h")).environment()["COORD_URL"]
    (tmp_path / "token").write_text("0ther")
    environment = target_of(Settings(url="coord://s3cret@h", token_file=str(tmp_path / "token"))).environment()
    assert "@" not in environment["COORD_URL"]
    assert environment["COORD_TOKEN_FILE"] == str(tmp_path / "token")


@pytest.mark.parametrize(
    ("inherited", "options", "passed"),
    [
        ("coord://h/app?ttl=1m", {"timeout": 3}, "coord://h/app?ttl=1m"),
        ("coord://h?token_file={0}/token", {"token_file": "token"}, "coord://h?token_file={0}/token"),
        ("", {"url": "coords://h", "token_file": "token", "cacert": "ca"}, "coords://h:7400?token_file={0}/token&ca={0}/ca"),
        ("coord://h?token_file=token", {"namespace": "b"}, "coord://h:7400/b?token_file={0}/token"),
        ("coord://job@h", {"url": "coord://other@h"}, "coord://job@h"),
        ("coord://job@h", {"url": "coord://elsewhere"}, "coord://elsewhere:7400"),
        ("no URL", {"url": "coord://h"}, "coord://h:7400"),
    ],
)
def test_command_gets_a_url_that_works_in_any_directory(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, inherited: str, options: dict[str, object], passed: str
) -> None:
    (tmp_path / "token").write_text("s3cret")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COORD_URL", inherited.format(tmp_path))
    target = target_of(Settings(**{"url": inherited.format(tmp_path), **options}), ttl=5)
    assert target.environment()["COORD_URL"] == passed.format(tmp_path)


def test_hint_names_the_default_address_only_if_no_url_was_given() -> None:
    """The hint also explains how to start a cluster for trying things out."""
    assert "the default coord://127.0.0.1:7400 was used.  `coord dev`" in default_hint(Settings())
    assert default_hint(Settings(url="coord://h:1")) == ""


@pytest.mark.parametrize("words", [["status"], ["members", "ls"], ["elections", "ls"], ["locks", "ls"]], ids=" ".join)
def test_commands_print_no_warnings_of_the_client(
    words: list[str], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    """Scripts and cron jobs read stderr: only errors belong there, without the token if it stands in place of the host."""

    async def resolve(*_: object) -> tuple[str, int]:
        raise Unavailable("no such host")

    monkeypatch.setattr(address_resolver.Addresses, "resolve", resolve)
    address_resolver._warn_of_plain_text.cache_clear()
    token = "0123456789abcdef" * 2

    def reports_the_error() -> bool:
        """With its short timeout, the command may not have tried to connect before its end."""
        assert run(["--timeout", "200ms", "--url", f"coord://{token}", *words]) == Exit.UNAVAILABLE
        said = capsys.readouterr().err
        assert token not in said
        assert "no TLS" not in said + caplog.text
        return "perhaps a token" in said

    until(reports_the_error, what="the advice")


def test_settings_do_not_show_the_token() -> None:
    """Settings are arguments of every command, so they appear in reports of debuggers and error trackers."""
    assert "s3cret" not in repr(Settings(url="coord://s3cret@h"))
