"""Reads text files as people save them: `read_text`, and for TOML also `parse_toml`.

Editors on Windows put a byte-order mark before the text, and end lines in another way.  Both have no meaning here.  Text in another
encoding than UTF-8 is refused with the name of that encoding, because a guess could change a token.
"""

import codecs
import os
import re
import shlex
import tomllib
import unicodedata
from pathlib import Path
from typing import Any, Final

from coord_core.text import user_name

_BYTE_ORDER_MARK: Final = "\ufeff"
#: The encodings by byte-order mark.  Longer marks come first, because the little-endian mark of UTF-32 starts with the mark of
#: UTF-16.
_ENCODING_BY_BOM: Final = {
    codecs.BOM_UTF32_LE: "UTF-32",
    codecs.BOM_UTF32_BE: "UTF-32",
    codecs.BOM_UTF16_LE: "UTF-16",
    codecs.BOM_UTF16_BE: "UTF-16",
}


class Unreadable(ValueError):
    """A file cannot be read.  The text says why, and what to do; it does not name the file's purpose."""


def read_text(path: str | Path) -> str:
    """Return the text of a file.  Raises `Unreadable`."""
    try:
        data = Path(path).read_bytes()
    except OSError as error:
        raise Unreadable(why_unreadable(error)) from error
    except ValueError as error:  # the path contains a null byte
        raise Unreadable(str(error)) from error
    if fault := why_wide(data, path):
        raise Unreadable(fault)
    try:
        text = data.decode("utf-8")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        if not data.decode("utf-8", errors="ignore").isascii():
            raise Unreadable(f"line {line} has a character that is not in UTF-8, as the others are: type it again") from None
        what = f"line {line} is not in UTF-8, but probably in Latin-1 (Windows-1252)"
        # Do not chain the original error: it contains the file's text, which may be an access token.
        raise Unreadable(_conversion_advice(what, "WINDOWS-1252", path)) from None
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    # A byte-order mark can also be in the middle if files were concatenated, such as those with the new and the old access token.
    return text.removeprefix(_BYTE_ORDER_MARK).replace("\n" + _BYTE_ORDER_MARK, "\n")


def without_comments(text: str) -> str:
    """Remove the rest of each line from a `#` that starts a word, and the white space around the text."""
    return re.sub(r"(?<!\S)#.*", "", text).strip()


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML text.  Raises `Unreadable`, which names a character that only looks right, such as a curly quote."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        place = re.search(r"at line (\d+), column (\d+)", str(error))
        line = text.split("\n")[int(place[1]) - 1] if place else ""
        odd = line[int(place[2]) - 1 :][:1] if place else ""
        if odd.isascii():
            raise Unreadable(str(error)) from error
        raise Unreadable(f"{error}: there is a {unicodedata.name(odd, 'strange character').lower()}") from error


def _detect_utf16_or_utf32(data: bytes) -> str:
    """Return the name of the encoding if a character takes two or four bytes; otherwise an empty text."""
    for mark, encoding in _ENCODING_BY_BOM.items():
        if data.startswith(mark):
            return encoding
    if data.count(0) * 4 < len(data) or not data:
        return ""
    return "UTF-16LE" if data[1::2].count(0) > data[::2].count(0) else "UTF-16BE"


def why_wide(data: bytes, path: str | Path) -> str:
    """Return what to do with a file that has such an encoding; otherwise an empty text."""
    encoding = _detect_utf16_or_utf32(data)
    return encoding and _conversion_advice(f"it is saved as {encoding}", encoding, path)


def _conversion_advice(what: str, encoding: str, path: str | Path) -> str:
    return f"{what}; save it as UTF-8 in your editor, or run: iconv -f {encoding} -t UTF-8 {shlex.quote(str(path))} > NEW_FILE"


def why_unreadable(error: OSError) -> str:
    """Return the reason, with the user if it is about permissions: a service often has one of its own."""
    if not isinstance(error, PermissionError):
        return error.strerror or str(error)
    return f"{error.strerror}; user {user_name(os.geteuid())!r} must be able to read it"
