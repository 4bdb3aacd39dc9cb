"""Links in pages, docstrings and messages point to files and headings that exist."""

import functools
import re
from pathlib import Path

import pytest

from tests.docs.sources import BLOCK, PAGES, ROOT

#: Patterns for the forms of a link: inline, with a definition elsewhere, and in HTML.
LINKS = (r"\]\(<?([^)\s>]+)[^)]*\)", r"^ *\[[^\]]+\]: *<?([^\s>]+)", r"\b(?:href|src)=[\"']([^\"']+)")
#: Folders whose docstrings and messages may name a page.
SOURCES = ("bench", "coord_core", "examples", "integrations", "migrations")


def text_of(page: Path) -> str:
    """Return a page without its blocks of code."""
    return BLOCK.sub("", page.read_text())


@functools.cache
def anchors_of(page: Path) -> set[str]:
    titles = re.findall(r"^#+ (.+)$", text_of(page), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


def is_dead(link: str, page: Path) -> bool:
    """Return whether a link's target is missing.  Links to other hosts are not checked."""
    path, _, anchor = link.partition("#")
    target = (page.parent / path).resolve() if path else page
    return "://" not in link and (not target.exists() or (bool(anchor) and anchor not in anchors_of(target)))


def dead_links(page: Path) -> list[str]:
    """Return the links of a page that lead nowhere, and the names of links that have no definition."""
    text = text_of(page)
    links = [link for form in LINKS for link in re.findall(form, text, re.MULTILINE)]
    prose = re.sub(r"`[^`]+`", "", text)
    defined = {name.lower() for name in re.findall(r"^ *\[([^\]]+)\]:", prose, re.MULTILINE)}
    named = [name or title for title, name in re.findall(r"\[([^\[\]]+)\]\[([^\[\]]*)\]", prose)]
    return [link for link in links if is_dead(link, page)] + [name for name in named if name.lower() not in defined]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_page_has_no_dead_links(page: Path):
    assert dead_links(page) == []


def test_doc_links_in_source_files_are_not_dead():
    """In docstrings, `--help` and messages: `docs/running.md#monitoring`."""
    files = [ROOT / "Makefile", *ROOT.glob("*.toml"), *(file for folder in SOURCES for file in (ROOT / folder).rglob("*.py"))]
    lines = "\n".join(line for file in files for line in file.read_text().splitlines() if ".md" in line)
    named = {*re.findall(r"(?<![\w/<.])(?:\w+/)+[\w.-]+\.md(?:#[\w-]+)?", lines)}
    assert {link for link in named if is_dead(link, ROOT / "README.md")} == set()


def test_dead_links_of_every_form_are_found(tmp_path: Path):
    page = tmp_path / "page.md"
    page.write_text(
        "# Here\n[a](#here) [a](https://example.org/x) [a](no.md) [a](no.md 'title') ![a](no.png) [a](#nowhere)\n"
        "[a][ok] [a][no] [no][] `a[0][1]`\n\n[ok]: #here\n[other]: no.txt\n\n<img src='no.svg'> <a href='no.html'>a</a>\n"
    )
    found = ["no.md", "no.md", "no.png", "#nowhere", "no.txt", "no.svg", "no.html", "no", "no"]
    assert dead_links(page) == found
