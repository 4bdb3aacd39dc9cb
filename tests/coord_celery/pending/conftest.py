import pytest
from coord_celery.pending import dispatcher, probes


@pytest.fixture
def impatient(monkeypatch):
    """Return a function after which dispatchers take each message that is on its way for late."""

    def impatient():
        for module in (dispatcher, probes):
            monkeypatch.setattr(module, "LOST_S", -1)

    return impatient
