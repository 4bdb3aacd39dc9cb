"""No error ends the thread that stores a worker's reports, and no wait for the cluster hides a freeze."""

import threading
from unittest.mock import Mock

from coord_celery.watching.reports import reporter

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


def test_freeze_is_noticed_while_a_report_waits_for_the_cluster(monkeypatch):
    clock = Mock(monotonic=Mock(return_value=0))
    monkeypatch.setattr(reporter, "time", clock)
    monkeypatch.setattr(reporter, "TICK_S", 0.001)
    answered = threading.Event()
    membership = Mock(update=Mock(side_effect=answered.wait))
    activity = Mock(sample=dict)
    thread = reporter.Reporter(session=Mock(), membership=membership, activity=activity, batch=None, configuration=Mock())
    thread.start()
    try:
        until(lambda: membership.update.called and activity.woke.called, "a report waits")
        clock.monotonic.return_value = 15
        until(lambda: any(call.args[0] > 14 for call in activity.woke.call_args_list), "the freeze is noticed")
    finally:
        answered.set()
        thread.stop()
