"""Checks whether the files in a configuration can be read and used, and whether its secrets are protected."""

import re
import stat
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final

from coord_core.access.entries import EXPIRES_SOON_MS
from coord_core.config.access import END, is_complete, read_for_node
from coord_core.config.certificates import certificate_error
from coord_core.config.pem import tls_file_errors
from coord_core.config.stamps import ONCE, stamp_of
from coord_core.config.text_files import TOKEN_CHARACTERS_MIN, read_text
from coord_core.errors import InvalidConfig

if TYPE_CHECKING:
    from coord_core.config.model import ServerConfig

#: `coord config check` warns of access tokens that expire within this time.
EXPIRES_SOON: Final = timedelta(milliseconds=EXPIRES_SOON_MS)


def file_errors(config: ServerConfig) -> list[str]:
    """Return every error in the files with access tokens, the engine's file and the TLS files.

    The configuration may have other errors.
    """
    tls = config.tls
    of_tls = [*tls_file_errors(tls.cert, tls.key, tls.ca)]
    if not of_tls and (fault := certificate_error(config)):
        of_tls.append(fault)
    return [*_token_errors(config), *_access_file_errors(config), *_engine_file_errors(config), *of_tls]


def _token_errors(config: ServerConfig) -> Iterator[str]:
    for read in (config.tokens, config.secrets):
        try:
            read()
        except InvalidConfig as error:
            yield from error.details["faults"]


def _access_file_errors(config: ServerConfig) -> Iterator[str]:
    if config.access_file is not None:
        try:
            read_for_node(config.access_file)
        except InvalidConfig as error:
            yield from error.details["faults"]


def _engine_file_errors(config: ServerConfig) -> Iterator[str]:
    if config.engine_file is not None:
        try:
            config.engine_url()
        except InvalidConfig as error:
            yield from error.details["faults"]


def secret_warnings(config: ServerConfig, config_file: Path | None = None) -> list[str]:
    """Return what makes the token, the node's key or the engine's password easy to get.

    The files must be readable; a node starts in spite of this.
    """
    where, advice = f"the token in {config.token_file or config_file}", "use a random one, such as `openssl rand -hex 32` prints"
    weak = [f"{where} {why}: {advice}" for why in map(_weak_token_reason, config.tokens()) if why]
    with_secrets = config_file if config.token or config.engine or config.secret else None
    files = (config.token_file, config.secret_file, config.tls.key, config.engine_file, with_secrets)
    open_files = [f"other users can read {file}: run chmod o-r {file}" for file in files if _is_readable_by_all(file)]
    return [*dict.fromkeys(weak), *_former_token_warnings(config.token_file), *open_files]


def _former_token_warnings(file: Path | None) -> Iterator[str]:
    if file is None or stamp_of(file) == ONCE:
        return
    for number, line in enumerate(read_text(file).splitlines(), 1):
        if re.match(r"\s*#+[^#\s]", line):
            what = f"line {number} of {file} is a comment, which release 0.9.0 has accepted as a token"
            yield f"{what}: give its clients another token, and delete the line or write a space after its #"


def _weak_token_reason(token: str) -> str:
    if len(set(token)) == 1:
        return "repeats a single character"
    if len(token) < TOKEN_CHARACTERS_MIN:
        return f"has fewer than {TOKEN_CHARACTERS_MIN} characters"
    return ""


def _is_readable_by_all(file: Path | None) -> bool:
    if file is not None:
        with suppress(OSError):
            return bool(file.stat().st_mode & stat.S_IROTH)
    return False


def access_warnings(config: ServerConfig) -> Iterator[str]:
    """Yield what is wrong with an access file that can be used: it may be cut off, or its tokens expire."""
    file, now = config.access_file, datetime.now(UTC)
    if file is None:
        return
    text, entries = read_for_node(file)
    if not is_complete(text):
        yield f"{file} does not end with the line {END!r}: copy it again if the copy was cut off, otherwise add this line"
    for entry in entries:
        name, ends = entry.rights.name, entry.expires
        if ends is not None and ends < now + EXPIRES_SOON:
            yield (
                f"{file}: the tokens of {name} {'expired' if ends <= now else 'expire'} on {ends:%Y-%m-%d}: "
                f"make a new one with `coord tokens add {name} --expires DATE` (`never` for a program), "
                f"or remove them with `coord tokens revoke {name}`"
            )
