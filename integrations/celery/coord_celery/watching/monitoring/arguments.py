"""Takes the arguments of calls out of the texts that headlines and lists show (ADR 164).

    a key, also in a path          user="anna"              #5d1f0c9b07aa, its alias
    an exception                   KeyError('anna')         KeyError
    an entry without a name        shop.mail('anna')        shop.mail(#77c01be2f3d4)

Rule: a text that has an alias stays as it is, so each function can be applied twice.
"""

import hashlib
import re
from collections.abc import Collection
from urllib.parse import unquote

from coord_celery.cluster.paths import key_segment

_ALIAS_DIGITS = 12
_ALIAS = rf"#[0-9a-f]{{{_ALIAS_DIGITS}}}"
ALIAS = re.compile(_ALIAS)

_KEY_IN_PATH = re.compile(r"(/celery/(?:singleton|limited|shared)/[^/]+/)([^/]+)(?=/(?:lock|queued|pending|windows|permits|rate))")
#: As `SingletonError` writes its key.  The text may be cut off.
_KEY_IN_ERROR = re.compile(r""" \(key (['"])(?:\\.|(?!\1).)*(?:\1[^)]*\)?|$)""")
#: What `paths.waiting_queue_of` appends to a path.
_QUEUE_SUFFIX = r" (?:next|[0-9a-f]{12})"
#: The key of a `Limit` can have any character.  In the key of a queue it goes to the suffix, in a path to the end, and in a
#: sentence to the next space.
_KEY_IN_QUEUE = rf".+(?={_QUEUE_SUFFIX}$)|\S+(?={_QUEUE_SUFFIX}\b)"
_KEY_TO_END = r".+"
_KEY_IN_SENTENCE = r"\S+?(?=[,.:;?]?(?:\s|$))"
_LIMIT_IN_REASON = re.compile(r"^the limit /.*", re.DOTALL)

_ERROR_TYPE = re.compile(r"<([\w.]+)|([\w.]+)(?:\(|: |$)")
#: Celery, billiard or coord write the texts of these exceptions, and put no arguments into them.
_ERRORS_WITHOUT_ARGUMENTS = ("WorkerLostError", "TimeLimitExceeded", "SoftTimeLimitExceeded", "NotRegistered", "ContentDisallowed")
#: The name of the step, before the error of a workflow.
_STEP = re.compile(r"\w[\w-]*\.[\w.-]+: |[a-z_][\w-]*: (?=[A-Z]\w*(?:\(|: |$)|(?:failed|expired|revoked)$)")

#: Celery names an entry of `add_periodic_task` after its signature, unless it is given a name.
_SIGNATURE = re.compile(r"((?:%?[^\s(]+\(\) \| )*[^\s(]+\()(.+)", re.DOTALL)
_NO_ARGUMENTS = re.compile(rf"(?:{_ALIAS})?\)")


def _alias_of(text: str) -> str:
    return "#" + hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:_ALIAS_DIGITS]


def shown_key(key: str) -> str:
    """Return the alias of a key.  A long key has the same one as its shortened form in a path."""
    if key in ("", "*") or ALIAS.fullmatch(key):
        return key
    return _alias_of(key_segment(key))


def without_keys(text: str, limit_paths: Collection[str] = ()) -> str:
    """Return a path, or a sentence with paths, with an alias for each key.  `limit_paths`: those of each `Limit` that has keys."""
    text = _KEY_IN_PATH.sub(lambda found: found[1] + shown_key(unquote(found[2])), text)
    for path in limit_paths:
        if path in text:
            key = _KEY_TO_END if text.startswith(f"{path}/") else _KEY_IN_SENTENCE
            text = _without_keys_of_limit(text, path, f"{_KEY_IN_QUEUE}|{key}")
    return text


def without_keys_of_queues(text: str, limit_paths: Collection[str]) -> str:
    """As `without_keys`, for the keys of waiting queues.  They lack the app's namespace, and so do these `limit_paths`."""
    for path in limit_paths:
        if path in text:
            text = _without_keys_of_limit(text, path, _KEY_IN_QUEUE)
    return text


def _without_keys_of_limit(text: str, path: str, key: str) -> str:
    pattern = rf"(?s)(?<!\S)({re.escape(path)}/)(?!{_ALIAS})({key})"
    return re.sub(pattern, lambda found: found[1] + shown_key(found[2]), text)


def shown_reason(reason: str) -> str:
    """Return the plugin's reason why a task waits or was skipped, without a key."""
    reason = _LIMIT_IN_REASON.sub("a limit is reached", reason)
    return without_keys(_KEY_IN_ERROR.sub("", reason))


def shown_error(exception: str) -> str:
    """Return the type of an exception.  Its text often repeats an argument."""
    if not exception:
        return ""
    found = _ERROR_TYPE.match(exception)
    if found is None:
        return "an exception"
    kind = found[1] or found[2]
    if kind in _ERRORS_WITHOUT_ARGUMENTS:
        return without_keys(exception)
    return kind


def shown_detail(detail: str) -> str:
    """Return a `Run.detail`, which is an exception or a reason, without arguments."""
    step = ""
    if found := _STEP.match(detail):
        step, detail = found[0], detail[found.end() :]
    if _ERROR_TYPE.match(detail):
        return step + shown_error(detail)
    return step + shown_reason(detail)


def shown_entry(name: str) -> str:
    """Return the name of a periodic entry, with an alias for the arguments of a signature."""
    found = _SIGNATURE.fullmatch(name)
    if found is None or _NO_ARGUMENTS.fullmatch(found[2]):
        return name
    return f"{found[1]}{_alias_of(name)})"


def entry_named(name: str, names: Collection[str]) -> str:
    """Return the real name of an entry that is given by either of its names; `name` if there is none."""
    return next((each for each in names if name in (each, shown_entry(each))), name)
