"""Keeps the secret arguments of tasks off the pages.  The key of a task has its arguments as `name=JSON`, and is part of paths.

This protects screens and screenshots.  It is no access control: with the same access token, `coord locks ls` shows the whole path.
"""

import json
import re
from collections.abc import Collection

MASKED = "***"

_decode = json.JSONDecoder().raw_decode


class Mask:
    """Replaces the values of the arguments with these names."""

    def __init__(self, names: Collection[str] = ()) -> None:
        self._pattern = re.compile(rf"(?<![\w?&-])(?:{'|'.join(map(re.escape, sorted(names)))})=") if names else None

    def __call__(self, text: str) -> str:
        if self._pattern is None or "=" not in text:
            return text
        parts, end = list[str](), 0
        while found := self._pattern.search(text, end):
            parts += text[end : found.end()], MASKED
            end = _end_of_value(text, found.end())
        return "".join(parts) + text[end:]


def _end_of_value(text: str, start: int) -> int:
    """If the value is no JSON, because it is cut or quoted once more, all that follows may belong to it."""
    if text.startswith(MASKED, start):  # a text can be masked twice
        return start + len(MASKED)
    try:
        return _decode(text, start)[1]
    except ValueError, RecursionError:
        return len(text)
