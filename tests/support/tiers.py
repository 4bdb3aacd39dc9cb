"""Sorts the tests into tiers, and keeps the quick tier quick.  pyproject.toml loads this module as a plugin of pytest.

    quick   no marker, or `smoke`   make test, for the folders in `BASIC` of the Makefile; make test-commit, for the others
    more    `more`                  make test-more
    slow    `slow`                  make test-slow, nightly
    search  `search`                make test-search, nightly

`pytest` without a path and without `-m` runs the quick tier, because all tiers together take hours.

The rule: a quick test starts no interpreter, because that costs as much as fifty other tests.  Only fixtures that several tests
share may do so, and the few `smoke` tests.
"""

import os
import sys
from collections import Counter
from collections.abc import Generator
from typing import Any

import pytest

from tests.support.databases.selected_engine import VARIABLE as ENGINE

_QUICK = "not more and not slow"
#: Whether this module has chosen the quick tier for this run.
_IS_DEFAULT_TIER = pytest.StashKey[bool]()

#: This environment's programs that start an interpreter.
_PROGRAMS = [os.path.join(os.path.dirname(sys.executable), name) for name in ("python", "coord", "celery", "airflow")]

#: The commands by which the running test has started an interpreter.
_started: list[str] = []


def more(*values: Any, **options: Any) -> Any:
    """Return a variant of a test for `make test-more`."""
    return pytest.param(*values, marks=pytest.mark.more, **options)


def slow(*values: Any, **options: Any) -> Any:
    """Return a variant of a test that runs nightly."""
    return pytest.param(*values, marks=pytest.mark.slow, **options)


def _is_quick(test: pytest.Item) -> bool:
    return not any(map(test.get_closest_marker, ("more", "slow")))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark searches as `slow`, and the variants that `quick(number, more=number)` leaves to a later tier."""
    seen: Counter[tuple[str, str]] = Counter()
    for item in items:
        if item.get_closest_marker("search"):
            item.add_marker(pytest.mark.slow)
        if (limits := item.get_closest_marker("quick")) and not item.get_closest_marker("slow"):
            _limit_variant(item, seen, *limits.args, **limits.kwargs)


def _limit_variant(item: pytest.Item, seen: Counter[tuple[str, str]], quick: int, more: int = sys.maxsize) -> None:
    test = item.nodeid.partition("[")[0]
    if _is_quick(item) and seen[test, "quick"] < quick:
        seen[test, "quick"] += 1
    else:
        seen[test, "more"] += 1
        item.add_marker(pytest.mark.more if seen[test, "more"] <= more else pytest.mark.slow)


def pytest_configure(config: pytest.Config) -> None:
    has_path = config.args_source is pytest.Config.ArgsSource.ARGS
    if not has_path and not config.option.markexpr:
        config.option.markexpr = _QUICK
        config.stash[_IS_DEFAULT_TIER] = True
    # On an engine, whichever test comes first starts the database for all others.
    if not os.environ.get(ENGINE):
        sys.addaudithook(_record_interpreter)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if _IS_DEFAULT_TIER in config.stash:
        terminalreporter.line("Left out: the tests marked `more` or `slow`.  Name a path, or choose a tier with -m, to run them.")


def _record_interpreter(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "subprocess.Popen":
        words = arguments[1]
        command = " ".join(map(str, words)) if isinstance(words, list | tuple) else str(words)
        if any(program in command for program in _PROGRAMS):
            _started.append(command)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any]) -> Generator[None, object, object]:
    """Do not charge a test with what a shared fixture starts."""
    before = len(_started)
    try:
        return (yield)
    finally:
        if fixturedef.scope != "function":
            del _started[before:]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    _started.clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    result = yield
    if _started and _is_quick(item) and not item.get_closest_marker("smoke"):
        advice = "run the code in the test's process, use a shared fixture, or mark the test as `more`"
        pytest.fail(f"a quick test may not start an interpreter: {advice}\nit has started: {_started[0][:200]}", pytrace=False)
    return result
