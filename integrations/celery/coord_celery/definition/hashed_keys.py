"""The setting `coord_hash_keys`, which replaces keys with digests.

A key is in the names of locks, in logs, events and errors.  So it is hashed as soon as it is calculated.

Rule: the digest of a key never changes, because workers of all releases, and other programs, must take the same lock.
"""

import hashlib
import hmac

from celery import Celery

from coord_celery.config.setting_names import misconfigured

_SECRET_LENGTH_MIN = 32
_DIGEST_LENGTH = 32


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
