"""A crawler that follows the links and forms on the pages, so a new page is tested as soon as another one links to it."""

from dataclasses import dataclass, field
from html.parser import HTMLParser
from urllib.parse import urlencode

from tests.console.browser import Browser, Response

PAGES_MAX = 2_000


@dataclass
class Form:
    method: str
    action: str
    #: The fields as a browser would send them if the visitor changed nothing.
    fields: dict[str, str] = field(default_factory=dict)
    options: dict[str, list[str]] = field(default_factory=dict)
    #: The fields into which a visitor cannot type any text.
    fixed: set[str] = field(default_factory=set)


class PageParser(HTMLParser):
    def __init__(self, url: str, html: str) -> None:
        super().__init__()
        self._url, self._select = url, ""
        self.links: list[str] = []
        self.forms: list[Form] = []
        self.feed(html)

    def handle_starttag(self, tag, attrs):
        given = dict(attrs)
        if tag == "a" and given["href"].startswith("/"):
            self.links.append(given["href"].partition("#")[0])
        elif tag == "form":
            self.forms.append(Form(given.get("method", "get"), given.get("action", self._url)))
        elif tag == "input" and "name" in given and (given.get("type") != "checkbox" or "checked" in given):
            self.forms[-1].fields[given["name"]] = given.get("value") or ""
            if given.get("type") in ("hidden", "datetime-local"):
                self.forms[-1].fixed.add(given["name"])
        elif tag == "select":
            self._select = given["name"]
            self.forms[-1].fixed.add(self._select)
        elif tag == "option":
            value = given.get("value") or ""
            self.forms[-1].options.setdefault(self._select, []).append(value)
            if "selected" in given or self._select not in self.forms[-1].fields:
                self.forms[-1].fields[self._select] = value


@dataclass(frozen=True)
class VisitedPage:
    answer: Response
    #: The URL of the page that links to this one.
    source: str
    forms: list[Form]


async def crawl(browser: Browser, *starts: str, searches: tuple[str, ...] = ()) -> dict[str, VisitedPage]:
    """Return each page that a visitor reaches.  `searches`: what the visitor types into each search form."""
    visited, waiting, searched = {}, [(each, "") for each in starts], set()
    while waiting:
        url, source = waiting.pop(0)
        if url in visited:
            continue
        assert len(visited) < PAGES_MAX, f"the links have no end: {url}"
        answer = await browser.get(url)
        page = PageParser(url, answer.html)
        visited[url] = VisitedPage(answer, source, page.forms)
        waiting += [(link, url) for link in page.links]
        for form in page.forms:
            if form.method == "get" and form.action not in searched:
                searched.add(form.action)
                typed = [name for name, value in form.fields.items() if not value and name not in form.fixed]
                queries = (form.fields | dict.fromkeys(typed, text) for text in searches)
                waiting += [(f"{form.action}?{urlencode(query)}", url) for query in queries]
    return visited
