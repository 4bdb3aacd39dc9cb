"""Signs waiting tasks and added beat entries, because they decide which code the workers run.

Every client with an access token of the cluster can write them, but only the Celery apps have the signing key.

    coord_signing_key         text of at least 32 characters, or a list of such texts: the first one signs, all are accepted
    coord_signing_key_file    a file with one key per line instead; it is read at each use, so a new key needs no restart
    coord_accept_unsigned     also run what is not signed, while the key is being introduced (False)

Without a key nothing is signed, and nothing is checked.
"""

import hmac
import logging
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import msgspec
from celery import Celery
from celery.exceptions import ImproperlyConfigured

from coord_celery.config.setting_names import real_name, switch, with_real_names
from coord_celery.config.settings import Settings
from coord_core import errors
from coord_core.client.url import parse_url, split_address
from coord_core.config.text_files import Unreadable, read_text, tokens_in
from coord_core.config.values import is_loopback

logger = logging.getLogger("coord.celery")

#: An attacker who can read a signed message can guess a short key.
KEY_CHARACTERS_MIN = 32

#: One of the values that a signature covers: the namespace, path and names under which a message is stored, then its content.
SignedValue = str | bytes


class KeysUnusable(errors.Unavailable, ImproperlyConfigured):  # type: ignore[misc]
    """The signing keys cannot be used.

    It stops a worker that is starting.  In a running worker it counts as an error of the cluster: tasks are sent back to the
    broker, or wait, until the keys can be used again.
    """


@dataclass(frozen=True, slots=True)
class Keyring:
    """The signing keys of an app at this moment.

    Keyring.read(app).sign("waiting task", path, message)
    """

    keys: tuple[str, ...] = field(default=(), repr=False)
    accepts_unsigned: bool = False

    @classmethod
    def read(cls, app: Celery) -> Keyring:
        """Return the app's keys.  Raises `KeysUnusable`, which names the invalid setting."""
        keys = _read_keys(app.conf)
        for fault in _key_errors(keys):
            raise KeysUnusable(f"coord: {fault}; make a key with `openssl rand -hex 32`")
        return cls(keys, bool(switch(app.conf, "coord_accept_unsigned")))

    def sign(self, *facts: SignedValue) -> bytes:
        """Return the signature of the values, in this order; b"" without a key."""
        return _signature(self.keys[0], facts) if self.keys else b""

    def fault(self, signature: bytes, *facts: SignedValue) -> str:
        """Return why the signature of the values is not accepted; "" if it is."""
        if not self.keys or (self.accepts_unsigned and not signature):
            return ""
        if not signature:
            return "it is not signed"
        is_valid = any(hmac.compare_digest(signature, _signature(key, facts)) for key in self.keys)
        return "" if is_valid else "its signature does not match: it was changed or moved, or signed with another key"


def warn_of_unsigned(app: Celery) -> None:
    """Log one line if nothing is signed although other machines can connect to the cluster.  Raises `KeysUnusable`."""
    url = parse_url(Settings.read(app).url)
    if Keyring.read(app).keys or url.embedded or all(is_loopback(split_address(each)[0].lower()) for each in url.addresses):
        return
    logger.warning(
        "waiting tasks and added beat entries are not signed, so everybody with a token of the coord cluster can make workers run"
        " any task: set %s",
        real_name(app.conf, "coord_signing_key"),
    )


def _read_keys(conf: Any) -> tuple[str, ...]:
    given, file = conf.get("coord_signing_key") or (), conf.get("coord_signing_key_file")
    if given and file:
        raise KeysUnusable(with_real_names("coord: coord_signing_key and coord_signing_key_file exclude each other", conf))
    if not file:
        return (given,) if isinstance(given, str) else tuple(given)
    try:
        return tokens_in(read_text(file)) or ("",)
    except Unreadable as error:
        # If there is no such file, the setting may hold the key itself by mistake.
        shown = f" {file}" if os.path.exists(file) else ""
        raise KeysUnusable(f"coord: {real_name(conf, 'coord_signing_key_file')}{shown} cannot be read: {error}") from error


def _key_errors(keys: tuple[Any, ...]) -> Iterator[str]:
    for key in keys:
        if not isinstance(key, str):
            yield f"a signing key must be text, not {type(key).__name__}"
        elif len(key) < KEY_CHARACTERS_MIN:
            yield f"a signing key must have at least {KEY_CHARACTERS_MIN} characters, not {len(key)}"


def _signature(key: str, facts: tuple[SignedValue, ...]) -> bytes:
    return hmac.digest(key.encode(), msgspec.msgpack.encode(facts), "sha256")
