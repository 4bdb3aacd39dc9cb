"""Text for people: escapes names, labels and other text of programs, and reads and writes durations.

A newline in a name could fake a second line, and an escape sequence could control the terminal.  JSON has its own escape syntax, so
it gets the text as it is.
"""

import logging
import math
import pwd
import re
import shlex
from contextlib import suppress

#: Control characters, line separators, bidirectional marks, and lone surrogates, which cannot be encoded.  Other invisible
#: characters stay, because emoji and some languages need them.
_UNSAFE_CHARACTERS = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")

_NUMBER = r"\d+(?:\.\d+)?"
_DURATION_PART = re.compile(rf"({_NUMBER})\s*(ms|s|m|h|d)\s*")
_UNIT_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}


def escaped(text: str) -> str:
    r"""Return the text as one line, with control characters as Python writes them: `\n`, `\x1b`, `\u202e`.

    Backslashes stay, so escaping twice has the same result as escaping once.
    """
    return _UNSAFE_CHARACTERS.sub(lambda found: ascii(found[0])[1:-1], text)


def escaped_command(command: str) -> str:
    r"""Return a command as one line that means the same to a shell.  Its arguments must be quoted as `shlex` does it.

    With `escaped`, a newline in a name would become `'a\nb'`, which is another name.  This returns `'a'$'\x0a''b'`.
    """

    def as_bytes(found: re.Match[str]) -> str:
        return "'$'" + "".join(f"\\x{byte:02x}" for byte in found[0].encode(errors="surrogateescape")) + "''"

    return _UNSAFE_CHARACTERS.sub(as_bytes, command)


def command_line(command: str, *arguments: str) -> str:
    """Return a command for people to copy.  None of the arguments is read as an option, or changed by a shell."""
    end_of_options = ["--"] if any(argument.startswith("-") for argument in arguments) else []
    return escaped_command(shlex.join([*command.split(), *end_of_options, *arguments]))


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
    """Return `seconds` as text in at most two units: `0.4 s`, `12 s`, `1 m`, `3 m 5 s`, `2 h 10 m`."""
    if seconds < 10:
        return f"{seconds:.1f}".removesuffix(".0") + " s"
    whole = round(seconds)
    if whole < 60:
        return f"{whole} s"
    if whole < 3600:
        return f"{whole // 60} m {whole % 60} s".removesuffix(" 0 s")
    return f"{whole // 3600} h {whole % 3600 // 60} m".removesuffix(" 0 m")


def user_name(user: int) -> str:
    """Return the name of a user ID, or the number if it has none, as in a container."""
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return str(user)
