"""A duration means the same wherever it is written."""

import pytest
from celery import Celery
from coord_celery.config.settings import Settings
from hypothesis import example, given, settings
from hypothesis import strategies as st
from starlette.requests import Request

from coord_core.cli import main
from coord_core.cli.durations import DURATION, duration_for_scripts
from coord_core.client.url import parse_url
from coord_core.config.load import read_settings
from coord_core.console.api.endpoints import _parse_options
from coord_core.console.api.holding import AcquireOptions
from coord_core.text import parse_duration, show_duration

UNITS = {"h": 3600, "m": 60, "s": 1, "ms": 0.001}


def in_http(text):
    return _parse_options(Request({"type": "http", "query_string": f"ttl={text}".encode()}), AcquireOptions).ttl


def in_environment(text):
    config, _, faults = read_settings(environ={"COORD_LIMITS__HANDSHAKE_TIMEOUT": text})
    if faults := [fault for fault in faults if "HANDSHAKE" in fault]:
        raise ValueError(faults[0])
    return config.limits.handshake_timeout_ms / 1000


def in_celery(text):
    app = Celery(set_as_current=False)
    app.conf.update(coord_url="coord://127.0.0.1", coord_session_ttl=text)
    return Settings.read(app).cluster.ttl_ms / 1000


PLACES = [
    lambda text: DURATION.convert(text, None, None),
    lambda text: parse_url(f"coord://127.0.0.1?ttl={text}").ttl_ms / 1000,
    lambda text: parse_url(f"coord+embedded:///n?timeout={text}").timeout_ms / 1000,
    in_environment,
    in_http,
    in_celery,
]


@st.composite
def durations(draw):
    parts = draw(st.lists(st.tuples(st.sampled_from([1, 1.5, 2, 7]), st.sampled_from("hms")), min_size=1, max_size=3))
    return "".join(f"{number}{unit}" for number, unit in parts), sum(number * UNITS[unit] for number, unit in parts)


@settings(max_examples=25, deadline=None)
@given(durations() | st.integers(1, 99).map(lambda number: (str(number), number)))
@example(("1h30m", 5400))
@example(("65", 65))
@example(("1d", 86400))
@example(("1S500MS", 1.5))
def test_duration_means_the_same_everywhere(case):
    text, seconds = case
    assert [read(text) for read in PLACES] == [seconds] * len(PLACES)


@pytest.mark.parametrize("text", ["soon", "1h30", "s", "1,5s", "5w", "9" * 400 + "s"], ids=lambda text: text[:5])
def test_invalid_duration_is_refused_everywhere_with_an_example(text):
    for read in PLACES:
        with pytest.raises(Exception, match="such as"):
            read(text)


@pytest.mark.parametrize("seconds", [0.4, 12, 185, 7800])
def test_duration_that_coord_prints_for_scripts_can_be_parsed(seconds):
    assert parse_duration(duration_for_scripts(seconds)) == seconds


@pytest.mark.parametrize(
    ("words", "seconds"),
    [([], 10), (["--url", "coord://127.0.0.1?timeout=1m"], 60), (["--url", "coord://127.0.0.1?timeout=1m", "--timeout", "3"], 3)],
)
def test_command_line_keeps_the_timeout_of_the_url(words, seconds, monkeypatch):
    monkeypatch.delenv("COORD_URL", raising=False)
    with main.coord.make_context("coord", [*words, "status"]) as context:
        context.invoke(main.coord.callback, **context.params)
        assert context.obj.timeout == seconds


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (-5, "0 seconds"),
        (0, "0 seconds"),
        (0.012, "12 milliseconds"),
        (0.9996, "1 second"),
        (1.54, "1.5 seconds"),
        (12.3, "12 seconds"),
        (59.6, "1 minute"),
        (185, "3 minutes and 5 seconds"),
        (7_140, "1 hour and 59 minutes"),
        (400 * 86_400 + 3_700, "400 days and 1 hour"),
        (8_000 * 365 * 86_400, "more than 100 years"),
        (float("inf"), "more than 100 years"),
    ],
)
def test_duration_is_shown_precisely_enough(seconds, text):
    assert show_duration(seconds) == text
