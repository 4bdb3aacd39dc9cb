"""Pytest hooks and fixtures for all tests.  `tests/support/tiers.py` decides which tests run when."""

import faulthandler
import gc
import itertools
import logging
import os
import signal
from collections.abc import Callable, Generator, Iterator
from importlib.util import find_spec
from typing import TYPE_CHECKING

import pytest
from _pytest.faulthandler import fault_handler_stderr_fd_key
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture.providers import HypothesisProvider
from hypothesis.internal.constants_ast import Constants

from tests.support.databases.left_out import reason_for
from tests.support.databases.selected_engine import VARIABLE as ENGINE
from tests.support.programs import program

if TYPE_CHECKING:
    from tests.support.databases.servers import Etcd, MariaDB, PostgreSQL
    from tests.support.dev_cluster import Dev

_namespaces = itertools.count()

# Airflow has an environment of its own: `.venv-airflow`.
collect_ignore = [] if find_spec("airflow") else ["coord_airflow"]

# Hypothesis draws the same examples in each run, unless `--hypothesis-profile search` is given.  It has no time limits, because
# the time of an example depends on the machine.
_UNTIMED = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow], "print_blob": True}
settings.register_profile("search", derandomize=False, max_examples=1000, **_UNTIMED)
settings.register_profile("repeatable", derandomize=True, database=None, **_UNTIMED)
settings.load_profile("repeatable")

# A shell's background jobs and nohup ignore these signals, and every process that a test starts would inherit that.  Handlers are
# not inherited.
for _ignored in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
    if signal.getsignal(_ignored) is signal.SIG_IGN:
        signal.signal(_ignored, lambda *_: None)

#: `timeout` in pyproject.toml ends a test that hangs, but not a fixture that then hangs too, for example because it waits for a
#: thread of that test.  So a process that spends this time on one test, or more than the test's own `timeout`, prints its stacks
#: and exits.
TEST_S_MAX, FIXTURES_S_MAX = 400, 60


@pytest.hookimpl(trylast=True)
def pytest_configure() -> None:
    """Keep Hypothesis from drawing the constants of imported modules: they depend on the tests that this process has run before.

    Hypothesis has no setting for this.
    """
    if settings.default.derandomize:
        HypothesisProvider._local_constants = Constants()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Tests that share a module's fixture run in one process.  Otherwise every process would start a cluster.

    Tests of RabbitMQ get their marker.  On an engine, some tests are left out.
    """
    for item in items:
        if isinstance(item, pytest.Function) and item.get_closest_marker("xdist_group") is None and _has_module_fixture(item):
            item.add_marker(pytest.mark.xdist_group(item.module.__name__))
        if _names_rabbitmq(item):
            item.add_marker(pytest.mark.rabbitmq)
        fixtures = getattr(item, "fixturenames", ())
        if os.environ.get(ENGINE) and (reason := reason_for(item.nodeid, fixtures)):
            item.add_marker(pytest.mark.skip(f"not on an engine: {reason}"))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exclude the collected tests from garbage collection.  With all of them, each collection would take a quarter of a second.

    So no test may call `gc.unfreeze`: it would slow down all tests after it.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Look for the programs of the marker `needs`, before any fixture starts."""
    for marker in item.iter_markers("needs"):
        for name in marker.args:
            program(name)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, object, object]:
    """Fail a test that leaves the garbage collector off.  Otherwise a later one fails, in whichever process they both run."""
    try:
        return (yield)
    finally:
        if not gc.isenabled():
            gc.enable()
            pytest.fail("the test has left the garbage collector off")


def _names_rabbitmq(test: pytest.Item) -> bool:
    """Whether the test's id, a fixture or a parameter names RabbitMQ.  A parameter can select the server while the test runs."""
    words = [test.nodeid, *getattr(test, "fixturenames", ())]
    if hasattr(test, "callspec"):
        words += [value for value in test.callspec.params.values() if isinstance(value, str)]
    return any("rabbitmq" in word for word in words)


def _has_module_fixture(test: pytest.Function) -> bool:
    """Whether a test uses a module-scoped fixture.  Pytest's own, such as for `setup_module`, start with `_` and do not count."""
    found = test._fixtureinfo.name2fixturedefs
    return any(each[-1].scope == "module" for name, each in found.items() if not name.startswith("_"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    marker = item.get_closest_marker("timeout")
    _start_hang_timer(TEST_S_MAX if marker is None else max(TEST_S_MAX, marker.args[0] + FIXTURES_S_MAX), item)
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()


@pytest.hookimpl(trylast=True)
def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> None:
    """Restart the hang timer after a failure, because pytest cancels it in case a debugger starts."""
    if isinstance(node, pytest.Item) and not node.config.getoption("usepdb"):
        _start_hang_timer(FIXTURES_S_MAX, node)


def _start_hang_timer(seconds: float, item: pytest.Item) -> None:
    faulthandler.dump_traceback_later(seconds, exit=True, file=item.config.stash[fault_handler_stderr_fd_key])


@pytest.fixture(autouse=True)
def restore_logging() -> Iterator[None]:
    """Restore the logging configuration, which a command that runs in this process changes."""
    root, coord = logging.getLogger(), logging.getLogger("coord")
    before = root.level, list(root.handlers), coord.level
    yield
    root.setLevel(before[0])
    root.handlers[:] = before[1]
    coord.setLevel(before[2])


@pytest.fixture(scope="session")
def postgresql_server() -> Iterator[PostgreSQL]:
    """One PostgreSQL for all tests of this process.  Each takes a schema of its own with `new_schema`."""
    from tests.support.databases.servers import postgresql

    with postgresql() as server:
        yield server


@pytest.fixture(scope="session")
def mariadb_server() -> Iterator[MariaDB]:
    from tests.support.databases.servers import mariadb

    with mariadb() as server:
        yield server


@pytest.fixture(scope="session")
def etcd_server() -> Iterator[Etcd]:
    from tests.support.databases.servers import etcd

    with etcd() as server:
        yield server


@pytest.fixture(scope="session")
def shared_cluster() -> Iterator[Dev]:
    """One node for all tests of this process that leave it running.  It has no peers, so a stall causes no election."""
    from tests.support.dev_cluster import CALM_COORD, Dev

    dev = Dev("--nodes", "1", command=CALM_COORD)
    yield dev
    assert dev.stop() == 0


@pytest.fixture
def cluster(shared_cluster: Dev) -> Dev:
    """The shared cluster, with a namespace for this test alone."""
    return shared_cluster.within(f"t{next(_namespaces)}")


@pytest.fixture
def start_dev() -> Iterator[Callable[..., Dev]]:
    """Start clusters for this test alone, with options of `coord dev`."""
    from tests.support.dev_cluster import Dev

    started: list[Dev] = []

    def start(*options: str) -> Dev:
        started.append(Dev(*options))
        return started[-1]

    yield start
    for dev in started:
        dev.stop()
