"""Asks the node of this container for its health: `healthcheck.py [/livez | /readyz] [ADDRESS]`.

The address comes from the settings in the environment and in the file that COORD_CONFIG names, not from flags of `coord server`.
In the container of a console, give its address.
"""

import http.client
import os
import ssl
import sys
from pathlib import Path

from coord_core.config import parse_address, read_settings

#: The node itself answers within five seconds.
TIMEOUT_S = 6.0
#: A node that listens on all interfaces is asked on this one.
LOOPBACK = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}


def ask(path: str, listen: str = "") -> tuple[bool, str]:
    """Return whether the node answers with 200, and what it says."""
    file = os.environ.get("COORD_CONFIG")
    config, _, _ = read_settings(Path(file) if file else None, environ=os.environ)
    if not (listen := listen or config.http):
        return False, "the setting http is empty, so nobody can ask this node for its health"
    host, port = parse_address(listen)
    address = (LOOPBACK.get(host, host), port)
    if config.has_tls:
        # As the probes of Kubernetes do: the certificate need not name the address that is used inside the container.
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection: http.client.HTTPConnection = http.client.HTTPSConnection(*address, timeout=TIMEOUT_S, context=context)
    else:
        connection = http.client.HTTPConnection(*address, timeout=TIMEOUT_S)
    connection.request("GET", path)
    answer = connection.getresponse()
    return answer.status == http.client.OK, answer.read().decode().strip()


if __name__ == "__main__":
    try:
        healthy, text = ask(*sys.argv[1:] or ["/livez"])
    except (OSError, http.client.HTTPException) as error:
        healthy, text = False, str(error)
    print(text)
    sys.exit(not healthy)
