"""The names of settings, as a project writes them.

With `app.config_from_object("django.conf:settings", namespace="CELERY")`, the setting `coord_url` is `CELERY_COORD_URL`.  Rule: a
message names a setting as the user must write it.
"""

import re
from typing import Any

from celery import current_app
from celery.exceptions import ImproperlyConfigured

#: Matches the name of one of our settings in a message, but not a value in quotes or a part of a path.
_SETTING = re.compile(r"(?<![\w/'\".-])coord_[a-z_]+")


def prefixed(conf: Any, name: str) -> str:
    """Return the name of a setting in the app's namespace; the name itself if the app has none."""
    prefix: str = conf.finalize().prefix or ""
    return (prefix + name).upper() if prefix.isupper() else (prefix + name).lower()


def real_name(conf: Any, name: str) -> str:
    """Return the name under which the setting has its value; if it has none, the name to give it."""
    own, value = prefixed(conf, name), conf.get(name)
    return name if name in conf.changes and conf.changes[name] is value else own


def with_real_names(message: str, conf: Any = None) -> str:
    """Return a message with the real name of each setting in it.  `conf`: by default, that of the current app."""

    def real_name_of(setting: re.Match[str]) -> str:
        return real_name(current_app.conf if conf is None else conf, setting[0])

    return _SETTING.sub(real_name_of, message)


def misconfigured(message: str, conf: Any = None) -> Exception:
    """Return the error for an invalid setting."""
    error: Exception = ImproperlyConfigured(with_real_names(f"coord: {message}", conf))
    return error


def switch(conf: Any, name: str) -> bool | None:
    """Return a setting that is True or False; None if it is not set.  Raises `ImproperlyConfigured`, also for the text "False"."""
    value = conf.get(name)
    if value is None:
        return None
    if value not in (False, True):
        raise misconfigured(f"{name} must be True or False, not {value!r}", conf)
    return bool(value)
