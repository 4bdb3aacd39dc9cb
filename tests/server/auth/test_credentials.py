"""Which tokens a node accepts, and what each may do."""

import contextlib
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from coord_core.access import FULL_RIGHTS, Rights, Role
from coord_core.access.entries import hash_of
from coord_core.config import ServerConfig, file_errors
from coord_core.errors import AuthenticationFailed, InvalidConfig
from coord_core.protocol.messages import ASKS_FOR_TOKEN
from coord_core.server.auth.credentials import Credentials, NotSettled
from tests.support.authority import Authority


def config_with(tmp_path: Path, text: str) -> ServerConfig:
    access = tmp_path / "tokens.toml"
    access.write_text(text)
    return ServerConfig(name="n1", data_dir=tmp_path / "data", token="the cluster's", access_file=access)


def entry(token: str, role: str = "use", more: str = "") -> str:
    return f'[worker]\nrole = "{role}"\nhashes = ["{hash_of(token)}"]\n{more}\n'


def test_each_token_has_its_rights(tmp_path: Path) -> None:
    credentials = Credentials(config_with(tmp_path, entry("mine", more='namespaces = ["/shop"]')))
    assert credentials.rights_of("the cluster's") == FULL_RIGHTS
    rights = credentials.rights_of("mine")
    assert rights == Rights("worker", Role.USE, ("/shop",))
    assert [rights.cover(path) for path in ("/shop", "/shop/a", "/shopping", "/", "/other")] == [True, True, False, False, False]
    for wrong in ("", "another"):
        with pytest.raises(AuthenticationFailed):
            credentials.rights_of(wrong)


def test_access_file_hash_is_equal_only_for_equal_entries(tmp_path: Path) -> None:
    def hash_with(text: str) -> str:
        return Credentials(config_with(tmp_path, text)).access_hash

    one, other = entry("mine"), entry("other").replace("worker", "other")
    assert hash_with(one + other) == hash_with(f"# a comment\n{other}\n{one}")
    different = [one, other, entry("new"), entry("mine", "read"), entry("mine", more='namespaces = ["/shop"]')]
    different.append(entry("mine", more="expires = 2999-01-01T00:00:00Z"))
    assert len({hash_with(text) for text in different}) == len(different)
    assert Credentials(replace(config_with(tmp_path, ""), access_file=None)).access_hash == "none"


def test_sessions_are_not_tied_to_the_cluster_token_while_it_is_rotated(tmp_path: Path) -> None:
    """Programs that used the cluster's token get tokens of their own, and keep their sessions."""
    tokens, config = tmp_path / "token", config_with(tmp_path, entry("mine"))
    owns = {}
    for text in ("new\nold\n", "new\n"):
        tokens.write_text(text)
        owns[text] = Credentials(replace(config, token="", token_file=tokens)).rights_of("new").owns_sessions
    assert owns == {"new\nold\n": False, "new\n": True}


def test_client_token_is_refused_for_nodes(tmp_path: Path) -> None:
    credentials = Credentials(config_with(tmp_path, entry("mine", "admin")))
    credentials.check_node("the cluster's")
    with pytest.raises(AuthenticationFailed):
        credentials.check_node("mine")


def test_peer_that_probes_whether_a_token_is_needed_is_audited(tmp_path: Path) -> None:
    """Only a console asks whether the cluster needs a token, and it connects as a client."""
    with pytest.raises(AuthenticationFailed) as refused:
        Credentials(config_with(tmp_path, entry("mine"))).check_node(ASKS_FOR_TOKEN)
    assert not refused.value.details.get("only_asks")


def test_expired_access_token_is_refused(tmp_path: Path) -> None:
    def until(end: datetime) -> Credentials:
        return Credentials(config_with(tmp_path, entry("mine", more=f"expires = {end.isoformat()}")))

    now = datetime.now(UTC)
    assert until(now + timedelta(minutes=1)).rights_of("mine").name == "worker"
    with pytest.raises(AuthenticationFailed, match="'worker' expired on"):
        until(now - timedelta(minutes=1)).rights_of("mine")


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("[worker", "cannot be read"),
        ("worker = 1", "must be a table"),
        (entry("t").replace("worker", "cluster"), "not a valid name"),
        (entry("t", "root"), "needs a role: monitor, read, use, operate, admin"),
        ('[worker]\nrole = ["use"]\nhashes = []', "needs a role"),
        (entry(""), "hash of an empty text"),
        (entry("t", more="namespaces = []"), "leave it out for all"),
        (entry("t", more=f"namespaces = {[f'/{number}' for number in range(21)]}"), "21 namespaces"),
        (entry("t", more='namespaces = ["shop"]'), "list of paths"),
        (entry("t", more='expires = "tomorrow"'), "must be a date"),
        (entry("t", more="until = 1"), "unknown key 'until'"),
        ('[worker]\nrole = "use"\nhashes = ["the token itself"]', "SHA-256"),
        ('[worker]\nrole = "use"\nhashes = []', "0 hashes"),
        (entry("t") + entry("t").replace("worker", "other"), "each name needs its own"),
    ],
)
def test_errors_in_the_access_file_are_reported(tmp_path: Path, text: str, fault: str) -> None:
    config = config_with(tmp_path, text)
    with pytest.raises(InvalidConfig, match=fault):
        Credentials(config)
    assert fault in "\n".join(file_errors(config))


def test_reload_applies_valid_files_and_rejects_invalid_ones(tmp_path: Path) -> None:
    config = config_with(tmp_path, entry("first"))
    credentials = Credentials(config)
    config_with(tmp_path, entry("second"))
    credentials.read()
    assert credentials.rights_of("second").name == "worker"
    config_with(tmp_path, "[")
    with pytest.raises(InvalidConfig):
        credentials.read()
    assert credentials.rights_of("second").name == "worker"


TWO = entry("first") + entry("second").replace("worker", "other")


def prefixes(text: str) -> list[str]:
    return [text[:length] for length in range(len(text))]


def test_truncated_file_from_coord_tokens_revokes_no_token(tmp_path: Path) -> None:
    """This holds wherever the copy was cut off, and however long ago."""
    credentials = Credentials(config_with(tmp_path, f"{TWO}\n# end\n"))
    for text in prefixes(f"{TWO}\n# end"):
        config_with(tmp_path, text)
        with pytest.raises(InvalidConfig):
            credentials.read()
    assert credentials.rights_of("second").name == "other"
    config_with(tmp_path, f"{entry('first')}\n# end\n")
    credentials.token_files.load(has_settled=False)()
    assert credentials.rights_by_hash(hash_of("second")) is None


def test_partly_written_access_file_revokes_no_token_while_it_is_changing(tmp_path: Path) -> None:
    """Such a file was not written by `coord tokens`.  If it has no token at all, it is never applied."""
    credentials = Credentials(config_with(tmp_path, TWO))
    for text in prefixes(TWO):
        config_with(tmp_path, text)
        with contextlib.suppress(InvalidConfig, NotSettled):
            credentials.token_files.load(has_settled=False)()
        assert [credentials.rights_of(token).name for token in ("first", "second")] == ["worker", "other"]
    for text in ("", "\n", "# only a comment\n"):
        config_with(tmp_path, text)
        with pytest.raises(InvalidConfig, match="has no tokens: copy it again, or write the line '# end' into it"):
            credentials.read()
    config_with(tmp_path, TWO + entry("third").replace("worker", "new"))
    credentials.token_files.load(has_settled=False)()
    assert credentials.rights_of("third").name == "new", "more tokens harm nobody, so they count at once"
    config_with(tmp_path, entry("first"))
    credentials.read()
    assert credentials.rights_by_hash(hash_of("second")) is None


def test_all_tokens_can_be_revoked(tmp_path: Path) -> None:
    credentials = Credentials(config_with(tmp_path, TWO))
    config_with(tmp_path, "# end\n")
    credentials.token_files.load(has_settled=False)()
    assert credentials.rights_by_hash(hash_of("first")) is None
    assert credentials.rights_of("the cluster's") == FULL_RIGHTS


def test_truncated_token_file_is_not_applied(tmp_path: Path) -> None:
    token, text = tmp_path / "token", "new token\nold token\n"
    token.write_text(text)
    credentials = Credentials(ServerConfig(name="n1", data_dir=tmp_path / "data", token_file=token))
    for part in prefixes(text.rstrip()):
        token.write_text(part)
        with contextlib.suppress(InvalidConfig, NotSettled):
            credentials.token_files.load(has_settled=False)()
        assert credentials.tokens == ("new token", "old token")
    token.write_text("new token\n")
    credentials.read()
    assert credentials.tokens == ("new token",)


def test_truncated_ca_file_with_two_certificates_is_not_applied(tmp_path: Path) -> None:
    ours, theirs = Authority(tmp_path / "ours"), Authority(tmp_path / "theirs")
    tls, one = ours.issue("n1"), ours.file.read_bytes()
    both = one + theirs.file.read_bytes()
    ours.file.write_bytes(both)
    credentials = Credentials(ServerConfig(name="n1", data_dir=tmp_path / "data", tls=tls))
    present = credentials.for_all
    for length in (*range(0, len(both) - 1, 50), len(one), len(one) + 1):
        ours.file.write_bytes(both[:length])
        with pytest.raises((InvalidConfig, NotSettled)):
            credentials.tls_files.load(has_settled=False)()
    assert credentials.for_all is present
    ours.file.write_bytes(one)
    credentials.read()
    assert credentials.for_all is not present
