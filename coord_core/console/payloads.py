"""Shows the bytes of programs as HTML, so that different bytes look different: messages, their keys and headers, and metadata."""

import hashlib
import re

from markupsafe import Markup, escape

from coord_core.text import escaped_bytes

#: Words that are written from right to left.  Unless they are isolated, a browser swaps them with the digits next to them.
_RIGHT_TO_LEFT = re.compile("[\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc]+(?: [\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc]+)*")
#: Tells a line break of the text from one that the browser makes.
_END_OF_LINE = '<span class="eol">↵</span>\n'

_BYTES_PER_LINE = 16
_DUMPED_CHARACTERS = bytes(byte if 0x20 <= byte < 0x7F else ord(".") for byte in range(256))


def shown_bytes(data: bytes) -> Markup:
    """Return text as it is, and escapes for the bytes that cannot be seen."""
    text = str(escape(escaped_bytes(data, is_multiline=True)))
    return Markup(_RIGHT_TO_LEFT.sub(r"<bdi>\g<0></bdi>", text).replace("\n", _END_OF_LINE))


def hex_dump(data: bytes) -> Markup:
    """Return lines with a position, 16 bytes in hexadecimal, and their ASCII characters."""
    lines = []
    for start in range(0, len(data), _BYTES_PER_LINE):
        part = data[start : start + _BYTES_PER_LINE]
        lines.append(f"{start:05x}  {part.hex(' '):47}  {part.translate(_DUMPED_CHARACTERS).decode()}")
    return escape("\n".join(lines))


def start_of(data: bytes, bytes_max: int) -> bytes:
    """Return the first bytes, without cutting a character of UTF-8 in two."""
    end = bytes_max
    while bytes_max - 3 < end < len(data) and 0x80 <= data[end] < 0xC0:
        end -= 1
    return data[:end]


def short_digest(data: bytes) -> str:
    """Return the start of the SHA-256.  In a list, it tells bytes apart that have the same start."""
    return hashlib.sha256(data).hexdigest()[:12]
