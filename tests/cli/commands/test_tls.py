"""`coord tls`: nodes and clients accept its files, and repeating a command does not overwrite them."""

import contextlib
import json
import ssl
import stat
import subprocess
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.x509.oid import NameOID

from coord_core.cli.exits import Exit
from coord_core.cli.main import run
from coord_core.server.ports import reserve
from tests.support.authority import Authority
from tests.support.dev_cluster import COORD, coord
from tests.support.waiting import until


@pytest.fixture
def secrets(tmp_path: Path) -> Path:
    assert run(["tls", "init", "--dir", str(tmp_path / "secrets")]) == Exit.OK
    return tmp_path / "secrets"


def run_tls(secrets: Path, *words: str) -> int:
    return run(["tls", "node", "--dir", str(secrets), *words])


@pytest.mark.more
def test_cluster_and_its_clients_work_with_the_generated_files(secrets: Path, tmp_path: Path) -> None:
    """The files are used as the documentation shows."""
    addresses = {}
    with contextlib.ExitStack() as stack:
        for name in ("n1", "n2"):
            assert run_tls(secrets, name, "--host", "127.0.0.1", "--host", "localhost") == Exit.OK
            addresses[name] = f"127.0.0.1:{stack.enter_context(reserve('127.0.0.1')).getsockname()[1]}"
        for name, way in {"n1": ["--init", "--founders", "n1,n2"], "n2": ["--join", addresses["n1"]]}.items():
            own = ["--name", name, "--data-dir", str(tmp_path / name), "--listen", addresses[name], *way]
            files = {"--token-file": "token", "--tls.cert": f"{name}.pem", "--tls.key": f"{name}.key", "--tls.ca": "ca.pem"}
            flags = [word for flag, file in files.items() for word in (flag, str(secrets / file))]
            node = stack.enter_context(subprocess.Popen([*COORD, "server", "--quick-start", *own, *flags]))
            stack.callback(node.kill)
        asking = ["--url", f"coords://{','.join(addresses.values())}", "--token-file", str(secrets / "token")]
        until(
            lambda: coord(*asking, "--cacert", str(secrets / "ca.pem"), "status").returncode == Exit.OK, "a cluster", timeout_s=60
        )
        told = json.loads(coord(*asking, "--cacert", str(secrets / "ca.pem"), "-o", "json", "status").stdout)
        days = {node["name"]: (node["certificate_ends_ms"] / 1000 - time.time()) / 86_400 for node in told["nodes"]}
        assert {name: round(left) for name, left in days.items()} == {"n1": 825, "n2": 825}
        for command in (["status"], ["locks", "ls"], ["members", "ls"], ["lock", "/l", "--no-wait", "--", "true"]):

            def refused(command: list[str] = command) -> str:
                """With a short timeout, a busy machine may not have tried to connect before its end."""
                stranger = coord(*asking, "--timeout", "2s", *command)
                return stranger.stderr if stranger.returncode == Exit.AUTH else ""

            said = until(refused, what="a refusal")
            assert "--cacert" in said
            assert "coord status" not in said
            assert "the cluster is running" not in said


@pytest.mark.parametrize("host", ["10.0.0.1", "fd00::1", "[fd00::1]", "h1.example.com"])
def test_certificate_passes_the_strictest_checks(secrets: Path, host: str) -> None:
    """These are the checks of Python's default context."""
    assert run_tls(secrets, "n1", "--host", host) == Exit.OK
    verify_node(secrets, host.strip("[]"), ssl.VERIFY_X509_STRICT)


def verify_node(secrets: Path, host: str, flags: ssl.VerifyFlags = ssl.VERIFY_DEFAULT) -> None:
    """Connect to n1 under the name `host`.  Raises `ssl.SSLError` if its certificate is not trusted, or is for another host."""
    asking = ssl.create_default_context(cafile=str(secrets / "ca.pem"))
    asking.verify_flags |= flags
    showing = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    showing.load_cert_chain(secrets / "n1.pem", secrets / "n1.key")
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = asking.wrap_bio(to_client, to_server, server_hostname=host)
    server = showing.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server, client):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    assert client.version() is not None


def test_private_files_are_for_their_owner_only(secrets: Path) -> None:
    assert run_tls(secrets, "n1", "--host", "h1") == Exit.OK
    readable = {file.name for file in secrets.iterdir() if stat.S_IMODE(file.stat().st_mode) & 0o077}
    assert readable == {"ca.pem", "n1.pem"}
    assert {file.name for file in secrets.iterdir()} - readable == {"ca.key", "n1.key", "token"}


def test_existing_files_are_never_overwritten(secrets: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert run_tls(secrets, "n1", "--host", "h1", "--host", "10.0.0.1") == Exit.OK
    before = {file: file.read_bytes() for file in secrets.iterdir()}
    assert run(["tls", "init", "--dir", str(secrets)]) == Exit.CONFLICT
    assert run_tls(secrets, "n1", "--host", "h2") == Exit.CONFLICT
    assert {file: file.read_bytes() for file in secrets.iterdir()} == before
    capfd.readouterr()
    assert run_tls(secrets, "n1", "--renew") == Exit.OK
    assert "is for h1, 10.0.0.1 until" in capfd.readouterr().err
    assert {file.name for file, content in before.items() if file.read_bytes() != content} == {"n1.pem", "n1.key"}


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (["n1"], Exit.USAGE, "--host"),
        (["n1", "--renew"], Exit.USAGE, "--host"),
        (["n1", "--host", "h1:7400"], Exit.USAGE, "without a port"),
        (["n1", "--host", "10.0.0.300"], Exit.USAGE, "neither an address"),
        (["../n1", "--host", "h1"], Exit.USAGE, "'../n1'"),
        (["ca", "--host", "h1"], Exit.USAGE, "'ca'"),
    ],
)
def test_invalid_certificate_requests_are_refused(
    secrets: Path, words: list[str], code: int, said: str, capfd: pytest.CaptureFixture[str]
) -> None:
    before = set(secrets.iterdir())
    assert run_tls(secrets, *words) == code
    assert said in capfd.readouterr().err
    assert set(secrets.iterdir()) == before


def named(secrets: Path, name: str) -> list[str]:
    certificate = x509.load_pem_x509_certificate((secrets / f"{name}.pem").read_bytes())
    san = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return [str(each.value) for each in san]


def test_certificates_name_their_node_or_client(secrets: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """Nodes compare the names.  A client needs no host."""
    assert run_tls(secrets, "n1", "--host", "h1") == Exit.OK
    assert named(secrets, "n1") == ["urn:coord:node:n1", "h1"]
    capfd.readouterr()
    assert run(["tls", "client", "shop-worker", "--dir", str(secrets)]) == Exit.OK
    assert "cert=shop-worker.pem&key=shop-worker.key" in capfd.readouterr().err
    assert named(secrets, "shop-worker") == ["urn:coord:client:shop-worker"]


def test_renewing_a_certificate_of_release_0_1_0_adds_the_node_or_client_name(secrets: Path) -> None:
    """At that time, people made certificates for clients with `coord tls node`, too."""
    for name, command in (("n1", "node"), ("shop-worker", "client")):
        config = Authority(secrets / name).issue(name, "10.0.0.1")
        assert config.cert is not None
        (secrets / f"{name}.pem").write_bytes(config.cert.read_bytes())
        assert named(secrets, name) == ["10.0.0.1"]
        assert run(["tls", command, name, "--renew", "--dir", str(secrets)]) == Exit.OK
        assert named(secrets, name) == [f"urn:coord:{command}:{name}", "10.0.0.1"]


def test_renewing_never_turns_a_node_into_a_client_or_back(secrets: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """Other nodes would refuse it."""
    assert run_tls(secrets, "n1", "--host", "h1") == Exit.OK
    assert run(["tls", "client", "shop", "--dir", str(secrets)]) == Exit.OK
    assert run(["tls", "client", "n1", "--renew", "--dir", str(secrets)]) == Exit.CONFLICT
    assert "is the certificate of a node: use `coord tls node`" in capfd.readouterr().err
    assert run_tls(secrets, "shop", "--renew", "--host", "h1") == Exit.CONFLICT
    assert "is the certificate of a client: use `coord tls client`" in capfd.readouterr().err


def test_missing_or_mismatched_authority_is_refused(secrets: Path, capfd: pytest.CaptureFixture[str]) -> None:
    other = secrets.parent / "other"
    assert run(["tls", "init", "--dir", str(other)]) == Exit.OK
    (other / "ca.key").replace(secrets / "ca.key")
    assert run_tls(secrets, "n1", "--host", "h1") == Exit.CONFLICT
    assert run_tls(other, "n1", "--host", "h1") == Exit.NOT_FOUND
    assert "`coord tls init`" in capfd.readouterr().err


def install_external_authority(secrets: Path, *, days: int, key_usage: bool = True) -> datetime:
    """Install an authority that was made with other tools, and return when it expires."""
    key = rsa.generate_private_key(65537, 2048)
    name, now = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "the company's")]), datetime.now(UTC).replace(microsecond=0)
    usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
    builder = (
        x509.CertificateBuilder(name, name, key.public_key(), 1, now - timedelta(days=100), now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier(b"a way of its own"), critical=False)
    )
    certificate = (builder.add_extension(usage, critical=True) if key_usage else builder).sign(key, hashes.SHA256())
    secrets.mkdir()
    (secrets / "ca.pem").write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    encryption = serialization.NoEncryption()
    (secrets / "ca.key").write_bytes(key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption))
    return certificate.not_valid_after_utc


def test_existing_external_authority_can_be_used(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    ends = install_external_authority(tmp_path / "theirs", days=30)
    assert run_tls(tmp_path / "theirs", "n1", "--host", "h1") == Exit.OK
    said = capfd.readouterr().err
    assert f"until {ends:%Y-%m-%d}, when its authority ends" in said
    assert "warning" not in said
    certificate = x509.load_pem_x509_certificate((tmp_path / "theirs" / "n1.pem").read_bytes())
    assert certificate.not_valid_after_utc == ends, "or no alert would tell of the end"
    verify_node(tmp_path / "theirs", "h1")


def test_authority_that_python_3_13_refuses_causes_a_warning(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """Nodes accept them, so the certificate is made."""
    install_external_authority(tmp_path / "theirs", days=30, key_usage=False)
    assert run_tls(tmp_path / "theirs", "n1", "--host", "*.example.com") == Exit.OK
    assert "warning: tls.cert" in (said := capfd.readouterr().err)
    assert "clients will refuse it" in said


def test_expired_authority_issues_no_certificate(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    install_external_authority(tmp_path / "old", days=-1)
    assert run_tls(tmp_path / "old", "n1", "--host", "h1") == Exit.CONFLICT
    assert "make another authority" in capfd.readouterr().err


def test_renewed_key_keeps_the_permissions_of_the_old_one(secrets: Path) -> None:
    """Otherwise a node that runs as its own user would not start again."""
    assert run_tls(secrets, "n1", "--host", "h1") == Exit.OK
    (secrets / "n1.key").chmod(0o640)
    assert run_tls(secrets, "n1", "--renew") == Exit.OK
    assert stat.S_IMODE((secrets / "n1.key").stat().st_mode) == 0o640
