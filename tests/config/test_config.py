"""An invalid configuration is refused with all its errors at once, and each message says what to change."""

import re
import socket
from pathlib import Path

import pytest

from coord_core.config import (
    OPTIONS,
    LimitsConfig,
    RaftTimes,
    ServerConfig,
    TlsConfig,
    load_config,
    parse_address,
    parse_duration_ms,
)
from coord_core.errors import InvalidConfig

GOOD = {"name": "n1", "data_dir": "/var/lib/coord"}


def faults_of(**flags: object) -> list[str]:
    with pytest.raises(InvalidConfig) as caught:
        load_config(flags={**GOOD, **flags})
    faults: list[str] = caught.value.details["faults"]
    assert all(fault in caught.value.message for fault in faults)
    return faults


def write(path: Path, text: str) -> Path:
    path.write_text(text, encoding="utf-8")
    return path


def test_name_and_data_dir_are_a_complete_configuration() -> None:
    """Every other setting has a default that works on one machine."""
    config = load_config(flags=GOOD)
    assert config == ServerConfig(name="n1", data_dir=Path("/var/lib/coord"))
    assert config.shares_port
    config.validate()


def test_flag_wins_over_environment_over_file_over_default(tmp_path: Path) -> None:
    """The source that is closest to the command line has priority."""
    text = """
        name = "n1"
        data_dir = "/data"
        listen = "127.0.0.1:1"
        [raft]
        election_timeout = "1s"
        tick = "10ms"
        heartbeat = "100ms"
    """
    config = load_config(
        write(tmp_path / "coord.toml", text),
        environ={"COORD_RAFT__ELECTION_TIMEOUT": "500ms", "COORD_LISTEN": "127.0.0.1:2", "HOME": "/root"},
        flags={"listen": "127.0.0.1:3", "name": None},
    )
    assert config.listen == "127.0.0.1:3"
    assert config.raft == RaftTimes(tick_ms=10, election_timeout_ms=500, heartbeat_ms=100)
    assert config.name == "n1"


def test_all_errors_are_reported_at_once(tmp_path: Path) -> None:
    """Five mistakes must not take five restarts: bad values, unknown keys and conflicts are reported together."""
    file = write(
        tmp_path / "coord.toml", 'name = "n 1"\nlisten = "nowhere"\n[raft]\nelection_timeout = 300\nelection_timout = "1s"\n'
    )
    with pytest.raises(InvalidConfig) as caught:
        load_config(file, environ={"COORD_LIMITS__CLIENT_CONNECTIONS_MAX": "many"}, flags={"founders": "n2,n2"})
    faults = "\n".join(caught.value.details["faults"])
    for expected in (
        "name 'n 1' must be",
        "data_dir is missing",
        "listen 'nowhere': expected host:port",
        "raft.election_timeout: expected a duration with its unit, such as 300ms or 300s, not 300",
        "raft.election_timout: unknown setting; did you mean raft.election_timeout?",
        "COORD_LIMITS__CLIENT_CONNECTIONS_MAX: expected a whole number, not 'many'",
        "founders needs join, with the addresses of all nodes",
        "founder 'n2' is named twice",
    ):
        assert expected in faults


def test_error_without_any_settings_asks_for_the_config_file() -> None:
    """It does not list each missing setting."""
    with pytest.raises(InvalidConfig, match="there are no settings: name the node's file") as caught:
        load_config(environ={"HOME": "/root"}, flags={"name": None})
    assert len(caught.value.details["faults"]) == 1


def test_error_for_an_unknown_environment_variable_suggests_the_closest_setting() -> None:
    """A misspelt variable that is silently ignored is found during the outage it was meant to prevent."""
    with pytest.raises(InvalidConfig, match=r"COORD_RAFT__ELECTION: unknown setting; did you mean raft\.election_timeout\?"):
        load_config(environ={"COORD_RAFT__ELECTION": "1s"}, flags=GOOD)
    with pytest.raises(InvalidConfig, match=r"COORD_HEARTBEAT: unknown setting; did you mean raft\.heartbeat\?"):
        load_config(environ={"COORD_HEARTBEAT": "1s"}, flags=GOOD)


def test_foreign_variables_with_the_coord_prefix_are_ignored() -> None:
    """The client's own, and those that Kubernetes makes of a service named coord, must not keep a server from starting."""
    environ = {
        "COORD_URL": "coord://h",
        "COORD_EPOCH": "3",  # set by `coord elect`, which may run a node
        "COORD_GUARD": "4711",
        "COORD_CELERY_STATE": "/tmp/state",  # a task may start a node, too
        "COORD_AIRFLOW_SECTION": "/tmp/section",
        "COORD_TOPIC": "/deploys",  # set by `coord topic subscribe`
        "COORD_OFFSET": "7",
        "COORD_KEY": "shop",
        "COORD_HEADER_BY": "ada",
        "COORD_LOCK_NAME": "/x",
        "COORD_SERVICE_HOST": "10.0.0.1",
        "COORD_SERVICE_PORT": "7400",
        "COORD_SERVICE_PORT_CLIENT": "7400",
        "COORD_PORT": "tcp://10.0.0.1:7400",
        "COORD_PORT_7400_TCP_ADDR": "10.0.0.1",
        "COORD_0_PORT_7400_TCP": "tcp://10.0.0.1:7400",
    }
    assert load_config(environ=environ, flags=GOOD).name == "n1"


def test_access_token_in_the_environment_is_refused_without_showing_it_in_the_error() -> None:
    """Environments end up in process lists and crash reports; so would a message that quotes the value."""
    with pytest.raises(InvalidConfig, match="COORD_TOKEN_FILE") as caught:
        load_config(environ={"COORD_TOKEN": "s3cret"}, flags=GOOD)
    assert "s3cret" not in caught.value.message
    assert "s3cret" not in repr(ServerConfig(token="s3cret"))


def test_the_token_is_read_from_its_file_and_never_empty(tmp_path: Path) -> None:
    """An empty file would mean a cluster open to all."""
    config = load_config(flags={**GOOD, "token_file": write(tmp_path / "token", " s3cret\n")})
    assert config.tokens() == ("s3cret",)
    write(tmp_path / "token", "the next one\n s3cret\n\n")
    assert config.tokens() == ("the next one", "s3cret")
    write(tmp_path / "token", "s3cret\n" * 5)
    with pytest.raises(InvalidConfig, match="may have 4"):
        config.tokens()
    write(tmp_path / "token", "\n")
    with pytest.raises(InvalidConfig, match="is empty"):
        config.tokens()
    (tmp_path / "token").unlink()
    with pytest.raises(InvalidConfig, match="cannot be read"):
        config.tokens()


def test_shared_database_url_is_a_complete_configuration(tmp_path: Path) -> None:
    """The name is only for people, and the log is in the database."""
    file = write(tmp_path / "engine", "postgresql://coord:s3cret@db/coord\n")
    for flags in ({"engine": "postgresql://coord:s3cret@db/coord"}, {"engine_file": file}):
        config = load_config(flags={"listen": "127.0.0.1:7401", **flags})
        assert config.name == f"{socket.gethostname().partition('.')[0]}-7401"
        assert config.engine_url() == "postgresql://coord:s3cret@db/coord"
        assert "s3cret" not in repr(config)
    assert load_config(environ={"COORD_ENGINE": "etcd://h:1,i:2"}, flags={"name": "n1"}).engine_url() == "etcd://h:1,i:2"


def test_shared_database_conflicts_with_the_settings_of_a_node_with_a_disk(tmp_path: Path) -> None:
    """All conflicts are reported at once, and without the password."""
    flags = {
        "engine": "oracle://coord:s3cret@db/coord",
        "init": True,
        "founders": "n1",
        "peer_listen": "127.0.0.1:1",
        "storage.quota_bytes": "1000000000",
    }
    faults = "\n".join(faults_of(**flags))
    for setting in ("data_dir", "init", "founders", "peer_listen", "the settings in [storage]"):
        assert f"engine and {setting} exclude each other" in faults
    assert "engine: expected a URL that starts with postgresql://" in faults
    assert "s3cret" not in faults
    for content in ("", "s3cret"):
        with pytest.raises(InvalidConfig, match=r"engine_file .*: expected a URL") as caught:
            load_config(flags={"engine_file": write(tmp_path / "engine", content)}).engine_url()
        assert "s3cret" not in caught.value.message
    with pytest.raises(InvalidConfig, match="cannot be read"):
        load_config(flags={"engine_file": tmp_path / "absent"}).engine_url()


@pytest.mark.parametrize("listen", ["0.0.0.0:7400", "10.0.0.1:7400", "node1.example:7400", "[::]:7400"])
def test_listening_beyond_this_machine_needs_tls_and_a_token(listen: str) -> None:
    """The message names all three fixes."""
    (fault,) = faults_of(listen=listen, advertise="node1.example:7400")
    assert f"listen {listen!r} can be reached from other machines without tls.cert and tls.key and token_file" in fault
    assert "listen on 127.0.0.1" in fault
    assert "set insecure" in fault
    tls = {"tls.cert": "c.pem", "tls.key": "k.pem", "tls.ca": "ca.pem"}
    (fault,) = faults_of(listen=listen, advertise="node1.example:7400", **tls)
    assert "without token_file:" in fault
    good = {**GOOD, "listen": listen, "advertise": "node1.example:7400"}
    assert load_config(flags={**good, **tls, "token_file": "t"}).tls == TlsConfig(Path("c.pem"), Path("k.pem"), Path("ca.pem"))
    assert load_config(flags={**good, "insecure": "true"}).insecure


@pytest.mark.parametrize("listen", ["127.0.0.1:0", "127.3.2.1:7400", "localhost:7400", "[::1]:7400"])
def test_listening_on_loopback_needs_neither_tls_nor_a_token(listen: str) -> None:
    """So that the first try works."""
    assert load_config(flags={**GOOD, "listen": listen}).listen == listen


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({"init": True, "join": "h:1"}, "init and join exclude each other"),
        (
            {"init": True, "join": "h:1"},
            "If this node has lost its data, start it on an empty directory with --join",
        ),
        (
            {"init": True, "replace": True},
            "replace and init exclude each other: if this node has lost its data, start it",
        ),
        ({"init": True, "founders": "n2,n3"}, "name 'n1' is not among the founders (n2, n3)"),
        ({"join": "h:0"}, "join 'h:0': expected a host and port to which others can connect"),
        ({"advertise": "0.0.0.0:1"}, "advertise '0.0.0.0:1': expected a host and port"),
        ({"listen": "0.0.0.0:1", "insecure": True}, "advertise is missing"),
        ({"tls.cert": "c"}, "tls.cert and tls.key go together"),
        ({"tls.ca": "c"}, "tls.ca needs tls.cert and tls.key"),
        ({"token": "a", "token_file": "b"}, "token and token_file exclude each other"),
        ({"raft.heartbeat": "75ms"}, "raft.heartbeat (75ms) is not a multiple of raft.tick (50ms)"),
        ({"raft.heartbeat": "150ms"}, "raft.election_timeout (300ms) is below 3 x raft.heartbeat (150ms)"),
        ({"raft.tick": "0ms"}, "raft.tick must be more than 0"),
        ({"limits.requests_in_flight_max": 10}, "limits.requests_in_flight_max must be at least 4096"),
        ({"limits.peer_frame_bytes_max": 600_000}, "limits.peer_frame_bytes_max is below"),
        ({"snapshots.entries": 0}, "snapshots.entries must be more than 0"),
        ({"storage.reserve_bytes": 1_000}, "storage.reserve_bytes must be at least 1048576"),
        ({"storage.low_bytes": 10_000_000}, "storage.low_bytes (10000000) is below 2 x storage.reserve_bytes (8388608)"),
        ({"storage.quota_bytes": 100_000_000}, "storage.quota_bytes must be 0 (none) or at least 2 x"),
        ({"insecure": "perhaps"}, "--insecure: expected true or false"),
    ],
)
def test_conflicting_settings_are_reported(flags: dict[str, object], expected: str) -> None:
    """Each error is one line, with the key, what is wrong, and what would be right."""
    assert any(expected in fault for fault in faults_of(**flags)), faults_of(**flags)


def load_with_hold_version(source: str, version: int, directory: Path) -> ServerConfig:
    in_file = f"hold_version = {version}" if source == "file" else ""
    return load_config(
        write(directory / "coord.toml", f'name = "n1"\ndata_dir = "/data"\n{in_file}'),
        environ={"COORD_HOLD_VERSION": str(version)} if source == "environment" else {},
        flags={"hold_version": str(version)} if source == "flag" else {},
    )


@pytest.mark.parametrize("source", ["file", "environment", "flag"])
@pytest.mark.parametrize("version", [1, 5])
def test_hold_version_below_6_is_refused(source: str, version: int, tmp_path: Path) -> None:
    with pytest.raises(InvalidConfig, match=rf"hold_version is {version}, but must be at least 6: remove it\..*to 0\.9\.0 first"):
        load_with_hold_version(source, version, tmp_path)


@pytest.mark.parametrize("version", [0, 6, 7])
def test_hold_version_of_0_or_from_6_on_is_accepted(version: int, tmp_path: Path) -> None:
    assert load_with_hold_version("file", version, tmp_path).hold_version == version


def test_unreadable_config_file_is_an_error(tmp_path: Path) -> None:
    """The error has the path, whether the file is missing or is not TOML."""
    with pytest.raises(InvalidConfig, match=r"absent\.toml cannot be read"):
        load_config(tmp_path / "absent.toml", flags=GOOD)
    with pytest.raises(InvalidConfig, match=r"coord\.toml cannot be read"):
        load_config(write(tmp_path / "coord.toml", "name = "), flags=GOOD)


def test_config_files_in_the_guides_are_valid(tmp_path: Path) -> None:
    """People copy them.  They also work on a machine whose name is not that of its node."""
    docs = Path(__file__).parents[2] / "docs"
    guides = "".join((docs / name).read_text(encoding="utf-8") for name in ("authority.md", "database.md"))
    files = re.findall(r"```toml\n(.+?)```", guides, re.DOTALL)
    assert len(files) == 2
    for text in files:
        config = load_config(write(tmp_path / "coord.toml", text), environ={"COORD_NAME": "n1"})
        assert str(config.tls.cert) == "/etc/coord/n1.pem"


def test_large_duration_without_a_unit_is_refused() -> None:
    """A bare 300 could mean seconds or milliseconds."""
    assert [parse_duration_ms(text) for text in ("300ms", "15s", "1.5m", "1h")] == [300, 15_000, 90_000, 3_600_000]
    for bad in ("300", 300, 100.0):
        with pytest.raises(ValueError, match="with its unit"):
            parse_duration_ms(bad)


def test_addresses_may_be_ipv6() -> None:
    """They are in brackets, because the port follows a colon."""
    assert parse_address("[::1]:7400") == ("::1", 7400)
    assert parse_address("host:1") == ("host", 1)
    for bad in ("host", "host:", "host:x", "host:70000", "host:²", "::1", "2001:db8::5"):
        with pytest.raises(ValueError, match="host:port"):
            parse_address(bad)


def test_every_option_can_be_set_by_its_key() -> None:
    """The table of keys comes from the fields: a field without a key could never be set."""
    assert {"name", "raft.tick", "limits.handshake_timeout", "tls.ca"} <= set(OPTIONS)
    values = {"limits.handshake_timeout": "1s", "founders": "n1, n2", "init": "yes"}
    config = load_config(flags={**GOOD, **values})
    assert config.limits == LimitsConfig(handshake_timeout_ms=1000)
    assert config.founders == ("n1", "n2")
    assert config.init


def test_initial_member_that_lost_its_disk_joins_without_changes_to_its_config_file(tmp_path: Path) -> None:
    """`coord server --config FILE --join ADDRESS --replace`."""
    file = write(tmp_path / "coord.toml", 'name = "n1"\ndata_dir = "/d"\ninit = true\nfounders = ["n1", "n2", "n3"]\n')
    config = load_config(file, flags={"join": "h2:7400", "replace": True})
    assert (config.init, config.founders, config.join, config.replace) == (False, (), ("h2:7400",), True)
    with pytest.raises(InvalidConfig, match="init and join exclude each other"):
        load_config(file, flags={"join": "h2:7400", "init": True})


def test_setting_with_higher_precedence_decides_between_database_and_data_directory(tmp_path: Path) -> None:
    """The file in a container image has a data directory."""
    url = "postgresql://coord@db/coord"
    file = write(tmp_path / "coord.toml", 'name = "n1"\ndata_dir = "/d"\n')
    assert load_config(file, environ={"COORD_ENGINE": url}).data_dir is None
    assert load_config(file, flags={"engine_file": write(tmp_path / "engine", url)}).data_dir is None
    config = load_config(file, environ={"COORD_ENGINE": url}, flags={"data_dir": "e"})
    assert (config.engine, config.data_dir) == ("", Path("e"))
    with pytest.raises(InvalidConfig, match="engine and data_dir exclude each other"):
        load_config(file, flags={"engine": url, "data_dir": "e"})


def test_one_config_file_with_placeholders_fits_all_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The names of the machine and the node are filled in.

    `join` may come from elsewhere, and the access token is never changed.
    """
    monkeypatch.setattr("socket.gethostname", lambda: "n2.example.com")
    file = write(
        tmp_path / "coord.toml",
        'name = "{host}"\nfounders = ["n1", "n2"]\njoin = ["n1:7400", "{name}:7400"]\ndata_dir = "/data/{name}"\n'
        'token = "{name} of {host}"\nadvertise = "{name}.coord:7400"\n[tls]\ncert = "{name}.pem"\nkey = "{host}.key"\nca = "ca"\n',
    )
    config = load_config(file)
    assert (config.name, config.founders, config.join) == ("n2", ("n1", "n2"), ("n1:7400", "n2:7400"))
    assert (config.data_dir, config.advertise, config.token) == (Path("/data/n2"), "n2.coord:7400", "{name} of {host}")
    assert (config.tls.cert, config.tls.key) == (Path("n2.pem"), Path("n2.key"))
    named = load_config(file, environ={"COORD_NAME": "n1", "COORD_JOIN": "h2:7400"})
    assert (named.name, named.advertise, named.tls.key) == ("n1", "n1.coord:7400", Path("n2.key"))
    assert (named.founders, named.join) == (("n1", "n2"), ("h2:7400",))


@pytest.mark.parametrize("placeholder", ["{name}", "{host}"])
def test_initial_member_names_cannot_have_placeholders(tmp_path: Path, placeholder: str) -> None:
    """Each node would be the only founder, and wait until the others have a cluster."""
    file = write(tmp_path / "coord.toml", f'name = "n1"\ndata_dir = "/d"\njoin = ["n1:1", "n2:1"]\nfounders = ["{placeholder}"]\n')
    with pytest.raises(InvalidConfig, match="the nodes wait for each other"):
        load_config(file)
