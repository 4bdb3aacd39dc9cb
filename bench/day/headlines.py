"""Looks at the console's first page as often as an open browser does, and records each look in the journal."""

import html
import re
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, OpenerDirector, ProxyHandler, build_opener

from bench.compare import REFRESH_S
from bench.day.journal import Look, append

_TIMEOUT_S = 30
# The words of a green headline differ between releases.  The class that gives it its colour does not.
_HEADLINE = re.compile(r'<section class="headline (?P<level>\w+)".*?<h1[^>]*>(?P<text>.*?)</h1>', re.DOTALL)
_LISTED_WARNING = re.compile(r'<li>\s*<svg class="icon (?:warning|error)".*?</svg>(.*?)</[ab]>', re.DOTALL)


def read_page(page: str, *, at_s: float) -> Look:
    headline = _HEADLINE.search(page)
    if headline is None:
        return Look(at_s, level="error", headline="The page has no headline")
    warnings = tuple(_text_of(markup) for markup in _LISTED_WARNING.findall(page))
    return Look(at_s, level=headline["level"], headline=_text_of(headline["text"]), warnings=warnings)


@contextmanager
def watching(console_url: str, *, login: str, journal_path: Path) -> Iterator[None]:
    browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())
    browser.open(f"{console_url}login", data=urlencode({"token": login}).encode(), timeout=_TIMEOUT_S).close()
    stopped = threading.Event()

    def watch() -> None:
        while not stopped.wait(REFRESH_S):
            append(_look(browser, console_url), journal_path)

    with ThreadPoolExecutor(max_workers=1) as executor:
        watcher = executor.submit(watch)
        try:
            yield
        finally:
            stopped.set()
        watcher.result()


def _look(browser: OpenerDirector, console_url: str) -> Look:
    try:
        with browser.open(console_url, timeout=_TIMEOUT_S) as response:
            return read_page(response.read().decode(), at_s=time.time())
    except OSError as error:
        return Look(time.time(), level="error", headline=f"The page did not load: {error}")


def _text_of(markup: str) -> str:
    return " ".join(html.unescape(re.sub(r"<[^>]+>", "", markup)).split())
