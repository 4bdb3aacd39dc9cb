"""The access token that a client sends to the nodes, and the errors about a refused one.  An error never contains the token."""

import logging
from dataclasses import dataclass, field
from typing import NoReturn

from coord_core.config.model import TOKENS_MAX
from coord_core.config.secret import PROGRAM_PREFIX
from coord_core.config.stamps import stamp_of
from coord_core.config.text_files import Unreadable, read_text, tokens_in
from coord_core.errors import AuthenticationFailed

logger = logging.getLogger("coord.client")

#: The nodes' messages for an unknown or removed access token.  They are generic, so the client's errors replace them.
_UNKNOWN_TOKEN_MESSAGES = ("the token was refused", "the token was removed from the cluster")

#: The advice if a node has never known the access token.  Other nodes may know it, if this one has an older access file.
_COPY_ADVICE = ", or copy the access file that has it to all nodes.  `coord access ls` lists the valid names"


def refuse_pickling(what: str = "what a client holds or uses", advice: str = "pass a client or a handle") -> NoReturn:
    """Raise `TypeError`: a pickle, or a copy, would contain the access token, or seem to hold what it does not."""
    raise TypeError(f"coord: {what} cannot be pickled or copied: {advice}")


@dataclass(frozen=True, slots=True)
class Token:
    text: str = field(default="", repr=False)
    #: The file that the access token was read from; empty if it is from the URL.
    file: str = ""

    def __reduce__(self) -> NoReturn:
        refuse_pickling()

    def refused_by(self, node: str, reason: str, *, was_valid: bool = False) -> str:
        """Return the error message, with advice.

        `reason`: the node's reason.  `was_valid`: a node has accepted this token before.
        """
        if not self.text:
            ways = "?token_file=FILE in the URL; --token-file or COORD_TOKEN_FILE for commands"
            return f"{node}: {reason}; name a file with it ({ways}), or use the whole URL, with the token before its '@'"
        if reason == _UNKNOWN_TOKEN_MESSAGES[0] and self.text.startswith(PROGRAM_PREFIX):
            advice = "correct it, or, if the node has release 0.9.0, use COORD_ADMIN_URL until all nodes are upgraded"
            return f"{node} refused the token in {self.file or "the client's URL"}: the node does not know it; {advice}"
        copy = _COPY_ADVICE if reason in _UNKNOWN_TOKEN_MESSAGES and not was_valid else ""
        if reason in _UNKNOWN_TOKEN_MESSAGES:
            reason = "it was removed from the cluster" if was_valid else "the node does not know it"
        if self.file:
            return f"{node} refused the token in {self.file}: {reason}; put the {'new' if was_valid else 'right'} one there{copy}"
        advice = f"correct it{copy}"
        if was_valid:
            advice = "start the program with the new one.  A token in a file (?token_file=FILE) can change while the program runs"
        return f"{node} refused the token in the client's URL: {reason}; {advice}"


NO_TOKEN = Token()


class TokenFile:
    """The access tokens in a file, which is read again when it has changed."""

    def __init__(self, file: str) -> None:
        """Raises `AuthenticationFailed` if there is no token in it."""
        self._file = file
        self._stamp = stamp_of(file)
        self._tokens = read_tokens(file)
        # The last error that was logged.
        self._logged_error = ""

    def tokens(self) -> tuple[Token, ...]:
        """Return the current tokens.  If the file cannot be read, return those from the last successful read."""
        stamp = stamp_of(self._file)
        if stamp != self._stamp:
            try:
                self._tokens = read_tokens(self._file)
                self._stamp, self._logged_error = stamp, ""
            except AuthenticationFailed as error:
                if error.message != self._logged_error:
                    self._logged_error = error.message
                    logger.warning("%s; the client goes on with the token that the file had", error.message)
        return self._tokens


def read_tokens(file: str) -> tuple[Token, ...]:
    """Return the tokens in a file, one per line.  There are several while the cluster's token is changed.

    Raises `AuthenticationFailed` if there is none.
    """
    try:
        tokens = tokens_in(read_text(file))
    except Unreadable as error:
        raise AuthenticationFailed(f"the token file {file} cannot be read: {error}") from error
    if not tokens:
        raise AuthenticationFailed(f"the token file {file} is empty: write the cluster's token into it")
    return tuple(Token(token, file) for token in tokens[:TOKENS_MAX])
