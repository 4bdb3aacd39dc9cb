"""Runs tests with other versions: `lowest` packages, `mwaa`, `pythons`, oldest `airflow`, `airflow-previous`, `airflow-celery`.

With `--short`, `lowest`, `pythons` and `airflow` run only the few tests that each build has time for.
"""

import shutil
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

from scripts import deps
from scripts.environment import ROOT, create, install
from scripts.pythons import at_most, find, supported

#: The exit code of pytest after Ctrl-C.
_INTERRUPTED = 2
QUICK = "not more and not slow"
PARALLEL = ["-n", "logical", "--maxprocesses", "8", "--dist", "loadgroup"]
#: The tests of a short run.  They use most of the packages, private names of Python and Celery, and a real worker.
SHORT_TESTS = [
    "tests/cli/test_main.py",
    "tests/client/test_client.py",
    "tests/client/test_dropped_client.py",
    "tests/client/blocking/test_thread_pools.py",
    "tests/client/runtime/test_running_work.py",
    "tests/server/monitoring/test_monitoring.py",
    "tests/storage/sqlite/test_migrate.py",
    "tests/coord_tooz/test_url.py",
    "tests/coord_celery/test_app.py",
    "tests/coord_celery/test_adapter.py",
    "tests/coord_celery/events/test_components.py",
    "tests/coord_celery/worker/test_worker.py",
]
#: These slow tests also run with the oldest Celery, because its releases start workers and their processes differently.
WAYS_TO_START_CELERY = "tests/coord_celery/worker/test_ways_to_start.py"
#: This longer test also runs with each Python, because their asyncio keeps its running task in different places.
ASYNCIO_IN_GREENLETS = "tests/coord_celery/events/test_handlers.py::test_async_handlers_work_in_a_monkey_patched_process"
#: Nodes on a database, and fencing in SQL, need SQLAlchemy 2.  This is the lowest release with which both work, and their tests.
SQLALCHEMY_2 = "sqlalchemy==2.0.43"
SQLALCHEMY_2_TESTS = [
    "tests/engines",
    "tests/fencing",
    "tests/storage/engine",
    "tests/released/test_released.py",
    "tests/test_architecture.py",
]
#: The tests of `CoordHook`, which works with older releases of Airflow than the rest of the provider:
#: docs/adr/0040-older-airflow.md.
HOOK_TESTS = [f"tests/coord_airflow/{name}.py" for name in ("test_connection", "test_hook", "locks/test_plain_task")]
#: These slow tests also run with older releases of Airflow, because they depend on how it loads DAGs and starts tasks.
SLOW_AIRFLOW_TESTS = [
    f"tests/coord_airflow/{name}.py" for name in ("test_testing_page", "deployment/test_stub", "locks/test_child_process")
]
#: The tests that need Airflow's providers for Celery and PostgreSQL.
CELERY_EXECUTOR_TESTS = [f"tests/coord_airflow/deployment/test_{name}.py" for name in ("celery_executor", "high_availability")]
#: The tests that are most affected by the packages of MWAA: the event loop, click and msgspec.
MWAA_TESTS = [
    "tests/cli/test_main.py",
    *(f"tests/cli/commands/test_{name}.py" for name in ("completion", "locks", "tls")),
    "tests/system/test_event_loop.py",
    *(f"tests/wire/test_{name}.py" for name in ("codec", "happy_eyeballs")),
    "tests/client/test_client.py",
    "tests/server/monitoring/test_monitoring.py",
    "tests/storage/sqlite/test_migrate.py",
    "tests/coord_celery/worker/test_worker.py::test_task_runs_under_a_lock_that_is_labelled_with_its_task_id",
]
MWAA_TOOLS = ["gevent", "hypothesis", "pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist"]
BUILD = ROOT / "build"
PINS = ROOT / "constraints"
#: Old packages have no builds for newer Pythons.  So the lowest packages and the oldest releases of Airflow run with this one.
OLDEST_PYTHON = supported()[0]
#: The newest Python in an image of Amazon MWAA.
MWAA_PYTHON = "3.12"
#: The newest Python that Airflow supports.  The Makefile has it, too.
AIRFLOW_PYTHON = "3.14"

#: The environments in which tests have failed.  The other environments are still tested.
_failed: list[str] = []


def _run_tests(environment: Path, marks: str, *arguments: str) -> None:
    command = [environment / "bin" / "python", "-m", "pytest", "-q", "-m", marks, *arguments]
    code = subprocess.run(command, cwd=ROOT, check=False).returncode
    if code == _INTERRUPTED:
        sys.exit(code)
    if code:
        _failed.append(str(environment.relative_to(ROOT)))


def _is_short() -> bool:
    return sys.argv[2:] == ["--short"]


def _chosen_tests() -> list[str]:
    """Return the arguments of pytest for `lowest` and `pythons`: by default, all quick tests."""
    return SHORT_TESTS if _is_short() else sys.argv[2:] or PARALLEL


def lowest() -> None:
    """Test the oldest packages and the oldest Python that pyproject.toml allows.  Further arguments replace the tests."""
    environment = BUILD / "lowest"
    shutil.rmtree(environment, ignore_errors=True)
    pip, uv = create(environment, at_most(OLDEST_PYTHON))
    subprocess.run([*pip, "uv"], check=True)
    subprocess.run([*uv, "--resolution", "lowest-direct", "--editable", f"{ROOT}[dev,redis]"], check=True)
    _run_tests(environment, QUICK, *(f"--ignore={tests}" for tests in SQLALCHEMY_2_TESTS), *_chosen_tests())
    if not sys.argv[2:]:
        subprocess.run([*uv, SQLALCHEMY_2], check=True)
        _run_tests(environment, QUICK, *SQLALCHEMY_2_TESTS)
        subprocess.run([*uv, "click!=8.2.0"], check=True)  # with this release, `celery worker` ignores `--beat`
        _run_tests(environment, "", *PARALLEL, WAYS_TO_START_CELERY)


def mwaa_pins() -> dict[str, dict[str, str]]:
    """Return, by the release of Airflow, which version of each package its image of Amazon MWAA allows."""
    table = tomllib.loads((PINS / "mwaa.toml").read_text())
    return {
        release: {package: versions[column] for package, versions in table.items() if versions[column]}
        for column, release in enumerate(table["apache-airflow"])
    }


def has_provider(release: str) -> bool:
    """Return whether this release of Airflow can have the extra `airflow`."""
    return tuple(map(int, release.split("."))) >= (3, 1)


def mwaa() -> None:
    """Install with pip under the pins of each image of Amazon MWAA, and test; a minute or two each.

    Further arguments: `RELEASE` tests one image.  `RELEASE CONSTRAINTS` takes the path or URL of a whole constraints file of any
    release instead, and also installs and tests that Airflow.
    """
    images, arguments = mwaa_pins(), sys.argv[2:]
    if len(arguments) == 1 and arguments[0] not in images:
        sys.exit(f"the known images are {', '.join(images)}; for another release, also name its constraints file")
    environment = BUILD / "mwaa"
    for release in arguments[:1] or images:
        print(f"Airflow {release}", flush=True)
        shutil.rmtree(environment, ignore_errors=True)
        pip, _ = create(environment, at_most(MWAA_PYTHON))
        if arguments[1:]:
            pins, tests = arguments[1], [*MWAA_TESTS, *HOOK_TESTS]
            wanted = [f"{ROOT}[console,redis{',airflow' if has_provider(release) else ''}]", f"apache-airflow=={release}"]
        else:
            # Airflow itself would need the pins of all its packages.
            pins, tests, wanted = str(environment / "pins.txt"), MWAA_TESTS, [f"{ROOT}[console,redis]"]
            Path(pins).write_text("".join(f"{package}=={version}\n" for package, version in images[release].items()))
        if subprocess.run([*pip, "--constraint", pins, "--editable", *wanted, *MWAA_TOOLS], check=False).returncode:
            sys.exit(f"coord cannot be installed under the constraints of Airflow {release}")
        _run_tests(environment, QUICK, *tests)


def pythons() -> None:
    """Test each supported Python; `--short`: only the newest.  Other arguments replace the tests."""
    versions = supported()[-1:] if _is_short() else supported()
    for version in versions:
        print(f"Python {version}", flush=True)
        environment = BUILD / f"python-{version}"
        install(environment, PINS / "dev.txt", "dev", python=find(version))
        _run_tests(environment, QUICK, *_chosen_tests())
        if not sys.argv[2:]:
            _run_tests(environment, "", ASYNCIO_IN_GREENLETS)


def airflow() -> None:
    """Run DAGs with the oldest supported Airflow.  Without `--short`, also run longer tests, and test the hook with Airflow 2."""
    oldest = BUILD / "airflow-oldest"
    python = at_most(OLDEST_PYTHON)
    install(oldest, PINS / "airflow-oldest.txt", "airflow,dev", ["--requirement", str(PINS / "airflow-oldest.in")], python)
    _run_tests(oldest, QUICK if _is_short() else "not slow", "tests/coord_airflow")
    if not _is_short():
        _run_tests(oldest, "slow", *SLOW_AIRFLOW_TESTS)
        install(BUILD / "airflow-2", PINS / "airflow-2.txt", "", ["--requirement", str(PINS / "airflow-2.in")], python)
        _run_tests(BUILD / "airflow-2", "", *HOOK_TESTS)


def airflow_previous() -> None:
    """Run DAGs with the minor release of Airflow before the newest one."""
    previous = BUILD / "airflow-previous"
    packages = ["--requirement", str(PINS / "airflow-previous.in")]
    install(previous, PINS / "airflow-previous.txt", "airflow,dev", packages, at_most(AIRFLOW_PYTHON))
    _run_tests(previous, "not slow", "tests/coord_airflow")
    _run_tests(previous, "slow", *SLOW_AIRFLOW_TESTS)


def airflow_celery() -> None:
    """Test with the CeleryExecutor, Redis and PostgreSQL, also with two schedulers and two triggerers; a quarter of an hour."""
    deps.install(deps.QUICK | deps.POSTGRESQL)
    providers = ["--requirement", str(PINS / "airflow-celery.in")]
    install(BUILD / "airflow-celery", PINS / "airflow-celery.txt", "airflow,dev", providers, at_most(AIRFLOW_PYTHON))
    _run_tests(BUILD / "airflow-celery", "slow", "--capture=no", *CELERY_EXECUTOR_TESTS, *sys.argv[2:])


if __name__ == "__main__":
    signal.signal(signal.SIGINT, lambda *_: None)  # After Ctrl-C, pytest still stops its servers, and prints what has failed.
    commands = {
        "lowest": lowest,
        "mwaa": mwaa,
        "pythons": pythons,
        "airflow": airflow,
        "airflow-previous": airflow_previous,
        "airflow-celery": airflow_celery,
    }
    commands[sys.argv[1]]()
    sys.exit(f"tests have failed in {', '.join(_failed)}" if _failed else 0)
