"""Text for people: escapes names, labels and other text of programs, reads and writes durations, and writes plurals.

A newline in a name could fake a second line, and an escape sequence could control the terminal.  JSON has its own escape syntax, so
it gets the text as it is.
"""

import logging
import math
import pwd
import re
import shlex
from collections.abc import Mapping
from contextlib import suppress
from gettext import NullTranslations

from humanize import precisedelta

#: Control characters, line separators, bidirectional marks, and lone surrogates, which cannot be encoded.  Other invisible
#: characters stay, because emoji and some languages need them.
_UNSAFE_CHARACTERS = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")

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


def escaped_bytes(data: bytes) -> str:
    r"""Return bytes as one line from which they can be read back: UTF-8 as text, other bytes as `\xff`, a backslash as `\\`."""
    text = data.decode(errors="surrogateescape").replace("\\", "\\\\")
    return _UNSAFE_CHARACTERS.sub(lambda found: repr(found[0].encode(errors="surrogateescape"))[2:-1], text)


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


def user_name(user: int) -> str:
    """Return the name of a user ID, or the number if it has none, as in a container."""
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return str(user)
