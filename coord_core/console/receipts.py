"""A *receipt* says what an action has done.  A cookie carries it to the visitor's next page, which shows it once.

The cookie is encrypted, because the name of a lock can have a secret argument.
"""

from starlette.requests import Request
from starlette.responses import Response

from coord_core.console.login import CookieCipher
from coord_core.console.rendering import link

_COOKIE = "coord_receipt"
_MAX_AGE_S = 60
#: Browsers drop a cookie of more than 4 KiB.
_LENGTH_MAX = 600
#: The prefix keeps a login cookie from being shown as a receipt.
_PREFIX = "receipt "


def set_receipt(request: Request, response: Response, text: str) -> None:
    cipher: CookieCipher = request.app.state.cipher
    response.set_cookie(
        _COOKIE,
        cipher.encrypt(_PREFIX + text[:_LENGTH_MAX]),
        max_age=_MAX_AGE_S,
        path=_cookie_path(request),
        secure=request.url.scheme == "https",
        httponly=True,
        samesite="strict",
    )


def receipt_in(request: Request) -> str:
    """Return the receipt that the visitor has yet to see; "" if there is none."""
    cipher: CookieCipher = request.app.state.cipher
    plain = cipher.decrypt(request.cookies.get(_COOKIE, ""))
    if not plain.startswith(_PREFIX):
        return ""
    return plain.removeprefix(_PREFIX)


def clear_receipt(request: Request, response: Response) -> None:
    response.delete_cookie(_COOKIE, path=_cookie_path(request), httponly=True, samesite="strict")


def _cookie_path(request: Request) -> str:
    return link("", request.scope.get("root_path", "")) or "/"
