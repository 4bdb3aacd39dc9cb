import pytest
from celery import _state

from tests.coord_celery.workflows.bench import Bench


@pytest.fixture
def bench(app, monkeypatch):
    # Make the app current, as in a worker.
    monkeypatch.setattr(_state._tls, "current_app", app)
    return Bench(app)


@pytest.fixture
def polling(app, tmp_path):
    """A result backend whose chords are polled by `celery.chord_unlock`, as those of databases are."""
    app.conf.result_backend = f"file://{tmp_path}"
    app.backend_cls = None
