"""The login of a browser: it shows a token once, and gets a cookie.

The cookie has the token, encrypted with a key that only the consoles know.  So consoles keep no list of logins, and any console
with the same key accepts the cookie.  Without a key file, each console makes its own key when it starts, and visitors log in again
then.

Browsers send a cookie to all ports of a host, and to all paths below its own.  So the name of the cookie depends on the port and
the root path at which the visitor sees the console.

Scripts cannot read the cookie, and browsers send it only with requests that the console's own pages cause.
"""

import base64
import hashlib
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path, PurePosixPath
from urllib.parse import parse_qsl

from cryptography.fernet import Fernet, InvalidToken
from starlette.requests import Request
from starlette.responses import HTMLResponse, PlainTextResponse, RedirectResponse, Response
from starlette.routing import Route

from coord_core.client.url import parse_url
from coord_core.console.clients import Clients
from coord_core.console.rendering import link, render
from coord_core.errors import AuthenticationFailed, Busy, InvalidConfig, InvalidUrl

#: The start of the cookies' names.
COOKIE = "coord_console"
#: After this time, visitors log in again.
COOKIE_S = 12 * 3600
#: Maximum size of a form.
FORM_BYTES_MAX = 64 * 1024
_KEY_BYTES_MIN = 32


class Seal:
    """Encrypts tokens for cookies."""

    def __init__(self, secret: bytes | None = None) -> None:
        """`secret`: shared by all consoles that must accept each other's cookies.  None: nobody else's."""
        key = Fernet.generate_key() if secret is None else base64.urlsafe_b64encode(hashlib.sha256(secret).digest())
        self._fernet = Fernet(key)

    @classmethod
    def read(cls, file: Path | None) -> "Seal":
        """Raises `InvalidConfig`."""
        if file is None:
            return cls()
        try:
            secret = file.read_bytes().strip()
        except OSError as error:
            fault = f"the secret file {file} cannot be read: {error.strerror}"
            raise InvalidConfig(fault, faults=[fault]) from error
        if len(secret) < _KEY_BYTES_MIN:
            fault = f"the secret file {file} is too short: write at least {_KEY_BYTES_MIN} random characters (openssl rand -hex 32)"
            raise InvalidConfig(fault, faults=[fault])
        return cls(secret)

    def close(self, token: str) -> str:
        return self._fernet.encrypt(token.encode()).decode()

    def open(self, cookie: str) -> str:
        """Return the token; empty if the cookie is too old, or from a console with another key."""
        try:
            return self._fernet.decrypt(cookie, COOKIE_S).decode()
        except (InvalidToken, ValueError):
            return ""


def token_of(request: Request) -> str:
    """Return the token with which a visitor has logged in; empty if there is none.

    The login at this address counts first, then one at another console with the same key.
    """
    logins = _logins(request)
    return logins.get(_cookie_name(request)) or next(iter(logins.values()), "")


def _logins(request: Request) -> dict[str, str]:
    """Return the tokens in all cookies that this console can open, by the name of the cookie."""
    seal: Seal = request.app.state.seal
    return {name: token for name, value in request.cookies.items() if name.startswith(COOKIE) and (token := seal.open(value))}


def _cookie_name(request: Request) -> str:
    address = f"{request.scope['scheme']}://{request.headers.get('host', '')}{request.scope.get('root_path', '')}"
    return f"{COOKIE}_{hashlib.sha256(address.encode()).hexdigest()[:12]}"


async def form_of(request: Request) -> dict[str, str]:
    """Return the fields of a form; of fields with the same name, the last one."""
    content = b""
    async for part in request.stream():
        content += part
        if len(content) > FORM_BYTES_MAX:
            return {}
    return dict(parse_qsl(content.decode(errors="replace"), keep_blank_values=True))


async def _show(request: Request) -> Response:
    was_refused = "refused" in request.query_params
    message = "Your login has ended, or the cluster does not accept your token any more." if was_refused else ""
    return _page(request, message, request.query_params.get("next", "/"))


async def _log_in(request: Request) -> Response:
    form = await form_of(request)
    token, following = form.get("token", "").strip(), form.get("next", "/")
    clients: Clients = request.app.state.clients
    seal: Seal = request.app.state.seal
    with suppress(InvalidUrl):
        token = parse_url(token).token  # the URL is all that many people have
    if not token:
        return _page(request, "Enter a token.", following, HTTPStatus.BAD_REQUEST)
    try:
        await clients.of(token)
    except AuthenticationFailed as error:
        return _page(request, f"{error.message[:1].upper()}{error.message[1:]}.", following, HTTPStatus.FORBIDDEN)
    except Busy as error:
        return PlainTextResponse(f"{error}\n", HTTPStatus.SERVICE_UNAVAILABLE)
    root_path = request.scope.get("root_path", "")
    response = RedirectResponse(link(_own_path(following), root_path), HTTPStatus.SEE_OTHER)
    response.set_cookie(
        _cookie_name(request),
        seal.close(token),
        max_age=COOKIE_S,
        path=link("", root_path) or "/",
        secure=request.url.scheme == "https",
        httponly=True,
        samesite="strict",
    )
    return response


async def _log_out(request: Request) -> Response:
    root_path = request.scope.get("root_path", "")
    response = RedirectResponse(link("/login", root_path), HTTPStatus.SEE_OTHER)
    # Another login that this console accepts would take the place of its own.  A request does not say the path of its cookies.
    own_path = PurePosixPath(link("/", root_path))
    for name in dict.fromkeys([_cookie_name(request), *_logins(request)]):
        for path in (own_path, *own_path.parents):
            response.delete_cookie(name, path=str(path), httponly=True, samesite="strict")
    return response


def _own_path(text: str) -> str:
    """Return a path of this console.  A link to the login page could name another website."""
    return text if text.startswith("/") and not text.startswith(("//", "/\\")) and text.isprintable() else "/"


def _page(request: Request, message: str, following: str, status: HTTPStatus = HTTPStatus.OK) -> Response:
    facts = {"message": message, "next": _own_path(following)}
    return HTMLResponse(render("login", facts, request.scope.get("root_path", "")), status)


routes = [Route("/login", _show), Route("/login", _log_in, methods=["POST"]), Route("/logout", _log_out, methods=["POST"])]
