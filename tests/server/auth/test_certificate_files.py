"""Certificates and keys that cannot be used: nodes and clients say what is wrong and what to do."""

import logging
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from coord_core.client.runtime.tls import tls_of
from coord_core.client.url import parse_url
from coord_core.config import ServerConfig, TlsConfig, file_errors, strict_verification_error
from coord_core.errors import InvalidConfig
from tests.support.authority import Authority
from tests.support.servers import Nodes


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "ours")


def config(tls: TlsConfig, **fields: object) -> ServerConfig:
    return replace(ServerConfig(name="n1", data_dir=Path("n1"), token="s3cret", tls=tls), **fields)  # type: ignore[arg-type]


def _swapped_cert_and_key(authority: Authority) -> TlsConfig:
    tls = authority.issue("n1")
    return replace(tls, cert=tls.key, key=tls.cert)


def _tls_with_empty_file(authority: Authority) -> TlsConfig:
    tls = authority.issue("n1")
    assert tls.cert is not None
    tls.cert.write_bytes(b"")
    return tls


BROKEN_FILES: dict[str, tuple[Callable[[Authority], TlsConfig], str]] = {
    "swapped": (_swapped_cert_and_key, "the first file has the key, and the second the certificate: swap them"),
    "encrypted": (lambda ours: ours.issue("n1", password=b"s3cr3t"), "the key has a password; write it without one: openssl pkey"),
    "of another": (lambda ours: replace(ours.issue("n1"), key=ours.issue("n2").key), "the key does not belong to the certificate"),
    "empty": (_tls_with_empty_file, "not a certificate and its key (PEM, without a password)"),
    "a directory": (lambda ours: replace(ours.issue("n1"), key=Path("/")), "key / cannot be read: Is a directory"),
    "authority": (lambda ours: replace(ours.issue("n1"), ca=ours.issue("n2").key), "n2.key is not a file with certificates (PEM)"),
}


@pytest.mark.parametrize("case", BROKEN_FILES)
async def test_unusable_tls_file_is_explained(authority: Authority, nodes: Nodes, case: str) -> None:
    """`coord config check`, a starting node and a client all explain it."""
    make, words = BROKEN_FILES[case]
    tls = make(authority)
    (fault,) = file_errors(config(tls))
    assert words in fault
    with pytest.raises(InvalidConfig) as of_node:
        await nodes.start("n1", init=True, tls=tls, token="s3cret")
    with pytest.raises(InvalidConfig) as of_client:
        tls_of(parse_url(f"coords://h?ca={tls.ca}&cert={tls.cert}&key={tls.key}"))
    for error in (of_node.value, of_client.value):
        assert words in error.message
        assert "PRIVATE" not in error.message
        assert "s3cr3t" not in error.message


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
async def test_error_for_unreadable_tls_file_names_the_service_user(authority: Authority) -> None:
    """Root can read the file, so `coord config check` finds nothing: the node itself has to report it."""
    tls = authority.issue("n1")
    assert tls.key is not None
    tls.key.chmod(0o600)
    os.seteuid(65534)
    try:
        faults = file_errors(config(tls))
    finally:
        os.seteuid(0)
    assert any("cannot be read: Permission denied; user 'nobody' must be able to read it" in fault for fault in faults)


@pytest.mark.parametrize("case", ["not yet valid", "without the intermediate authority"])
def test_config_check_explains_why_other_nodes_would_refuse_a_certificate(authority: Authority, tmp_path: Path, case: str) -> None:
    if case == "not yet valid":
        tls, words = authority.issue("n1", begins_in_hours=1, hours=2), "; compare the clocks of the machines"
    else:
        issuer = Authority(tmp_path / "intermediate", issuer=authority)
        tls, words = replace(issuer.issue("n1"), ca=authority.file), "add the certificate of that one to the file tls.cert"
        assert file_errors(config(tls)) == []
        assert tls.cert is not None
        only = tls.cert.read_bytes().partition(b"-----END CERTIFICATE-----\n")
        tls.cert.write_bytes(only[0] + only[1])
    (fault,) = file_errors(config(tls))
    assert words in fault


async def test_authority_that_python_3_13_refuses_causes_a_warning_at_start(
    tmp_path: Path, nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    """Nodes and clients with an older Python accept the authority, so it is not an error."""
    old = Authority(tmp_path / "old", key_usage=False)
    tls = old.issue("n1")
    assert file_errors(config(tls)) == []
    assert "clients will refuse it" in strict_verification_error(config(tls))
    assert "RFC 5280" in strict_verification_error(config(tls))
    await nodes.start("n1", init=True, tls=tls, token="s3cret")
    (warning,) = [record for record in caplog.records if record.levelno == logging.WARNING]
    assert "RFC 5280" in warning.getMessage()


@pytest.mark.parametrize("with_ca", [True, False])
def test_the_certificates_of_these_tests_pass_the_strict_checks(authority: Authority, tmp_path: Path, with_ca: bool) -> None:
    """Otherwise the tests would fail, because clients check strictly."""
    for issuer in (authority, Authority(tmp_path / "intermediate", issuer=authority)):
        tls = replace(issuer.issue("n1"), ca=authority.file if with_ca else None)
        assert strict_verification_error(config(tls)) == ""
