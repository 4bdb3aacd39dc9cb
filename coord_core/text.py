"""Text for people: escapes names, labels and other text of programs, reads and writes durations, and writes plurals.

A newline in a name could fake a second line, and an escape sequence could control the terminal.  JSON has its own escape syntax, so
it gets the text as it is.
"""

import logging
import math
import os
import pwd
import re
import shlex
import unicodedata
from collections.abc import Mapping
from contextlib import suppress
from gettext import NullTranslations

from humanize import precisedelta

#: Control characters, line separators, bidirectional marks, and lone surrogates, which cannot be encoded.  Other invisible
#: characters stay, because emoji and some languages need them.
_UNSAFE_CHARACTERS = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
#: Characters that Python calls printable, but that show as nothing or as a space; and the mark that pages put at a line's end.
_BLANK_CHARACTERS = re.compile(
    "[\u034f\u115f\u1160\u17b4\u17b5\u180b-\u180f\u21b5\u2800\u3164\ufe00-\ufe0f\uffa0\ufffc\U0001d159\U000e0100-\U000e01ef]"
)
#: What `escaped_bytes` may have to escape: characters other than printable ASCII, and spaces at the start or the end of a line.
_DOUBTFUL_CHARACTERS = re.compile(r"[^\x00-\x7f]+|[\x00-\x1f\x7f]|\A | (?=\n|\Z)")
_BINARY_CONTROLS = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1f]")
_HEX_ESCAPES = [f"\\x{byte:02x}" for byte in range(256)]
_SHORT_ESCAPES = {"\t": r"\t", "\n": r"\n", "\r": r"\r"}
#: Stands for a backslash of the data while escapes are added.  Decoding never returns this surrogate.
_BACKSLASH = "\ud800"

_NUMBER = r"\d+(?:\.\d+)?"
_DURATION_PART = re.compile(rf"({_NUMBER})\s*(ms|s|m|h|d)\s*")
_UNIT_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
#: For durations from this many seconds: the smallest unit to show, and the format of its number.
_PRECISIONS = ((2 * 86_400, "hours", "%.0f"), (3_600, "minutes", "%.0f"), (10, "seconds", "%.0f"), (1, "seconds", "%.1f"))
#: humanize subtracts a duration from today's date, which overflows at about 2,000 years.
_CENTURY_S = 36_525 * 86_400


def escaped(text: str) -> str:
    r"""Return the text as one line, with control characters as Python writes them: `\n`, `\x1b`, `\u202e`.

    Backslashes stay, so escaping twice has the same result as escaping once.
    """
    return _UNSAFE_CHARACTERS.sub(lambda found: ascii(found[0])[1:-1], text)


def escaped_bytes(data: bytes, *, is_multiline: bool = False) -> str:
    r"""Return bytes as text from which they can be read back: visible UTF-8 as it is, and each other byte as an escape, `\xff`.

    Backslashes are doubled only before what looks like an escape.  The result is one line, with `\n`, `\r` and `\t`.  With
    `is_multiline`, text keeps its inner line breaks and `\xff` is the only form of escape, so JSON stays as it is.
    """
    keeps_lines = is_multiline and not is_binary(data)

    def escape(found: re.Match[str]) -> str:
        if not is_multiline and found[0] in _SHORT_ESCAPES:
            return _SHORT_ESCAPES[found[0]]
        if keeps_lines and found[0] == "\n" and found.end() < len(found.string):
            return "\n"
        return _escape_invisible(found[0], before=found.string[max(0, found.start() - 1) : found.start()])

    try:
        text = data.decode()
    except UnicodeDecodeError:
        text = data.decode("ascii", "surrogateescape")  # what happens to be UTF-8 in binary data is no text
    text = _DOUBTFUL_CHARACTERS.sub(escape, text.replace("\\", _BACKSLASH))
    lookalike = r"\\|x[0-9a-f]{2}" if is_multiline else r"\\|x[0-9a-f]{2}|[nrt]"
    text = re.sub(f"({_BACKSLASH}+)({lookalike})?", lambda found: found[1] + found[0] if found[2] else found[0], text)
    return text.replace(_BACKSLASH, "\\")


def is_binary(data: bytes) -> bool:
    """Return whether bytes are not UTF-8, or have control characters other than tabs and line breaks."""
    try:
        data.decode()
    except UnicodeDecodeError:
        return True
    return _BINARY_CONTROLS.search(data) is not None


def _escape_invisible(characters: str, before: str) -> str:
    """Escape the characters that cannot be seen; all of them, if they are not in NFC, because that would look the same."""
    is_normal = unicodedata.is_normalized("NFC", before + characters)

    def shown(character: str) -> str:
        if character == _BACKSLASH:
            return character
        is_visible = character.isprintable() and character != " " and not _BLANK_CHARACTERS.match(character)
        if is_visible and is_normal:
            return character
        return "".join([_HEX_ESCAPES[byte] for byte in character.encode(errors="surrogateescape")])

    return "".join(map(shown, characters))


def escaped_command(command: str) -> str:
    r"""Return a command as one line that means the same to a shell.  Its arguments must be quoted as `shlex` does it.

    With `escaped`, a newline in a name would become `'a\nb'`, which is another name.  This returns `'a'$'\x0a''b'`.
    It also spells out invisible characters and unusual spaces, which copying can change, and the backquote, which ends a command
    inside a sentence.
    """

    def spelled(character: str) -> str:
        if character.isprintable() and character != "`":
            return character
        return "'$'" + "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape")) + "''"

    return "".join(map(spelled, command))


def command_line(command: str, *arguments: str, options: Mapping[str, object] | None = None) -> str:
    """Return a command for people to copy.  None of the arguments is read as an option, or changed by a shell.

    `options`: the value of each option; True for a flag.
    """
    option_words = []
    for option, value in (options or {}).items():
        option_words += [option] if value is True else [option, str(value)]

    words = [*arguments, *option_words]
    if any(argument.startswith("-") for argument in arguments):
        words = [*option_words, "--", *arguments]
    return escaped_command(shlex.join([*command.split(), *words]))


def escape_log(name: str) -> None:
    """Escape the messages of the logger `name`, whatever handlers and formats the program uses."""
    logging.getLogger(name).addFilter(_escape_message)


def _escape_message(record: logging.LogRecord) -> bool:
    with suppress(Exception):  # if the message cannot be formatted, the logging handler reports that
        text = record.getMessage()
        if (safe := escaped(text)) != text:
            record.msg, record.args = safe, ()
    return True


def duration_ms(text: str) -> float:
    """Return the milliseconds of `500ms`, `15s`, `1.5m`, `1h30m` or `90d`.  A number without a unit is in seconds.

    This is the only parser of durations: for the command line, URLs, settings and HTTP.

    Raises:
        ValueError: `text` is not a duration; the message shows what one looks like.
    """
    plain = text.strip().lower()
    if re.fullmatch(_NUMBER, plain):
        plain += "s"
    if re.fullmatch(f"(?:{_DURATION_PART.pattern})+", plain):
        ms = sum(float(number) * _UNIT_MS[unit] for number, unit in _DURATION_PART.findall(plain))
        if math.isfinite(ms):
            return ms
    raise ValueError(f"{text!r} is not a duration; write one such as 15s, 500ms, 2m or 1h30m")


def parse_duration(text: str) -> float:
    """Like `duration_ms`, but return seconds."""
    return duration_ms(text) / 1000


def show_duration(seconds: float) -> str:
    """Return `seconds` for people: `400 milliseconds`, `1.5 seconds`, `1 hour and 59 minutes`.  A negative duration counts as 0."""
    if seconds <= 0:
        return "0 seconds"
    if seconds > _CENTURY_S:
        return "more than 100 years"
    _, unit, number = next((each for each in _PRECISIONS if seconds >= each[0]), (0, "milliseconds", "%.0f"))
    return precisedelta(seconds, minimum_unit=unit, suppress=("months", "years"), format=number)


def plural(number: int, one: str, many: str = "") -> str:
    """Return a number with its words: `1 task`, `1,200 tasks`.  `many`: their plural, if it is not `one` with an "s"."""
    return f"{number:,} {NullTranslations().ngettext(one, many or f'{one}s', number)}"


def error_text(error: BaseException) -> str:
    """Return why a connection has failed, in the operating system's words instead of Python's: `Connection refused`."""
    number = getattr(error, "errno", None)
    # Name lookups and TLS have error numbers of their own.  An error for several addresses has its numbers only in its text.
    if type(error).__module__ == "builtins":
        numbers = [number] if number else map(int, re.findall(r"\[Errno (\d+)\]", str(error)))
        if texts := dict.fromkeys(os.strerror(each) for each in numbers if each > 0):
            return ", ".join(texts)
    return getattr(error, "strerror", None) or str(error) or type(error).__name__


def user_name(user: int) -> str:
    """Return the name of a user ID, or the number if it has none, as in a container."""
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return str(user)
