"""Copies the files of examples/http into the pages that show them.

A page shows a file in a block with its name, such as ```js title="lock.mjs".  So it needs no generator to be read.
"""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
FILES = ROOT / "examples" / "http"
PAGES = (ROOT / "docs" / "http.md", ROOT / "docs" / "http-programs.md")
BLOCK = re.compile(r'^(```\w+ title="([^"]+)"\n).*?^```$', re.MULTILINE | re.DOTALL)


def updated(page: Path) -> str:
    """Return the page with the current text of each file."""
    return BLOCK.sub(lambda block: f"{block[1]}{(FILES / block[2]).read_text()}```", page.read_text())


if __name__ == "__main__":
    for page in PAGES:
        page.write_text(updated(page))
