"""The page on embedded nodes does what it says.  The tests that it shows are run in `tests/plugin`."""

from pathlib import Path

from tests.docs.pages import reader

PAGE = Path(__file__).resolve().parents[2] / "docs" / "embedded.md"


def test_examples_run_in_order(tmp_path: Path):
    """The examples share one Python namespace."""
    elsewhere = {"/var/lib/app/coord": str(tmp_path / "coord"), "ttl=5s": "ttl=1m"}
    assert all(place in PAGE.read_text() for place in elsewhere)
    with reader(PAGE, "", tmp_path, elsewhere) as reading:
        reading.read()
