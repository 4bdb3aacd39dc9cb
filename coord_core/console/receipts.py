"""Shows visitors the receipts of their actions, as *notices* at the top of their pages.

A cookie has the handles of the receipts (`submissions`) whose outcome the visitor has yet to see.  The script of an open page names
the notices that it shows as waiting, so it gets their outcome even if another tab has taken them out of the cookie.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING
from urllib.parse import quote, unquote

from starlette.requests import Request
from starlette.responses import Response

from coord_core.console.login import cookie_name
from coord_core.console.rendering import link
from coord_core.console.submissions import FOLLOW_S, Receipt, Submission, Submissions
from coord_core.errors import CoordError, RequestError

if TYPE_CHECKING:
    from coord_core.console.visit import Visit

#: Maximum number of notices on a page.  The newest ones stay.
NOTICES_MAX = 5
_COOKIE = "coord_receipt"
_WAITING_HEADER = "x-waiting"
#: Marks a key in the cookie whose action had ended at once.  It is for the next page, and not for other tabs that refresh.
_FOR_NEXT_PAGE = "!"


@dataclass(frozen=True, slots=True)
class Notice:
    #: The receipt's handle, quoted for a cookie or a header.
    key: str
    #: The state of the receipt.  Empty: there is no such receipt.
    state: str
    text: str

    @property
    def is_waiting(self) -> bool:
        return self.state == "waiting"


def set_receipt(request: Request, response: Response, submission: Submission, receipt: Receipt) -> None:
    key = quote(submission.handle, safe="")
    others = [each for each in _cookie_entries(request) if each.removeprefix(_FOR_NEXT_PAGE) != key]
    entry = key if receipt.state == "waiting" else _FOR_NEXT_PAGE + key
    _write_cookie(request, response, [*others, entry])


def notice_keys(request: Request, *, is_refresh: bool) -> list[str]:
    """Return the keys of the notices that a page has to show."""
    entries = _cookie_entries(request)
    if is_refresh:
        entries = [*request.headers.get(_WAITING_HEADER, "").split(), *entries]
        entries = [each for each in entries if not each.startswith(_FOR_NEXT_PAGE)]
    return list(dict.fromkeys(each.removeprefix(_FOR_NEXT_PAGE) for each in entries))[-2 * NOTICES_MAX :]


async def read_notices(visit: Visit, keys: list[str]) -> list[Notice]:
    return await asyncio.gather(*(_read_notice(visit, key) for key in keys))


async def _read_notice(visit: Visit, key: str) -> Notice:
    submissions: Submissions = visit.request.app.state.submissions
    try:
        visitor = (await visit.health()).rights.name
        receipt = await submissions.find(Submission(unquote(key), visitor, visit.client_without_namespace))
    except RequestError:  # the cookie is of another login, or damaged
        receipt = None
    except CoordError, TimeoutError:
        return Notice(key, "waiting", "Waiting for the cluster to say what your action has done.")
    if receipt is None:
        return Notice(key, "", "")
    if receipt.state == "refused":
        return Notice(key, receipt.state, f"“{receipt.action}” has failed: {receipt.text}")
    return Notice(key, receipt.state, receipt.text)


def forget_outcomes(request: Request, response: Response, notices: Sequence[Notice], *, is_refresh: bool) -> None:
    """Take the notices out of the cookie whose outcome this response shows."""
    shown = {notice.key for notice in notices if not notice.is_waiting}
    if is_refresh:  # leave an outcome to the tab that waits for it
        shown &= set(request.headers.get(_WAITING_HEADER, "").split())
    entries = _cookie_entries(request)
    left = [each for each in entries if each.removeprefix(_FOR_NEXT_PAGE) not in shown]
    if left != entries:
        _write_cookie(request, response, left)


def _cookie_entries(request: Request) -> list[str]:
    entries = request.cookies.get(cookie_name(request, _COOKIE), "").split("&")
    return [each for each in entries if each and each.isascii()][-NOTICES_MAX:]


def _write_cookie(request: Request, response: Response, entries: list[str]) -> None:
    response.set_cookie(
        cookie_name(request, _COOKIE),
        "&".join(entries[-NOTICES_MAX:]),
        max_age=FOLLOW_S if entries else 0,
        path=link("", request.scope.get("root_path", "")) or "/",
        secure=request.url.scheme == "https",
        httponly=True,
        samesite="strict",
    )
