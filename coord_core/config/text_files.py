"""Reads text files in UTF-8, with or without a byte-order mark, and with any line ends.

Rule: a file may hold a token, so neither an error nor an exception that is chained to it contains the file's text.
"""

import os
import re
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from coord_core.text import user_name

#: Random access tokens with fewer characters can be guessed.  `coord tls init` makes 64.
TOKEN_CHARACTERS_MIN: Final = 16
#: A whole token, and then a comment.  After shorter words, a `#` can be a part of a passphrase.
_TOKEN_WITH_COMMENT: Final = re.compile(rf"\S{{{TOKEN_CHARACTERS_MIN},}}\s+#")


class Unreadable(ValueError):
    """A file cannot be read.  The text says why; the caller adds the file's name and purpose."""


def read_text(path: str | Path) -> str:
    """Return the text of a file.  Raises `Unreadable`."""
    try:
        with suppress(UnicodeDecodeError):  # it has the file's bytes, so it must not become the context of our error
            text = Path(path).read_text(encoding="utf-8-sig")
            # UTF-16 without a byte-order mark is valid UTF-8, and a node would accept its last line, a NUL, as a token.
            if "\0" not in text:
                # A further byte-order mark starts a file that was appended, as in `cat new-token old-token`.
                return text.replace("\n\ufeff", "\n")
    except OSError as error:
        raise Unreadable(why_unreadable(error)) from error
    except ValueError as error:  # the path contains a null byte
        raise Unreadable(str(error)) from error
    raise Unreadable("it is not UTF-8 text")


def read_protected_text(path: Path) -> str:
    """Like `read_text`, for a file that decides who may connect to a node."""
    mode = 0
    with suppress(OSError, ValueError):  # `read_text` reports these
        mode = path.stat().st_mode
    if stat.S_ISREG(mode) and mode & stat.S_IWOTH:
        raise Unreadable(f"all users can change it, and so give themselves all rights: check it, and run chmod o-w {path}")
    return read_text(path)


def tokens_in(text: str) -> tuple[str, ...]:
    """Return the tokens or keys in a file's text, one per line.  A line that starts with `#` is a comment.  Raises `Unreadable`."""
    lines = [line.strip() for line in text.splitlines() if line.strip()]
    tokens = tuple(line for line in lines if not line.startswith("#"))
    if lines and not tokens:
        raise Unreadable("it has only comments, which are lines that start with #: add a line with the token")
    if any(map(_TOKEN_WITH_COMMENT.match, tokens)):
        raise Unreadable("it has a comment after a token: move the comment to a line of its own")
    return tokens


def without_comments(text: str) -> str:
    """Remove the rest of each line from a `#` that starts a word, and the white space around the text."""
    return re.sub(r"(?<!\S)#.*", "", text).strip()


def why_unreadable(error: OSError) -> str:
    """Return the reason, with the user if it is about permissions: a service often has one of its own."""
    if not isinstance(error, PermissionError):
        return error.strerror or str(error)
    return f"{error.strerror}; user {user_name(os.geteuid())!r} must be able to read it"
