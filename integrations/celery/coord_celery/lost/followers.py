"""The followers of a call, as its note has them: what Celery needs to fail its chord and its chain, and to call its errbacks.

They are encoded with the serializer of the call's message, and decoded only if the app accepts that.
"""

import zlib
from collections.abc import Mapping
from typing import Any

import msgspec
from celery import Celery
from kombu import serialization
from kombu.exceptions import EncodeError

from coord_celery.messages.stamps import WORKFLOW_STAMP, stamp_in
from coord_celery.messages.task_message import content_type_of

_FIELDS = ("chord", "chain", "errbacks", "group", "group_index", "root_id", "parent_id", "stamps", "stamped_headers")
#: Only errbacks can read these.
_ARGUMENTS = ("args", "kwargs")

#: Followers that are larger than this are left out, even if they would fit when they are compressed.
_UNPACKED_BYTES_MAX = 4 * 1024 * 1024


class _Encoded(msgspec.Struct, frozen=True, array_like=True):
    content_type: str
    encoding: str
    data: bytes
    is_compressed: bool


def has_any(fields: Mapping[str, Any]) -> bool:
    """Whether the failure of the request with these fields concerns other tasks."""
    return bool(fields.get("chord") or fields.get("chain") or fields.get("errbacks") or stamp_in(fields, WORKFLOW_STAMP))


def encode(app: Celery, fields: Mapping[str, Any], bytes_max: int) -> bytes:
    """Return the followers of a request; b"" if they are too large, or cannot be encoded."""
    serializer = serialization.registry.type_to_name.get(content_type_of(fields), app.conf.task_serializer)
    if fields.get("errbacks") and (encoded := _encode(fields, _FIELDS + _ARGUMENTS, serializer, bytes_max)):
        return encoded
    return _encode(fields, _FIELDS, serializer, bytes_max, may_compress=True)


def _encode(
    fields: Mapping[str, Any], names: tuple[str, ...], serializer: str, bytes_max: int, may_compress: bool = False
) -> bytes:
    values = {name: fields[name] for name in names if fields.get(name) is not None}
    try:
        content_type, encoding, data = serialization.dumps(values, serializer)  # type: ignore[no-untyped-call]
        data = data.encode(encoding) if isinstance(data, str) else data
    except EncodeError, UnicodeError:
        return b""
    is_compressed = may_compress and bytes_max // 2 < len(data) <= _UNPACKED_BYTES_MAX
    if is_compressed:
        data = zlib.compress(data, 1)
    encoded = msgspec.msgpack.encode(_Encoded(content_type, encoding, data, is_compressed))
    return encoded if len(encoded) <= bytes_max else b""


def decode(app: Celery, encoded: bytes) -> dict[str, Any]:
    """Return the fields of the request.  Raises the errors of the serializer, also if the app does not accept it."""
    if not encoded:
        return {}
    stored = msgspec.msgpack.decode(encoded, type=_Encoded)
    data = stored.data
    if stored.is_compressed:
        data = zlib.decompressobj().decompress(data, _UNPACKED_BYTES_MAX)
    accept = serialization.prepare_accept_content(app.conf.accept_content)  # type: ignore[no-untyped-call]
    values = serialization.loads(data, stored.content_type, stored.encoding, accept=accept)  # type: ignore[no-untyped-call]
    return {name: values[name] for name in _FIELDS + _ARGUMENTS if name in values}
