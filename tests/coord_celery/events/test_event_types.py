"""The warning or error for a handler whose event type is a mistake."""

import re
from pathlib import Path
from unittest import mock

import celery
import pytest
from coord_celery import on_event
from coord_celery.events import handlers
from coord_celery.events.receiver import TopicReceiver
from hypothesis import given
from hypothesis import strategies as st

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

TYPES = st.sampled_from(["task-received", "task-started", "task-succeeded", "task-failed", "task-revoked", "worker-offline"])


def warning_for(event_type):
    with mock.patch.object(handlers, "_registrations", {}), mock.patch("logging.Logger.warning") as warning:
        on_event(event_type, group="alarm")(print)
        [group] = handlers.registered()
    assert group.handlers[0].attempts == {event_type: 5}
    return "".join(call.args[0] % call.args[1:] for call in warning.call_args_list)


@pytest.mark.parametrize(
    ("event_type", "hint"),
    [
        *[(each, "'task-failed'") for each in ("task-failure", "task_failure", "TaskFailed", "failed", "FAILURE", "tasks-failed")],
        *[(each, "'task-succeeded'") for each in ("task-success", "task-sucess", "task-succeed", "task-postrun")],
        *[(each, "never reaches the topic") for each in ("task_sent", "heartbeat_sent")],
        ("task-fialed", "'task-failed'"),
        ("task-recieved", "'task-received'"),
        ("task-retry", "'task-retried'"),
        ("task-prerun", "'task-started'"),
        ("task-canceled", "'task-cancelled'"),
        ("worker_ready", "'worker-online'"),
        ("worker-shutdown", "'worker-offline'"),
        ("coord_gap", "'coord-gap'"),
    ],
)
def test_mistaken_type_gets_a_hint(event_type, hint):
    assert hint in warning_for(event_type)


@pytest.mark.parametrize(
    "event_type", ["task-*", "task.#", "*-failed", "task-failed,task-revoked", "task-sent", "worker-heartbeat"]
)
def test_type_that_no_event_can_have_is_refused(event_type):
    with pytest.raises(ValueError, match=r"without patterns|never reaches the topic"):
        on_event("task-failed", event_type, group="alarm")


def test_own_types_are_silent():
    words = "progress finished-upload failed-upload restarted retrieved reserved removed mailed stalled seen stats saved updated"
    types = ["*", "coord-gap", "order-failed", "test-failed", "worker-stats", *(f"task-{word}" for word in words.split())]
    assert list(filter(warning_for, types)) == []


def test_types_that_a_worker_records_are_silent():
    source = "".join(path.read_text() for path in Path(celery.__file__).with_name("worker").rglob("*.py"))
    types = set(re.findall(r"'((?:task|worker)-[a-z-]+)'", source))
    assert list(filter(warning_for, types - {"worker-heartbeat"})) == []


@given(TYPES, st.sampled_from(["_", ".", " ", ":", ""]), st.sampled_from([str.lower, str.upper, str.title]))
def test_other_case_or_separator_names_the_type(event_type, separator, case):
    assert repr(event_type) in warning_for(case(event_type).replace("-", separator))


@given(TYPES, st.integers(-5, -2), st.sampled_from(["{0}", "{0}{0}{1}", "{1}{0}", "x{1}"]))
def test_typo_names_the_type(event_type, index, edit):
    end = event_type[index:]
    typo = event_type[:index] + edit.format(*end) + end[2:]
    assert typo == event_type or repr(event_type) in warning_for(typo)


@given(st.text(st.characters(exclude_characters="*#?|,")).filter(lambda text: text not in ("task-sent", "worker-heartbeat")))
def test_any_other_text_can_be_registered(event_type):
    warning_for(event_type)


def test_receiver_checks_the_types_of_its_handlers(caplog):
    app = celery.Celery(broker="memory://", set_as_current=False)
    TopicReceiver(handlers={"task-failure": print, "*": print, None: print}, app=app)
    [warning] = caplog.messages
    assert "'task-failed'" in warning
