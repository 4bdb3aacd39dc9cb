"""The warning about an address that other machines cannot reach."""

import pytest

from coord_core.client.bus.listen_address import choose_listen_address
from coord_core.client.url import ClientUrl


@pytest.mark.parametrize(
    ("url", "own_host", "listen", "advertise", "warnings"),
    [
        (ClientUrl(("h1:7400", "h2:7400")), "127.0.0.1", "", "", 1),
        (ClientUrl(("localhost:7400", "192.0.2.1:7400")), "::1", "", "", 1),
        (ClientUrl(("h1:7400",)), "192.0.2.1", "", "", 0),
        (ClientUrl(("h1:7400",)), "127.0.0.1", "127.0.0.1:0", "", 0),
        (ClientUrl(("h1:7400",)), "127.0.0.1", "", "h1:7500", 0),
        (ClientUrl(("LocalHost:1", "n1.localhost.:1", "127.0.1.1:1", "[::1]:1", "0.0.0.0:1")), "127.0.0.1", "", "", 0),
        (ClientUrl(("/var/lib/app",), embedded=True), "127.0.0.1", "", "", 0),
    ],
)
def test_default_loopback_address_warns_if_the_url_names_other_hosts(caplog, url, own_host, listen, advertise, warnings):
    choose_listen_address(listen, advertise, own_host, url, insecure=True)
    assert caplog.text.count("other machines cannot reach") == warnings
