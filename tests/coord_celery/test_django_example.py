"""The Django project in examples/ works as its page says."""

import shutil
import socket
from pathlib import Path

import pytest

from tests.docs.pages import blocks_of, reader
from tests.support.databases.fencing_servers import redis_server

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = ROOT / "examples" / "django"
PAGE = ROOT / "integrations" / "celery" / "django.md"
BLOCKS = blocks_of(PAGE.read_text())


def test_page_shows_the_code_of_the_example():
    source = "".join(path.read_text() for path in EXAMPLE.rglob("*.py"))
    assert [block.text for block in BLOCKS if block.language == "python" and block.text not in source] == []


@pytest.mark.more
@pytest.mark.needs("curl")
def test_commands_in_the_django_guide_work(tmp_path, monkeypatch, cluster):
    """With the tests' cluster in place of `coord dev`."""
    shutil.copytree(EXAMPLE, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("db.sqlite3"))
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    elsewhere = {
        "coord dev --port 7401    # until Ctrl-C": "true",
        "runserver": "runserver --noreload",
        "127.0.0.1:8000": f"127.0.0.1:{port}",
    }
    with redis_server() as redis:
        monkeypatch.setenv("CELERY_BROKER_URL", f"redis+socket://{redis}")
        monkeypatch.setenv("PYTHONUNBUFFERED", "1")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        with reader(PAGE, cluster.url.rstrip("/"), tmp_path, elsewhere) as reading:
            for block in BLOCKS:
                if block.language == "console":
                    reading.do(block)
