"""`coord init`, `url`, `tls ca`, `tokens add` and `install`, and how a node finds its settings.  No node is asked."""

import io
import json
import os
import pwd
import socket
import ssl
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from celery import Celery
from coord_celery.config.settings import Settings as CelerySettings
from coord_tooz.driver import client_url
from hypothesis import given, settings
from hypothesis import strategies as st

from coord_core.cli import own_node
from coord_core.cli.commands import install
from coord_core.cli.exits import Exit
from coord_core.cli.main import run
from coord_core.cli.settings import Settings
from coord_core.cli.target import format_url, target_of
from coord_core.client.runtime.tls import tls_of
from coord_core.client.url import parse_url
from coord_core.config import authority_warning, load_config, own_address
from coord_core.config.derived import Derived
from coord_core.errors import InvalidConfig, InvalidUrl
from coord_core.health.report import ClusterReport

A, B = (f"coord-secret-{digit * 64}" for digit in "ab")
URL = f"coords://:{Derived(A).token}@h1,h2%3A7500?trust={Derived(A).trust}"


@pytest.fixture(autouse=True)
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, ...]]:
    """A machine h1 with the address 10.0.0.1, on which nothing is installed.  Returns the programs that are run."""
    ran: list[tuple[str, ...]] = []
    for name in [name for name in os.environ if name.startswith("COORD_")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(socket, "gethostname", lambda: "h1")
    names = {"service": ["10.0.0.1", "10.0.0.2"]}
    monkeypatch.setattr(own_address, "_resolve_host", lambda host: [(socket.AF_INET, each) for each in names.get(host, [host])])
    monkeypatch.setattr(own_address, "_is_local_address", lambda _, address: address in ("10.0.0.1", "2001:db8::1", "127.0.0.1"))
    monkeypatch.setattr(own_address, "_reachable_host", lambda _: "10.0.0.1")
    monkeypatch.setattr(own_address, "DATA_DIR", str(tmp_path / "data"))
    monkeypatch.setattr(own_node, "CONFIG_FILE", tmp_path / "etc/coord.toml")
    monkeypatch.setattr(install, "UNIT_FILE", tmp_path / "coord.service")
    monkeypatch.setattr(install, "USER", pwd.getpwuid(os.getuid()).pw_name)
    monkeypatch.setattr(install, "_check_machine", lambda: None)
    monkeypatch.setattr(install, "_run_system_command", lambda *command: ran.append(command))
    monkeypatch.setattr(install, "_restart_service", lambda *_: ran.append(("restart",)))
    monkeypatch.setattr(install, "_check_node", lambda *_: "")
    monkeypatch.setattr("coord_core.cli.target.ask_addresses", lambda *_: ClusterReport(()))
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO()))
    return ran


@pytest.fixture
def coord(capsys: pytest.CaptureFixture[str]):
    """Runs a command and returns its output: stdout, or stderr if it is expected to fail."""

    def call(*words: str, code: int = 0) -> str:
        found, said = run(words), capsys.readouterr()
        assert found == code, said.err
        assert A not in said.err
        return said.err if code else said.out

    return call


# --- the URL ----------------------------------------------------------------------------------------------------------------------


def test_init_prints_a_new_secret_and_its_url(coord, monkeypatch: pytest.MonkeyPatch) -> None:
    values = dict(line.split("=", 1) for line in coord("init", "n1=10.0.0.1,[2001:db8::2]:7500", "h3").splitlines())
    url, secret = parse_url(values.pop("COORD_URL")), Derived(values["COORD_SECRET"])
    assert url.addresses == ("10.0.0.1:7400", "[2001:db8::2]:7500", "h3:7400")
    assert (url.tls, url.trust, url.token) == (True, secret.trust, secret.program_token)
    assert parse_url(values["COORD_ADMIN_URL"]).token == secret.token
    assert load_config(environ=values).founders == ("n1", "2001-db8--2-7500", "h3")
    assert json.loads(coord("init", "h1", "-o", "json"))["secret"] != values["COORD_SECRET"]
    for name, value in values.items():
        monkeypatch.setenv(name, value)
    assert parse_url(coord("url").strip()) == url
    assert parse_url(coord("--url", URL, "url").strip()) == url
    assert parse_url(coord("-n", "shop", "url").strip()).namespace == "/shop"


@pytest.mark.parametrize("nodes", ["h1,h1", "h1:x", "0.0.0.0", "coords://h1", "h 1", "a=h1,a=h2", "=", ",", "h1:0"])
def test_init_refuses_an_invalid_list_of_nodes(coord, nodes: str) -> None:
    assert "NODES: expected" in coord("init", nodes, code=Exit.USAGE)


def test_cli_celery_and_tooz_parse_the_same_url_and_hide_its_token() -> None:
    url, app = parse_url(URL), Celery(set_as_current=False)
    app.conf.update(coord_url=URL, coord_namespace="shop")
    assert format_url(url) == URL
    assert parse_url(client_url(urlsplit(URL), {})) == url
    assert parse_url(CelerySettings.read(app).url) == parse_url(URL.replace("?", "/shop?"))
    child = target_of(Settings(URL)).environment()
    assert parse_url(child["COORD_URL"]).trust == url.trust
    assert url.token not in f"{url!r} {app.conf.humanize()} {child}"


@settings(max_examples=60)
@given(st.integers(0, len(URL) - 1), st.sampled_from(["", "/", "?", " ", "A", "&", "@"]), st.booleans())
def test_damaged_url_never_disables_verification_or_shows_its_token(place: int, stray: str, is_cut: bool) -> None:
    """If it is cut off before the option, it trusts the system's authorities, of which none has signed for a node."""
    text = URL[:place] + stray + ("" if is_cut else URL[place + 1 :])
    try:
        tls = tls_of(parse_url(text))
    except (InvalidUrl, InvalidConfig) as error:
        message = str(error)
    else:
        message = ""
        assert text.startswith("coord:") or (tls.context.verify_mode, tls.context.check_hostname) == (ssl.CERT_REQUIRED, True)
    assert Derived(A).token[:20] not in message


def test_secret_in_place_of_the_url_is_reported(coord) -> None:
    for text in (A, f"coords://{A}@h1"):
        assert "this is the secret of the nodes" in coord("--url", text, "status", code=Exit.USAGE)


def test_carriage_return_is_reported_in_a_url_and_ignored_in_a_secret(coord) -> None:
    assert "carriage return" in coord("--url", f"{URL}\r", "status", code=Exit.USAGE)
    assert load_config(environ={"COORD_SECRET": f'"{A}"\r', "COORD_NODES": "h1"}).secrets() == (A,)


@pytest.mark.parametrize("words", [("status", URL), ("install", "--nodes", "h1", A), (URL,), ("--timeout", A, "status")])
def test_misplaced_secret_argument_is_not_echoed(coord, words: tuple[str, ...]) -> None:
    assert Derived(A).token not in coord(*words, code=Exit.USAGE)


def test_missing_token_and_ca_in_the_url_are_derived_from_the_cluster_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COORD_SECRET", f"{A},{B}")
    assert target_of(Settings("coords://h1,h2:7500")).text == URL
    assert target_of(Settings(f"coords://h1?trust={Derived(B).trust}")).url.token == Derived(B).token
    for other in ("coord://h1", "coords://t0ken@h1", "coords://h1?ca=ca.pem", f"coords://h1?trust={'a' * 53}"):
        assert target_of(Settings(other)).url == parse_url(other)
    Path("token").write_text("of another cluster")
    assert not target_of(Settings("coords://h1", token_file="token")).url.trust


def test_access_token_in_the_url_is_parsed_the_same_with_a_ca_file() -> None:
    assert parse_url(URL.partition("?")[0] + "?ca=ca.pem").token == Derived(A).token
    assert parse_url("coords://:s3cret@h1?ca=ca.pem").token == ":s3cret"


def test_access_token_and_ca_certificate_can_be_printed_for_other_tools(coord, monkeypatch: pytest.MonkeyPatch) -> None:
    def subjects(text: str) -> list[str]:
        return sorted(each["subject"][0][0][1] for each in ssl.create_default_context(cadata=text).get_ca_certs())

    assert "set COORD_URL" in coord("tls", "ca", code=Exit.USAGE)
    assert "secret is missing" in coord("--url", URL, "url", code=Exit.USAGE)
    assert coord("--url", URL, "url", "--token-only") == f"{Derived(A).token}\n"
    assert subjects(coord("--url", URL, "tls", "ca")) == [f"coord {Derived(A).trust}"]
    monkeypatch.setenv("COORD_SECRET", f"{A} {B}")
    assert subjects(coord("tls", "ca")) == sorted(f"coord {Derived(each).trust}" for each in (A, B))


def test_tokens_add_prints_a_full_url_only_if_the_cluster_has_a_secret(coord, tmp_path: Path, monkeypatch) -> None:
    add = ("tokens", "add", "--role", "use", "-n", "/shop")
    url = parse_url(coord("--url", URL, *add, "a").strip())
    assert (url.addresses, url.namespace, url.trust, len(url.token)) == (("h1:7400", "h2:7500"), "/shop", Derived(A).trust, 64)
    assert parse_url(coord("--url", URL, *add, "b", "--out", "b.token").strip()).token_file == str(tmp_path / "b.token")
    for words in (("--url", URL, *add, "c", "--token-only"), ("--url", "coords://h1?ca=ca.pem", *add, "d"), (*add, "e")):
        assert len(coord(*words).strip()) == 64
    monkeypatch.setenv("COORD_SECRET", f"{A},{B}")
    assert parse_url(coord(*add, "f").strip()).trust == Derived(B).trust


# --- the settings of a node -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("flags", "name", "listen", "advertise"),
    [
        ({"nodes": "10.0.0.2,10.0.0.1"}, "10.0.0.1", ":7400", "10.0.0.1:7400"),
        ({"nodes": "h2,H1:7500"}, "H1-7500", ":7500", "H1:7500"),
        ({"nodes": "a=[2001:db8::1],b=2001:db8::2"}, "a", ":7400", "[2001:db8::1]:7400"),
        ({"nodes": "a=h8,b=h9", "name": "b"}, "b", ":7400", "h9:7400"),
        ({"nodes": "h8,h9", "advertise": "h9:7400"}, "h9", ":7400", "h9:7400"),
        ({"nodes": "h8,h9", "advertise": "h9"}, "h9", ":7400", "h9:7400"),
        ({"nodes": "h8,b=h9:7500", "advertise": "h9"}, "b", ":7500", "h9:7500"),
        ({"nodes": "h8,b=h9:7500", "advertise": "h9", "listen": ":7400"}, "b", ":7400", "h9:7500"),
        ({"nodes": "a=2001:db8::8,b=2001:db8::9", "advertise": "2001:db8::9"}, "b", ":7400", "[2001:db8::9]:7400"),
        ({"name": "n1", "data_dir": "d", "listen": ":7500", "advertise": "{name}.coord"}, "n1", ":7500", "n1.coord:7500"),
        ({"engine": "postgres://db/app", "advertise": "[2001:db8::9]"}, "h1-7400", ":7400", "[2001:db8::9]:7400"),
        ({"nodes": "127.0.0.1:1,127.0.0.1:2", "listen": "127.0.0.1:2"}, "127.0.0.1-2", "127.0.0.1:2", "127.0.0.1:2"),
        ({"nodes": "127.0.0.1"}, "127.0.0.1", "127.0.0.1:7400", "127.0.0.1:7400"),
        ({"engine": "postgres://db/app"}, "h1-7400", ":7400", "10.0.0.1:7400"),
        ({"engine": "postgres://db/app", "listen": ":7500"}, "h1-7500", ":7500", "10.0.0.1:7500"),
        ({"engine": "postgres://db/app", "listen": "127.0.0.1:1"}, "h1-1", "127.0.0.1:1", ""),
        ({"engine": "postgres://db/app", "nodes": "h1,h2"}, "h1", ":7400", "h1:7400"),
        ({"engine": "postgres://db/app", "nodes": "balancer"}, "h1-7400", ":7400", "10.0.0.1:7400"),
        ({"engine": "postgres://db/app", "nodes": "service"}, "h1-7400", ":7400", "10.0.0.1:7400"),
        ({"name": "n1", "data_dir": "d"}, "n1", "127.0.0.1:7400", ""),
    ],
)
def test_node_derives_its_name_and_addresses_from_its_settings(flags: dict, name: str, listen: str, advertise: str) -> None:
    config = load_config(environ={"COORD_SECRET": A}, flags=flags)
    assert (config.name, config.listen, config.advertise) == (name, listen, advertise)
    assert A not in repr(config)


@pytest.mark.parametrize(
    ("secret", "flags", "fault"),
    [
        (A, {"nodes": "h8,h9"}, "nodes has no address of this machine (h1)"),
        (A, {"nodes": "10.0.0.1:1,10.0.0.1:2"}, "several addresses of this machine"),
        (A, {"nodes": "h1,h2", "name": "n1"}, "write n1=h1:7400 in nodes"),
        (A, {"nodes": "h1,h2", "advertise": "h3:7400"}, "advertise h3:7400 is none of nodes"),
        (A, {"nodes": "h1,h2", "advertise": "balancer"}, "A load balancer needs no advertise"),
        (A, {"nodes": "h9:7401,h9", "advertise": "h9"}, "does not say which of nodes this is"),
        (A, {"name": "n1", "data_dir": "d", "advertise": "7400"}, "expected host:port"),
        (A, {"name": "n1", "data_dir": "d", "advertise": "h1,h2"}, "expected host:port"),
        (A, {"nodes": "service"}, "also the name of other machines"),
        (A, {"nodes": "h1,h2", "init": True}, "nodes and init exclude each other"),
        (A, {"nodes": "h1,h2", "peer_listen": "h1:7500"}, "nodes and peer_listen exclude each other"),
        (A, {"nodes": URL}, "expected the addresses of the nodes"),
        (A, {"nodes": "h1", "secret_file": A}, "--secret-file has the cluster's secret"),
        (A, {"nodes": "h1", "tls.cert": "c", "tls.key": "k"}, "needs tls.ca"),
        (A, {"nodes": "h1", "tls.hosts": "h:1"}, "without a port"),
        (A[:-1], {"nodes": "h1"}, "copy the secret again"),
        (URL, {"nodes": "h1"}, "the URL is for programs"),
        ("correct horse battery staple", {"nodes": "h1"}, "expected a secret from `coord init`"),
        ("", {"nodes": "h1"}, "expected a secret from `coord init`"),
        (None, {"nodes": "h1"}, "set COORD_SECRET (`coord init` makes one)"),
    ],
)
def test_one_config_mistake_gives_one_error_that_does_not_show_the_secret(secret: str | None, flags: dict, fault: str) -> None:
    with pytest.raises(InvalidConfig) as raised:
        load_config(environ={} if secret is None else {"COORD_SECRET": secret}, flags=flags)
    (found,) = raised.value.details["faults"]
    assert fault in found
    assert "a" * 20 not in found
    assert Derived(A).token not in found


def test_secret_is_not_shown(coord, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COORD_SECRET", A)
    assert json.loads(coord("config", "show", "--nodes", "h1", "-o", "json"))["settings"]["secret"]["value"] == "(set)"


# --- coord install ----------------------------------------------------------------------------------------------------------------


def test_install_writes_the_service_files_and_puts_secrets_into_private_files(coord, machine, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("COORD_ENGINE", "postgresql://app:passw0rd@db/app")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(f"COORD_SECRET={A}\r\n".encode())))
    (tmp_path / "tokens.toml").write_text("# end\n")
    (tmp_path / "token").write_text("a program's, which must not become the cluster's")
    monkeypatch.setenv("COORD_TOKEN_FILE", "token")
    monkeypatch.setenv("COORD_ACCESS_FILE", "tokens.toml")
    coord("install", "--raft.heartbeat", "0.1", "--tls.hosts", "a,b")
    config = load_config(tmp_path / "etc/coord.toml")
    assert (config.secrets(), config.engine_url()) == ((A,), "postgresql://app:passw0rd@db/app")
    assert (config.access_file, config.raft.heartbeat_ms, config.tls.hosts) == (tmp_path / "tokens.toml", 100, ("a", "b"))
    assert config.tokens() == ()
    assert "gives access to everything" in authority_warning(
        load_config(tmp_path / "etc/coord.toml", flags={"token_file": "token"})
    )
    public = [file for file in (*(tmp_path / "etc").iterdir(), install.UNIT_FILE) if file.stat().st_mode & 0o077]
    assert sorted(file.name for file in public) == ["coord.service", "coord.toml"]
    assert not [file for file in public for word in (A, "passw0rd") if word in file.read_text()]
    assert machine[-1] == ("restart",)
    assert coord("install", "--print", "--config", "etc/coord.toml") == install.UNIT_FILE.read_text()
    assert parse_url(coord("url").strip()).trust == Derived(A).trust


def test_install_changes_nothing_on_error_and_overwrites_only_with_force(coord, machine, tmp_path: Path, monkeypatch) -> None:
    assert "the cluster's secret is missing" in coord("install", "--nodes", "h1", code=Exit.USAGE)
    monkeypatch.setenv("COORD_SECRET", A)
    assert "no address of this machine" in coord("install", "--nodes", "h9", code=Exit.USAGE)
    assert (machine, [*tmp_path.iterdir()]) == ([], [])
    coord("install", "--nodes", "h1")
    monkeypatch.delenv("COORD_SECRET")
    coord("install", "--nodes", "h1")
    coord("install")
    assert "coord.toml exists with other content" in coord("install", "--nodes", "h1,h2", code=Exit.CONFLICT)
    coord("install", "--nodes", "h1,h2", "--force")
    monkeypatch.setenv("COORD_SECRET", B)
    assert "secret exists with other content" in coord("install", "--nodes", "h1,h2", code=Exit.CONFLICT)
    assert "would ignore COORD_SECRET" in coord("install", code=Exit.CONFLICT)
    (tmp_path / "etc/secret").write_bytes(b"\xff")
    assert "secret exists with other content" in coord("install", "--nodes", "h1,h2", code=Exit.CONFLICT)
    (tmp_path / "etc/secret").write_text(A)
    config = load_config(tmp_path / "etc/coord.toml")
    assert (config.secrets(), config.nodes) == ((A,), ("h1", "h2"))


@pytest.fixture
def installed(coord, machine, monkeypatch) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(A.encode())))
    coord("install", "--nodes", "h1")
    machine.clear()


@pytest.fixture(params=["pipe", "socket", "file"])
def stdin(request, monkeypatch):
    """Puts text on stdin, and returns its descriptor."""

    def feed(text: str) -> int:
        if request.param == "file":
            writing, reading = os.open("in", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), os.open("in", os.O_RDONLY)
        else:
            reading, writing = os.pipe() if request.param == "pipe" else [each.detach() for each in socket.socketpair()]
        os.write(writing, text.encode())
        os.close(writing)
        monkeypatch.setattr("sys.stdin", files.enter_context(os.fdopen(reading)))
        return reading

    with ExitStack() as files:
        yield feed


@pytest.mark.parametrize("line", ["", "--force", "--nodes h1", "--config etc/coord.toml", "--nodes h1 --insecure --force"])
def test_install_refuses_a_secret_on_stdin_that_the_node_would_not_get(coord, machine, installed, stdin, line) -> None:
    for text in (B, f"# new\nCOORD_SECRET={B}\n", A[:-1], A[3:]):
        stdin(text)
        assert "the secret on stdin" in coord("install", *line.split(), code=Exit.CONFLICT)
    assert not machine


def test_install_accepts_the_same_secret_again_and_keeps_the_comments_of_its_file(coord, installed, stdin) -> None:
    Path("etc/secret").write_text(text := f"\ufeff# from May\n{A}\n")
    stdin(A)
    coord("install", "--nodes", "h1")
    assert Path("etc/secret").read_text() == text
    stdin(B)
    coord("install", "--nodes", "h1", "--force")
    assert Path("etc/secret").read_text() == f"{B}\n"


def test_install_leaves_the_rest_of_a_script_on_stdin(coord, installed, stdin) -> None:
    """As with `ssh h1 bash < script`."""
    descriptor = stdin("coord status\n")
    coord("install")
    assert os.read(descriptor, 100) == b"coord status\n"


@pytest.mark.parametrize("words", [(), ("--config", "etc/coord.toml")])
@pytest.mark.parametrize("setting", ["HTTP=:7480", "DATA_DIR=/srv", "REPLACE=1", "RAFT__TICK=soon", "SECRET=x", "SECRET_FILE=x"])
def test_install_refuses_a_variable_that_the_node_would_not_get(coord, machine, installed, monkeypatch, words, setting) -> None:
    name, value = f"COORD_{setting}".split("=")
    monkeypatch.setenv(name, value)
    assert f"would ignore {name}" in coord("install", *words, code=Exit.CONFLICT)
    assert not machine


def test_install_accepts_variables_that_agree_with_the_file(coord, installed, monkeypatch) -> None:
    for name, value in {"SECRET": A, "NODES": "h1", "URL": URL, "TOKEN_FILE": "mine", "RAFT__TICK": "0.05s"}.items():
        monkeypatch.setenv(f"COORD_{name}", value)
    coord("install", "--config", "etc/coord.toml")


def test_install_does_not_drop_the_only_token_file(coord, monkeypatch) -> None:
    words = ("install", "--nodes", "h1", "--insecure")
    assert "token_file" in coord("--token-file", "token", *words, code=Exit.USAGE)
    monkeypatch.setenv("COORD_TOKEN_FILE", "token")
    assert "token_file" in coord(*words, code=Exit.USAGE)


def test_install_refuses_a_file_with_relative_paths(coord) -> None:
    Path("own.toml").write_text('name = "n1"\ndata_dir = "data"\n')
    assert "data_dir must be an absolute path" in coord("install", "--config", "own.toml", code=Exit.USAGE)


def test_install_changes_nothing_if_the_unit_cannot_have_a_path(coord, machine, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("COORD_SECRET", A)
    assert "control character" in coord("install", "--nodes", "h1", "--data-dir", "a\nb", code=Exit.USAGE)
    assert (machine, [*tmp_path.iterdir()]) == ([], [])


def test_install_takes_a_file_from_the_parent_directory(coord, installed, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir("etc")
    assert f"--config {tmp_path}/etc/coord.toml\n" in coord("install", "--print", "--config", "../etc/coord.toml")


def test_unit_exposes_only_the_needed_parts_of_a_home_directory(coord, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.prefix", "/home/anna/coord/.venv")
    lines = coord("install", "--print", "--nodes", "h1", "--data-dir", "/srv/my coord").splitlines()
    assert {"BindReadOnlyPaths=/home/anna/coord/.venv", 'ReadWritePaths="/srv/my coord"'} <= set(lines)
    # Set a readable HOME, because libpq falls back to no TLS if it is not permitted to look for its certificates there.
    assert {"ProtectHome=tmpfs", "Environment=HOME=/var/lib/coord"} <= set(lines)
