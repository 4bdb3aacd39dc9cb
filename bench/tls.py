"""TLS for a benchmark's cluster, as `coord init` sets it up."""

import json
import os
import re
import shutil
import ssl
import subprocess
from dataclasses import dataclass
from pathlib import Path

from bench.cluster import COORD

OPTION_HELP = "with a secret, TLS and an access token, as `coord init` sets nodes up"


@dataclass(frozen=True, slots=True)
class Secret:
    file: Path
    url: str
    #: Accepts the certificates of the nodes.
    context: ssl.SSLContext


def make_secret(directory: Path, addresses: str) -> Secret:
    made = json.loads(subprocess.check_output([*COORD, "-o", "json", "init", addresses]))
    file = directory / "secret"
    file.touch(0o600)
    file.write_text(made["secret"])
    authority = subprocess.check_output([*COORD, "tls", "ca"], env=os.environ | {"COORD_SECRET": made["secret"]}, text=True)
    return Secret(file, made["url"], ssl.create_default_context(cadata=authority))


def describe(address: str) -> str:
    """Return the OpenSSL version and the key exchange, which determine what a new connection costs."""
    return f"{ssl.OPENSSL_VERSION}; key exchange: {_key_exchange(address)}"


def _key_exchange(address: str) -> str:
    """Ask the `openssl` program, because Python does not report it.  A Python with its own OpenSSL may choose another one."""
    if shutil.which("openssl") is None:
        return "unknown"
    command = ["openssl", "s_client", "-connect", address]
    output = subprocess.run(command, input="", capture_output=True, text=True, errors="replace", timeout=60, check=False).stdout
    found = re.search(r"(?:Temp Key|Negotiated TLS1.3 group): (.+)", output)
    return found[1] if found else "unknown"
