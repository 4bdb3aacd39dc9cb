"""Writes the pages of the site's reference into a folder, for `make docs`: `FOLDER`.

The pages for Python only name what `docs/reference.toml` lists.  mkdocstrings fills in signatures and docstrings.
"""

import itertools
import json
import sys
from collections.abc import Iterator
from pathlib import Path

from scripts import command_reference
from scripts.docstrings import methods
from scripts.public_api import Page, find, pages

_COMMANDS = "Command line"
_INTRODUCTIONS = {
    "Python": "The blocking client. Import these names from `coord_core`, unless an entry names another module.",
    "asyncio": "The same client for asyncio. Results and errors are those of the blocking client.",
    "Celery": "The Celery plugin. Import these names from `coord_celery`, unless an entry names another module.",
    "Airflow": "The Airflow provider. Each entry names its module.",
    _COMMANDS: "The same text as `--help`. [The guide](../guide/command-line.md) explains the output and the exit codes.",
}
#: Each result of a search would appear twice with the pages for asyncio.
_NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n\n"


def files() -> dict[str, str]:
    """Return the text of each file, by its path in the folder."""
    entries = [(page.section, page.title, _python_page(page), _links_to_names(page)) for page in pages()]
    entries += [(_COMMANDS, page.title, page.text, page.summary) for page in command_reference.pages()]
    found, index, menu = {}, ["# Reference\n"], ["- [Overview](README.md)"]
    for section, group in itertools.groupby(entries, key=lambda entry: entry[0]):
        index.append(f"\n## {section}\n\n{_INTRODUCTIONS[section]}\n\n| page | contents |\n|---|---|")
        menu.append(f"- {section}")
        for _, title, text, contents in group:
            file = f"{section}/{title}.md".lower().replace(" ", "-")
            found[file] = text
            index.append(f"| [{title}]({file}) | {contents} |")
            menu.append(f"    - [{title}]({file})")
    return found | {"README.md": "\n".join(index) + "\n", "SUMMARY.md": _NOT_SEARCHED + "\n".join(menu) + "\n"}


def _links_to_names(page: Page) -> str:
    return ", ".join(f"[`{path.rpartition('.')[2]}`][{path}]" for path in page.names)


def _python_page(page: Page) -> str:
    title = page.title if page.section == "Python" else f"{page.title} ({page.section})"
    parts = [f"# {title}", f"[The manual](../../../{page.guide}) explains how to use these names."]
    parts += (part for path, members in page.names.items() for part in _entry(path, members))
    return (_NOT_SEARCHED if page.section == "asyncio" else "") + "\n\n".join(parts) + "\n"


def _entry(path: str, members: list[str]) -> Iterator[str]:
    name = path.rpartition(".")[2]
    is_error = find(path).is_class and any(base.name == "CoordError" for base in find(path).mro())
    yield _directive(path, merge_init_into_class="__init__" in members, show_bases=is_error)
    for method in methods(path, members):
        yield _directive(f"{path}.{method}", heading=f"{name}.{method}", toc_label=method, heading_level=3)


def _directive(path: str, **options: object) -> str:
    return f"::: {path}\n    options: {json.dumps(options)}"


if __name__ == "__main__":
    for name, text in files().items():
        file = Path(sys.argv[1], name)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
