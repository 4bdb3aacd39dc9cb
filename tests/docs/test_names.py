"""Every name that a page puts between backticks or into a block exists.

A false alarm?  Put the name into `ELSEWHERE` in names.py.
"""

from pathlib import Path

import pytest

from tests.docs.names import ELSEWHERE, wrong_names
from tests.docs.sources import PAGES, ROOT

# One process runs all, because it takes seconds to index the sources.
pytestmark = pytest.mark.xdist_group("names in the docs")

INVENTED = """
# Page

`coord_core/replica/nowhere.py`, `client/nowhere.py`, `tests/docs/test_names.py::test_nothing`, `bench/nothing`,
`coord_core.errors.LostLock`, `coord_core.nothing.Lock`, `DistributedTopic.announce`, `client.padlock(...)`,
`client.lock(path, reentry=True)`, `LostLock`, `coord lock --patience`, `coord locks ls|shatter`, `--patience`,
`celery -A shop coord locks shatter`, `storage.lowest_bytes`, `coord_address`, `coord_raft_mood`, `COORD_MOOD`,
`make coffee`, `make sim MOOD=1`, `python -m bench.mood`.

```console
$ sudo -u coord /opt/coord/bin/coord server --mood good    # until Ctrl-C
```

```python
from coord_core import Padlock
```

```toml
name = "n1"
[tls]
mood = "good"
[worker]
role = "use"
moods = ["good"]
```
"""


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_docs_mention_only_identifiers_that_exist(page: Path):
    found = wrong_names(page.read_text(), page.parent)
    assert not found, ", ".join(found)


def test_nonexistent_names_in_a_page_are_reported(tmp_path: Path):
    page = tmp_path / "page.md"
    page.write_text(INVENTED)
    assert wrong_names(page.read_text(), page.parent) == [
        "--patience",
        "COORD_MOOD",
        "DistributedTopic.announce",
        "LostLock",
        "bench/nothing",
        "celery -A shop coord ... shatter",
        "client.padlock",
        "client/nowhere.py",
        "coord ... --mood",
        "coord ... --patience",
        "coord ... shatter",
        "coord_address",
        "coord_core.Padlock",
        "coord_core.errors.LostLock",
        "coord_core.nothing",
        "coord_core/replica/nowhere.py",
        "coord_raft_mood",
        "lock(reentry=)",
        "lowest_bytes",
        "make MOOD",
        "make coffee",
        "python -m bench.mood",
        "storage.lowest_bytes",
        "test_nothing",
        "tests/docs/test_names.py::test_nothing",
        "tls.mood",
        "worker.moods",
    ]


def test_every_allowlisted_name_is_still_used_by_a_page():
    pages = "\n".join(page.read_text() for page in PAGES)
    assert {name for name in ELSEWHERE if name not in pages} == set()
