"""`coord console` as a process."""

import errno
import os
import signal
import socket
import ssl
import subprocess
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest

from coord_core.cli.own_node import OwnHosts, own_secrets
from coord_core.config import ServerConfig, own_address
from coord_core.config.derived import Derived
from coord_core.config.secret import new_secret
from coord_core.console.certificate import DerivedCertificate
from tests.support.authority import Authority
from tests.support.dev_cluster import COORD, TIMEOUT_S, Dev, closed_address, coord, coord_in_process
from tests.support.servers import install
from tests.support.waiting import until


@pytest.mark.more
def test_console_serves_pages_and_exits_with_0_after_sigterm(cluster: Dev):
    command = [*COORD, "--url", cluster.url, "console", "--listen", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as console:
        try:
            url = console.stdout.readline().split()[-1]

            def first_page() -> bytes | None:
                """The page reports an error if a busy node does not answer in time."""
                with suppress(urllib.error.HTTPError), urllib.request.urlopen(url) as answer:
                    return answer.read()

            assert b"<h1>" in until(first_page, what="the first page")
            console.send_signal(signal.SIGTERM)
            assert console.wait(TIMEOUT_S) == 0
        finally:
            console.kill()


def test_listening_on_other_interfaces_requires_tls(cluster: Dev):
    refused = coord_in_process("--url", cluster.url, "console", "--listen", "0.0.0.0:0")
    assert refused.returncode == 2
    assert "--tls-cert" in refused.stderr


def fetch_certificate(console: subprocess.Popen, port: int, authority: str, host: str = "127.0.0.1") -> bytes:
    """Return the certificate, which a client with this authority must accept.  For an IP address, no server name is sent."""
    context = ssl.create_default_context(cadata=authority)
    with context.wrap_socket(socket.create_connection(("127.0.0.1", port)), server_hostname=host) as connection:
        connection.sendall(b"GET /livez HTTP/1.0\r\n\r\n")
        assert connection.recv(100).startswith(b"HTTP/1.1 200"), console.poll()
        return connection.getpeercert(True)


@contextmanager
def running_console(*options: str, **variables: str) -> Iterator[Callable[..., bytes]]:
    command = [*COORD, "--url", f"coords://{closed_address()}", "console", "--listen", "127.0.0.1:0", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | variables) as console:
        try:
            url = urlsplit(console.stdout.readline().split()[-1])
            assert url.scheme == "https"
            yield partial(fetch_certificate, console, url.port)
        finally:
            console.terminate()


@pytest.mark.more
def test_console_reloads_a_renewed_certificate_only_when_it_matches_the_key(tmp_path):
    authority = Authority(tmp_path / "ours")
    files, new, trusted = authority.issue("old"), authority.issue("new"), authority.file.read_text()
    with running_console("--tls-cert", str(files.cert), "--tls-key", str(files.key)) as shown:
        old = shown(trusted)
        install(files.key, new.key.read_bytes())
        assert shown(trusted) == old
        install(files.cert, new.cert.read_bytes())
        assert shown(trusted) == ssl.PEM_cert_to_DER_cert(new.cert.read_text())


@pytest.mark.more
def test_console_derives_its_certificate_from_the_secret():
    secret = new_secret()
    with running_console("--tls-host", "coord.example.com", COORD_SECRET=secret) as shown:
        assert shown(Derived(secret).authority, "coord.example.com") == shown(Derived(secret).authority)


@pytest.mark.more
def test_certificate_has_the_address_that_the_machine_does_not_have_yet():
    secret = new_secret()
    with running_console("--tls-host", "localhost", COORD_SECRET=secret, COORD_NODES="192.0.2.7,n2=192.0.2.8:7401") as shown:
        assert shown(Derived(secret).authority, "192.0.2.7") == shown(Derived(secret).authority, "192.0.2.8")


def test_certificate_has_the_address_on_which_the_node_listens():
    assert OwnHosts(ServerConfig(listen="192.0.2.7:7400")).get() == ("192.0.2.7",)


def test_certificate_has_the_names_in_nodes_beside_the_address_in_listen():
    config = ServerConfig(listen="192.0.2.7:7400", nodes=("a.example.com", "b.example.com"))
    assert OwnHosts(config).get() == ("192.0.2.7", "a.example.com", "b.example.com")


@pytest.mark.parametrize("balancers", [(), ("192.0.2.99",)])
def test_certificate_on_a_database_is_replaced_when_the_machine_gets_its_address(monkeypatch, balancers):
    for balancer in balancers:
        monkeypatch.setenv("COORD_NODES", balancer)
    monkeypatch.setenv("COORD_SECRET", new_secret())
    monkeypatch.setenv("COORD_ENGINE", "postgresql://app@db.example.com/app")
    monkeypatch.setattr(own_address, "_reachable_host", lambda _: "")
    own = own_secrets()
    hosts = OwnHosts(own.config)
    certificate = DerivedCertificate(own.secrets[0], hosts.get)
    early = certificate()
    assert (hosts.get(), certificate()) == (balancers, early)
    monkeypatch.setattr(own_address, "_reachable_host", lambda _: "192.0.2.7")
    assert hosts.get() == ("192.0.2.7",)
    assert certificate() is not early


def test_certificate_for_new_hosts_is_issued_later_if_too_many_files_are_open(monkeypatch):
    hosts = []
    certificate = DerivedCertificate(Derived(new_secret()), lambda: tuple(hosts))
    early = certificate()
    hosts.append("192.0.2.7")
    with monkeypatch.context() as patch:
        patch.setattr("coord_core.console.certificate.load_from_memory", Mock(side_effect=OSError(errno.EMFILE, "Too many")))
        assert certificate() is early
    assert certificate() is not early


@pytest.mark.more
def test_port_in_use_is_reported_in_one_line(cluster: Dev):
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        refused = coord("--url", cluster.url, "console", "--listen", address)
    (line,) = refused.stderr.splitlines()
    assert refused.returncode == 2
    assert line.startswith(f"coord: configuration: cannot listen on {address}: ")
    assert line.endswith("use another --listen")


@pytest.mark.more
def test_unfinished_request_does_not_keep_the_console_from_stopping(cluster: Dev):
    command = [*COORD, "--url", cluster.url, "console", "--listen", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as console:
        try:
            url = urlsplit(console.stdout.readline().split()[-1])
            head = f"PUT /api/v1/values/a HTTP/1.1\r\nHost: {url.netloc}\r\nContent-Length: 9\r\nExpect: 100-continue\r\n"
            with socket.create_connection((url.hostname, url.port), 60) as slow:
                slow.sendall(f"{head}Content-Type: application/json\r\n\r\n".encode())
                assert slow.recv(1024).startswith(b"HTTP/1.1 100 ")  # the console now waits for the body
                console.send_signal(signal.SIGTERM)
                assert console.wait(60) == 0
        finally:
            console.kill()
