"""No error ends the thread that stores a worker's reports."""

from unittest.mock import Mock

from coord_celery.reports import reporter

from tests.support.waiting import until


def test_reporter_goes_on_after_an_unexpected_error_and_logs_it_once(monkeypatch, caplog):
    monkeypatch.setattr(reporter, "TICK_S", 0.001)
    activity = Mock(sample=Mock(side_effect=RuntimeError))
    thread = reporter.Reporter(session=Mock(), membership=Mock(), activity=activity, batch=None, configuration=Mock())
    thread.start()
    try:
        until(lambda: activity.sample.call_count > 3, "it tries again")
    finally:
        thread.stop()
    assert sum("activity is not stored" in message for message in caplog.messages) == 1
