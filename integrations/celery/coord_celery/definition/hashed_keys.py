"""The setting `coord_hash_keys`, which replaces keys with digests, and the warnings about keys that may show a secret.

A key is in the names of locks, in logs, events and errors.  So it is hashed as soon as it is calculated.

Rule: the digest of a key never changes, because workers of all releases, and other programs, must take the same lock.
"""

import hashlib
import hmac
import logging
from collections.abc import Iterable
from typing import Any

from celery import Celery

from coord_celery.config.setting_names import misconfigured, real_name

logger = logging.getLogger("coord.celery")

_SECRET_LENGTH_MIN = 32
_DIGEST_LENGTH = 32

#: Arguments with these names are taken for secrets.
SECRET_NAMES = frozenset({"password", "secret", "token", "api_key"})


def hash_setting(app: Celery) -> bool | str:
    """Return whether keys are hashed, or the secret to hash them with.  Raises `ImproperlyConfigured`."""
    value = app.conf.get("coord_hash_keys")
    if value is None or isinstance(value, bool):
        return bool(value)
    if isinstance(value, str) and len(value) >= _SECRET_LENGTH_MIN:
        return value
    raise misconfigured(
        f"coord_hash_keys must be True, False, or a secret text of at least {_SECRET_LENGTH_MIN} characters", app.conf
    )


def hashed(app: Celery, key: str) -> str:
    """Return the key as the cluster gets it: its digest if the app has the setting."""
    setting = hash_setting(app)
    if setting is False:
        return key

    encoded_key = key.encode(errors="surrogatepass")
    if setting is True:
        digest = hashlib.sha256(encoded_key).hexdigest()
    else:
        secret = setting.encode(errors="surrogatepass")
        digest = hmac.new(secret, encoded_key, "sha256").hexdigest()
    return digest[:_DIGEST_LENGTH]


def warn_of_secret_names(task: Any, names: Iterable[str]) -> None:
    """Warn once for each task if a key has arguments with the names of secrets."""
    for name in names:
        _warn(task, "names", f"a key has the argument {name!r}")


def _warn(task: Any, kind: str, problem: str) -> None:
    warned = vars(task).setdefault("_coord_warned", set())
    if kind in warned or hash_setting(task.app):
        return

    warned.add(kind)
    remedy = f"leave secrets out of the key with unique_on or key, or set {real_name(task.app.conf, 'coord_hash_keys')} = True"
    logger.warning("Task %s: %s, and keys are shown in the names of locks, in logs and in events: %s", task.name, problem, remedy)
