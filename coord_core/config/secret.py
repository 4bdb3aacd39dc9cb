"""The text of a cluster's secret, of the key that its URLs trust, and of the access token for programs.

This module needs no cryptography, which takes long to import.  What follows from a secret is in `derived`.
"""

import base64
import hmac
import re
import secrets
import zlib
from typing import Final

from coord_core.config.text_files import without_comments

#: The prefix of a secret, by which people and secret scanners recognize it.
PREFIX: Final = "coord-secret-"
#: Maximum number of secrets: the one in use, and others during a rotation.
SECRETS_MAX: Final = 4
#: The value of `trust` in a URL: a public key, in base32.
TRUST: Final = re.compile(r"[a-z2-7]{53}")
#: A secret's access token for administrators.  Those of `coord access add` are longer.
ADMIN_TOKEN: Final = re.compile(r"[a-z2-7]{32}")
#: The prefix of the access token for programs, by which people and commands tell it from the one for administrators.
PROGRAM_PREFIX: Final = "use_"
#: The prefix of a secret that ends with a checksum.  If such a secret is cut off, it cannot pass as one without a checksum.
_CHECKED_PREFIX: Final = f"{PREFIX}v2_"
#: A secret must be random bytes, not a password.  The clients' URL contains a public key that is derived from the secret, so anyone
#: with the URL could guess a password offline.  This pattern also finds a secret whose checksum is wrong.
SECRET: Final = re.compile(rf"{PREFIX}[0-9a-f]{{64}}|{_CHECKED_PREFIX}\w+")


def new_secret() -> str:
    return _with_checksum(secrets.token_hex(32))


def _with_checksum(digits: str) -> str:
    return f"{_CHECKED_PREFIX}{digits}{zlib.crc32(digits.encode()):08x}"


def _is_valid(word: str) -> bool:
    digits = re.search("[0-9a-f]{64}", word)
    return digits is not None and word in (PREFIX + digits[0], _with_checksum(digits[0]))


def secrets_in(text: str) -> tuple[str, ...]:
    """Return the secrets in a text, between white space, commas, quotes or comments.  Raises `ValueError`, which shows none."""
    words = re.findall(r"""[^\s,"']+""", without_comments(text.removeprefix("\ufeff")).replace("COORD_SECRET=", " "))
    for word in words:
        if "://" in word or word.startswith("COORD_"):
            raise ValueError("expected only the secret, the value of COORD_SECRET from `coord init`; the URL is for programs")
        if word.startswith(PREFIX) and not _is_valid(word):
            raise ValueError("a character is wrong, missing or extra: copy the secret again, all of it")
    if not words or not all(map(_is_valid, words)):
        raise ValueError(f"expected a secret from `coord init`, which begins with {PREFIX}")
    if len(set(words)) > SECRETS_MAX:
        raise ValueError(f"expected at most {SECRETS_MAX} secrets")
    return tuple(dict.fromkeys(words))


def parse_secrets(value: object) -> tuple[str, ...]:
    """Like `secrets_in`, for the value of a setting: text, or a list of TOML."""
    return secrets_in(" ".join(map(str, value)) if isinstance(value, list | tuple) else str(value))


def program_token_of(admin_token: str) -> str:
    """Return a cluster's access token for programs.  It follows from the one for administrators, but does not reveal it."""
    digest = hmac.digest(admin_token.encode(), b"coord program token", "sha256")
    return PROGRAM_PREFIX + base64.b32encode(digest[:20]).decode().lower()


def server_name(trust: str) -> str:
    """Return the name for which a client asks in the TLS handshake (SNI), and which it verifies.

    By this name, a node with several secrets knows which certificate to show.  It is never looked up (RFC 2606).
    """
    return f"{trust}.coord.invalid"
