"""`Visit`: one request of a browser for a page, and `page`, which makes an endpoint from a function that describes a page.

A page must be useful during an outage.  So each one also has the state of the cluster, and if the cluster does not answer, it shows
the last response with its age.
"""

import asyncio
import math
import re
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, wraps
from http import HTTPStatus
from typing import Any

from starlette.requests import Request
from starlette.responses import HTMLResponse, PlainTextResponse, RedirectResponse, Response

from coord_core import typos
from coord_core.access import Role, covering
from coord_core.client.for_plugins import AsyncClient
from coord_core.console.aliases import FIELDS, PAGES_WITHOUT_ALIASES, Aliases
from coord_core.console.answers import FIRST_FETCH_TIMEOUT_S, FRESH_S, REFRESH_TIMEOUT_S, Answers, Outdated
from coord_core.console.clients import Clients, refusal_in
from coord_core.console.login import login_of
from coord_core.console.menu import Menu, find_unused, menu_of
from coord_core.console.plugins import Plugins
from coord_core.console.receipts import Notice, forget_outcomes, notice_keys, read_notices
from coord_core.console.rendering import ages_from, link, render
from coord_core.errors import (
    AuthenticationFailed,
    CoordError,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    RequestError,
    RetryableError,
    Unavailable,
)
from coord_core.health.document import document
from coord_core.health.report import ClusterReport
from coord_core.health.verdict import Verdict, first_start_notice, judge
from coord_core.protocol.messages import FIRST_START
from coord_core.text import command_line

#: Timeout of the status request to each node.  A node that hangs takes this long.
STATUS_TIMEOUT_S = 1.0
#: How long the menu is cached.
MENU_FRESH_S = 5.0
#: Maximum number of rendered pages that are cached for a second.
PAGES_MAX = 100
#: Seconds until a browser reloads the page.
REFRESH_S = 2
#: The refresh script sends this header, because it must not follow a redirect to the login page.
_REFRESH_HEADER = "x-refresh"


@dataclass(frozen=True, slots=True)
class Rights:
    """The permissions of the visitor's access token, for display.  The cluster checks each request itself."""

    #: The access token's name.
    name: str
    role: Role
    namespaces: tuple[str, ...]

    def may(self, role: Role, path: str = "") -> bool:
        """Return whether the token has a role for a path, with its namespace; without a path, in any namespace."""
        return self.role >= role and (not path or self.may_everywhere(Role.ADMIN) or covering(self.namespaces)(path))

    def may_everywhere(self, role: Role) -> bool:
        """Return whether the token has a role for all namespaces, which it needs to change the nodes."""
        return self.role >= role and not self.namespaces

    def reaches(self, namespace: str) -> bool:
        """Return whether the token has its role for any path in a namespace."""
        return self.may(self.role, f"{namespace}/") or any(each.startswith(f"{namespace}/") for each in self.namespaces)


@dataclass(frozen=True, slots=True)
class Health:
    """The state of the cluster."""

    report: ClusterReport
    verdict: Verdict
    #: The same data that `coord status -o json` prints.
    document: Mapping[str, Any]
    rights: Rights
    #: Whether the nodes have stopped responding, so that this health state may be stale.
    is_outdated: bool = False

    @property
    def has_leader(self) -> bool:
        return self.report.elected is not None and not self.is_outdated


@dataclass(slots=True)
class Page:
    """A page to render: its template and the template's variables."""

    #: The name of the page's template.
    template: str
    facts: dict[str, Any] = field(default_factory=dict)
    #: Seconds between automatic refreshes.  0: no refresh.
    refresh_s: int = REFRESH_S
    status: HTTPStatus = HTTPStatus.OK


class Visit:
    def __init__(self, request: Request, client: AsyncClient, token: str, *, wait_s: float | None = None) -> None:
        """`wait_s`: wait this long for each response of the cluster, instead of using a stale one soon."""
        self.request = request
        self.client = client
        #: Set if the page shows stale data: describes the oldest part.
        self.outdated: Outdated | None = None
        self.plugins: Plugins = request.app.state.plugins
        self._answers: Answers = request.app.state.answers
        self._token, self._wait_s = token, wait_s
        # A page has one health state, and waits only once for a node that hangs.
        self._health: Health | None = None
        #: Set by `read_menu`.
        self.menu = Menu()
        self.is_logged_in = bool(token)
        self._aliases: Aliases = request.app.state.aliases
        #: The name behind each alias in the page's address.
        self.aliased: dict[str, str] = {}

    async def ask[T](
        self,
        question: Hashable,
        ask: Callable[[AsyncClient], Awaitable[T]],
        *,
        fresh_s: float = 1.0,
        usable_s: float = 0.0,
        first_s: float = FIRST_FETCH_TIMEOUT_S,
    ) -> T:
        """Query the cluster, or return a response that another page has just received.  See `Answers.get`."""
        answer, outdated = await self._answers.get(
            (self._token, question),
            lambda: ask(self.client),
            fresh_s=fresh_s,
            usable_s=usable_s,
            first_s=self._wait_s or first_s,
            stale_s=self._wait_s or self._stale_timeout_s(first_s),
        )
        self._record_staleness(outdated)
        return answer

    @property
    def is_cluster_answering(self) -> bool:
        health = self._health
        if health is None or health.is_outdated:
            return False
        return health.verdict.works or health.has_leader

    def _stale_timeout_s(self, first_s: float) -> float | None:
        """Return how long to wait for a new response if an old one is cached.  A cluster that works is worth waiting for."""
        if self.outdated is not None:
            return 0.0
        return max(first_s, REFRESH_TIMEOUT_S) if self.is_cluster_answering else None

    async def ask_for_menu[T](self, question: Hashable, ask: Callable[[AsyncClient], Awaitable[T]], fresh_s: float) -> T | None:
        """As `ask`, for what every page needs.  Returns None if nothing is known."""
        first_s, stale_s = (FIRST_FETCH_TIMEOUT_S, None) if self.is_cluster_answering else (0.0, 0.0)
        try:
            answer, _ = await self._answers.get(
                (self._token, question), lambda: ask(self.client), fresh_s=fresh_s, first_s=first_s, stale_s=stale_s
            )
        except CoordError:
            return None
        return answer

    async def read_menu(self) -> None:
        """Read what the menu has, and which names need an alias.  Without the role `read`, the cluster would log a refusal."""
        try:
            health = await self.health()
            if health.rights.may(Role.READ):
                of_plugins, unused, _ = await asyncio.gather(
                    self.plugins.menu(self),
                    self.ask_for_menu("unused", lambda client: find_unused(client, self.plugins), MENU_FRESH_S),
                    self.plugins.prepare_aliases(self),
                )
                self.menu = menu_of(of_plugins, unused or ())
        except CoordError as error:
            if FIRST_START in error.message:  # a new cluster has nothing to show, so no page need wait for it
                raise

    async def health(self) -> Health:
        """Raises `Unavailable` if no node has ever answered."""
        if self._health is None:
            health, outdated = await self._answers.get(
                (self._token, "health"), lambda: _fetch_health(self.client), stale_s=FIRST_FETCH_TIMEOUT_S
            )
            self._record_staleness(outdated)
            self._health = replace(health, is_outdated=outdated is not None)
        return self._health

    async def client_without_namespace(self) -> AsyncClient:
        """Return a client with the visitor's access token, for paths outside of the console's namespace."""
        clients: Clients = self.request.app.state.clients
        return await clients.without_namespace.of(self._token)

    @property
    def address(self) -> str:
        """The visitor's IP address; empty if it is not known."""
        return "" if self.request.client is None else self.request.client.host

    def _record_staleness(self, outdated: Outdated | None) -> None:
        if outdated is not None and (self.outdated is None or outdated.age_s > self.outdated.age_s):
            self.outdated = outdated

    def given(self, name: str, default: str = "") -> str:
        """Return a field of the URL's query.  For an alias, return its name."""
        text = self.request.query_params.get(name, default)
        return self.aliased.get(text, text) if name in FIELDS else text

    async def read_aliases(self) -> None:
        """Find the names behind the aliases in the page's address.  Raises `NotFound` if one is not in use any more."""
        for text in filter(None, map(self.request.query_params.get, FIELDS)):
            name = self._aliases.name_of(self._token, text) or await self.plugins.name_of(self, text)
            if name != text:
                self.aliased[text] = name
                self._aliases.add(self._token, text, name)

    @cached_property
    def shows_arguments(self) -> bool:
        """Whether the visitor has asked for what aliases hide, or has typed it."""
        query = self.request.query_params
        typed = filter(None, map(query.get, FIELDS))
        return query.get("show") == "arguments" or any(self.plugins.with_aliases(text) != text for text in typed)

    def shown(self, text: str) -> str:
        """Return a name, or a sentence with names, as this page shows it."""
        if self.shows_arguments:
            return text
        for field_name in ("name", "key"):  # only these tell where a key with spaces ends in a sentence
            alias = self.request.query_params.get(field_name, "")
            if alias in self.aliased:
                text = _with_name_replaced(text, self.aliased[alias], alias)
        return self.plugins.with_aliases(text)

    def command(self, command: str, name: str, *arguments: str, options: Mapping[str, object] | None = None) -> str:
        """Return a `coord` command for the resource `name`.  It names its namespace, because the visitor's URL may have another.

        Returns "" if the page does not show its names.
        """
        if any(self.shown(word) != word for word in (name, *arguments)):
            return ""
        namespace = self.client.namespace
        if typos.in_namespace(namespace, is_encoded=False):  # the option would refuse it
            namespace, name = "", namespace + name
        name_options: dict[str, object] = {"-n": namespace or "/"}
        if typos.in_name(name):
            name_options["--exact-names"] = True
        return command_line(command, name, *arguments, options={**(options or {}), **name_options})

    def link(self, path: str, **query: object) -> str:
        """Return the address of a page."""
        if not path.startswith(PAGES_WITHOUT_ALIASES):
            query |= {parameter: self._alias_for_link(name) for parameter, name in query.items() if parameter in FIELDS}
        return link(path, self.request.scope.get("root_path", ""), **query)

    def _alias_for_link(self, name: object) -> object:
        if not isinstance(name, str):
            return name
        alias = self.shown(name)
        if alias != name:
            self._aliases.add(self._token, alias, name)
        return alias


def _with_name_replaced(text: str, name: str, alias: str) -> str:
    """Replace a name, but not the start of a longer one."""
    return re.sub(rf"{re.escape(name)}(?=[,.:;?]?(?:\s|$))", lambda _: alias, text)


async def _fetch_health(client: AsyncClient) -> Health:
    report = await client.status(STATUS_TIMEOUT_S)
    if (refusal := refusal_in(report)) is not None:
        raise refusal
    if not report.answered:
        if notice := first_start_notice(report.nodes):
            raise Unavailable(notice)
        failed = [(each.address, each.error.message) for each in report.nodes if each.error is not None]
        reasons = [text if address in text else f"{address}: {text}" for address, text in failed]
        raise Unavailable(f"no node answers ({'; '.join(reasons)})")
    verdict = judge(report)
    return Health(report, verdict, document(report, verdict), _rights_from_report(report))


def _rights_from_report(report: ClusterReport) -> Rights:
    reported = report.answered[0]
    role = Role.__members__.get(reported.token_role.upper(), Role.ADMIN)
    return Rights(reported.token_name, role, reported.token_namespaces)


Endpoint = Callable[[Request], Awaitable[Response]]


def page(describe: Callable[[Visit], Awaitable[Page | Response]], *, is_cached: bool = True) -> Endpoint:
    """Make an endpoint from a function that describes a page.  Errors become pages that say what to do."""

    @wraps(describe)
    async def endpoint(request: Request) -> Response:
        """Respond with a page that was just rendered for the same access token, or with a new one."""
        clients: Clients = request.app.state.clients
        login = login_of(request)
        token = "" if login is None else login.token
        try:
            visit = Visit(request, await clients.of(token), token)
            if login is not None:
                await request.app.state.logouts.check(visit, login)
        except AuthenticationFailed as error:
            return _redirect_to_login(request, error, had_token=bool(token))
        except CoordError as error:
            return PlainTextResponse(f"{error}\n", HTTPStatus.SERVICE_UNAVAILABLE)

        async def answer(notices: Sequence[Notice] = ()) -> Response:
            try:
                await visit.read_menu()
                await visit.read_aliases()
                found = await describe(visit)
            except AuthenticationFailed as error:
                return _redirect_to_login(request, error, had_token=bool(token))
            except CoordError as error:
                found = error_page(error)
            return found if isinstance(found, Response) else await _render_response(visit, found, notices)

        if request.method != "GET":
            return await answer()
        is_refresh = _REFRESH_HEADER in request.headers
        notices = await read_notices(visit, notice_keys(request, is_refresh=is_refresh))
        if notices or not is_cached:
            response = await answer(notices)
            forget_outcomes(request, response, notices, is_refresh=is_refresh)
            return response
        recent: RecentPages = request.app.state.recent
        return await recent.get((token, str(request.url), is_refresh), answer)

    return endpoint


class RecentPages:
    """Caches each rendered page for a second, because rendering takes longer than sending."""

    def __init__(self) -> None:
        self._pages: OrderedDict[Hashable, tuple[float, asyncio.Task[Response]]] = OrderedDict()

    async def get(self, key: Hashable, make: Callable[[], Coroutine[Any, Any, Response]]) -> Response:
        started_s, making = self._pages.get(key, (-math.inf, None))
        if making is None or (making.done() and time.monotonic() - started_s >= FRESH_S):
            making = asyncio.create_task(make())
            self._pages[key] = time.monotonic(), making
            self._pages.move_to_end(key)
            if len(self._pages) > PAGES_MAX:
                self._pages.popitem(last=False)
        # Others may wait for the same page, so a visitor who leaves must not cancel this.
        return await asyncio.shield(making)

    def clear(self) -> None:
        """Empty the cache after a change, so that the next visitors get new pages."""
        self._pages.clear()


async def _render_response(visit: Visit, found: Page, notices: Sequence[Notice]) -> Response:
    health, silence = None, ""
    try:
        health = await visit.health()
    except CoordError as error:
        silence = error.message
    facts = {
        **found.facts,
        "health": health,
        "silence": silence,
        "outdated": None if found.template == "trouble" else visit.outdated,
        "rendered_at": time.time(),
        "refresh_s": found.refresh_s,
        "path": visit.request.url.path.removeprefix(visit.request.scope.get("root_path", "")),
        "here": visit.request.url.path + (f"?{visit.request.url.query}" if visit.request.url.query else ""),
        "namespace": visit.client.namespace,
        "logged_in": visit.is_logged_in,
        "menu": visit.menu,
        "notices": [notice for notice in notices if notice.state],
        "url": visit.link,
        "shows_arguments": visit.shows_arguments,
        "has_alias": bool(visit.aliased),
        "with_arguments": f"?{visit.request.url.include_query_params(show='arguments').query}",
    }
    shown = str if facts["path"].startswith(PAGES_WITHOUT_ALIASES) else visit.shown
    with ages_from(0.0 if visit.outdated is None else visit.outdated.age_s):
        return HTMLResponse(render(found.template, facts, visit.request.scope.get("root_path", ""), shown), found.status)


def error_page(error: CoordError) -> Page:
    """Return the page for an error."""
    status, title = HTTPStatus.BAD_GATEWAY, "The cluster has answered with an error"
    match error:
        case PermissionDenied():
            status, title = HTTPStatus.FORBIDDEN, "Your token does not allow this"
        case NotFound():
            status, title = HTTPStatus.NOT_FOUND, "There is nothing here"
        case RequestError():
            status, title = HTTPStatus.BAD_REQUEST, "This address is not valid"
        case RetryableError() | OutcomeUnknown():
            status, title = HTTPStatus.SERVICE_UNAVAILABLE, "The cluster does not answer"
    level = "error" if status is HTTPStatus.SERVICE_UNAVAILABLE else "warning"
    if FIRST_START in error.message:
        title, level = "The new cluster is starting", "notice"
    return Page("trouble", {"title": title, "message": error.message, "level": level}, status=status)


def _redirect_to_login(request: Request, error: AuthenticationFailed, *, had_token: bool) -> Response:
    if _REFRESH_HEADER in request.headers:
        return PlainTextResponse(f"{error}\n", HTTPStatus.UNAUTHORIZED)
    root_path = request.scope.get("root_path", "")
    if not had_token and request.headers.get("sec-fetch-site") == "cross-site":
        # The visitor came from another website, so the browser has withheld the login cookie.  It sends the cookie on a reload.
        return HTMLResponse(render("again", {"here": str(request.url.path) + _query_string(request)}, root_path))
    here = request.url.path.removeprefix(root_path) + _query_string(request)
    return RedirectResponse(link("/login", root_path, next=here, refused=had_token and "1"), HTTPStatus.SEE_OTHER)


def _query_string(request: Request) -> str:
    return f"?{request.url.query}" if request.url.query else ""
