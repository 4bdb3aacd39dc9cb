"""Browser login: a visitor enters an access token once, and gets a cookie.

The cookie has the token, encrypted with a key that only the consoles know.  So consoles keep no list of logins, only of those
that have ended (`logouts`), and any console with the same key accepts the cookie.  Without a key file, each console makes its own
key when it starts, and visitors log in again then.

Browsers send a cookie to all ports of a host, and to all paths below its own.  So the name of the cookie depends on the port and
the root path at which the visitor sees the console.

Scripts cannot read the cookie, and browsers send it only with requests that the console's own pages cause.
"""

import asyncio
import base64
import hashlib
import re
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path, PurePosixPath
from urllib.parse import parse_qsl

import msgspec
from cryptography.fernet import Fernet, InvalidToken
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, PlainTextResponse, RedirectResponse, Response
from starlette.routing import Route

from coord_core.client.url import parse_url
from coord_core.console.clients import Clients
from coord_core.console.logouts import LOGIN_S, Login, Logouts
from coord_core.console.rendering import link, render
from coord_core.errors import AuthenticationFailed, Busy, InvalidConfig, InvalidUrl

#: The prefix of the cookie names.
COOKIE = "coord_console"
#: Maximum size of a form.
FORM_BYTES_MAX = 64 * 1024
_KEY_BYTES_MIN = 32


class CookieCipher:
    """Encrypts and decrypts logins for cookies."""

    def __init__(self, secret: bytes | None = None) -> None:
        """`secret`: shared by all consoles that must accept each other's cookies.  None: use a random key."""
        key = Fernet.generate_key() if secret is None else base64.urlsafe_b64encode(hashlib.sha256(secret).digest())
        self._fernet = Fernet(key)

    @classmethod
    def read(cls, file: Path | None) -> CookieCipher:
        """Raises `InvalidConfig`."""
        if file is None:
            return cls()
        try:
            secret = file.read_bytes().strip()
        except OSError as error:
            problem = f"the secret file {file} cannot be read: {error.strerror}"
            raise InvalidConfig(problem, faults=[problem]) from error
        with suppress(UnicodeDecodeError):  # random bytes have no comments
            secret = re.sub(r"(?m)^[ \t\ufeff]*#.*\n?", "", secret.decode()).strip().encode()
        if len(secret) < _KEY_BYTES_MIN:
            problem = (
                f"the secret file {file} is too short: write at least {_KEY_BYTES_MIN} random characters (openssl rand -hex 32)"
            )
            raise InvalidConfig(problem, faults=[problem])
        return cls(secret)

    def encrypt(self, login: Login) -> str:
        return self._fernet.encrypt(msgspec.json.encode(login)).decode()

    def decrypt(self, cookie: str) -> Login | None:
        """Return None if the cookie is too old, or from a console with another key."""
        try:
            return msgspec.json.decode(self._fernet.decrypt(cookie, LOGIN_S), type=Login)
        except InvalidToken, ValueError, msgspec.MsgspecError:
            return None


def login_of(request: Request) -> Login | None:
    """Return a visitor's login, which may have ended.

    The login at this address takes precedence over one at another console with the same key.
    """
    logins = _logins_by_cookie(request)
    return logins.get(cookie_name(request)) or next(iter(logins.values()), None)


def _logins_by_cookie(request: Request) -> dict[str, Login]:
    """Return the logins in all cookies that this console can decrypt, by the name of the cookie."""
    cipher: CookieCipher = request.app.state.cipher
    return {name: login for name, value in request.cookies.items() if name.startswith(COOKIE) and (login := cipher.decrypt(value))}


def cookie_name(request: Request, prefix: str = COOKIE) -> str:
    address = f"{request.scope['scheme']}://{request.headers.get('host', '')}{request.scope.get('root_path', '')}"
    return f"{prefix}_{hashlib.sha256(address.encode()).hexdigest()[:12]}"


async def form_of(request: Request) -> dict[str, str]:
    """Return the fields of a form; of fields with the same name, the last one."""
    content = b""
    try:
        async for part in request.stream():
            content += part
            if len(content) > FORM_BYTES_MAX:
                return {}
    except ClientDisconnect:  # the second click of a double click cancels the first request
        return {}
    return dict(parse_qsl(content.decode(errors="replace"), keep_blank_values=True))


async def _show_login_form(request: Request) -> Response:
    message = ""
    if "refused" in request.query_params:
        message = "Your login has ended, or the cluster does not accept your token any more."
    elif "unshared" in request.query_params:
        message = "Your login has ended at this console. It tells the other consoles as soon as the cluster can store that."
    return _login_page(request, message, request.query_params.get("next", "/"))


async def _log_in(request: Request) -> Response:
    form = await form_of(request)
    token, following = form.get("token", "").strip(), form.get("next", "/")
    clients: Clients = request.app.state.clients
    cipher: CookieCipher = request.app.state.cipher
    with suppress(InvalidUrl):
        token = parse_url(token).token  # many users have their access token only as part of a URL
    if not token:
        return _login_page(request, "Enter a token.", following, HTTPStatus.BAD_REQUEST)
    try:
        await clients.of(token)
    except AuthenticationFailed as error:
        return _login_page(request, f"{error.message[:1].upper()}{error.message[1:]}.", following, HTTPStatus.FORBIDDEN)
    except Busy as error:
        return PlainTextResponse(f"{error}\n", HTTPStatus.SERVICE_UNAVAILABLE)
    root_path = request.scope.get("root_path", "")
    response = RedirectResponse(link(safe_redirect_path(following), root_path), HTTPStatus.SEE_OTHER)
    response.set_cookie(
        cookie_name(request),
        cipher.encrypt(request.app.state.logouts.new_login(token)),
        max_age=LOGIN_S,
        path=link("", root_path) or "/",
        secure=request.url.scheme == "https",
        httponly=True,
        samesite="strict",
    )
    return response


async def _log_out(request: Request) -> Response:
    root_path = request.scope.get("root_path", "")
    logouts: Logouts = request.app.state.logouts
    logins = _logins_by_cookie(request)
    is_known_to_all = all(await asyncio.gather(*map(logouts.end, logins.values())))
    response = RedirectResponse(link("/login", root_path, unshared="" if is_known_to_all else "1"), HTTPStatus.SEE_OTHER)
    # Delete every login cookie that this console accepts, or a remaining one would log the browser in again.  Requests do not
    # include a cookie's path, so delete each cookie for all parent paths.
    own_path = PurePosixPath(link("/", root_path))
    for name in dict.fromkeys([cookie_name(request), *logins]):
        for path in (own_path, *own_path.parents):
            response.delete_cookie(name, path=str(path), httponly=True, samesite="strict")
    return response


def safe_redirect_path(text: str) -> str:
    """Return `text` if it is a path of this console, else "/": a link to the login page could redirect to another website."""
    return text if text.startswith("/") and not text.startswith(("//", "/\\")) and text.isprintable() else "/"


def _login_page(request: Request, message: str, following: str, status: HTTPStatus = HTTPStatus.OK) -> Response:
    facts = {"message": message, "next": safe_redirect_path(following)}
    return HTMLResponse(render("login", facts, request.scope.get("root_path", "")), status)


routes = [
    Route("/login", _show_login_form),
    Route("/login", _log_in, methods=["POST"]),
    Route("/logout", _log_out, methods=["POST"]),
]
