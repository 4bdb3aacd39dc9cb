"""Tests databases and RabbitMQ 4 from conda-forge, and failovers of Patroni."""

import argparse
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from scripts.environment import ROOT, install, install_from_conda_forge

BUILD = ROOT / "build" / "engines"
VENV = ROOT / ".venv"
#: The conda-forge packages for each folder.  Patroni has its own Python, because root runs it as another user.
PACKAGES = {
    "postgresql": ["postgresql=18"],
    "mysql-8": ["mysql-server=8.4"],
    "mysql-9": ["mysql-server=9"],
    "etcd": ["etcd"],
    "patroni": ["python=3.13", "pip"],
    "rabbitmq": ["rabbitmq-server=4"],
}
PATRONI = "patroni[etcd3,psycopg3]>=4.1,<5"

#: Tests of the storage.  Most have a variant for each database.
STORAGE = [f"tests/storage/test_{name}.py" for name in ("contract", "shared")]
SQL = [
    f"tests/storage/engine/test_{name}.py" for name in ("connections", "lost_writes", "overrides", "password", "schema", "settings")
]


def installed(name: str) -> Path:
    """Return the folder with the programs of one of `PACKAGES`.  To get newer releases, delete `BUILD`."""
    folder = BUILD / name
    stamp = folder / ".installed"
    if not stamp.exists():
        install_from_conda_forge(folder, *PACKAGES[name])
        if name == "patroni":
            pip = [folder / "bin" / "python", "-m", "pip", "install", "--quiet", "--root-user-action=ignore"]
            subprocess.run([*pip, PATRONI], check=True)
        stamp.touch()
    return folder / "bin"


def run_tests(programs: Sequence[Path], *arguments: str, **variables: str) -> bool:
    """Run pytest, whose fixtures find `programs` before those of the system.  Returns whether all tests have passed."""
    for program in programs:
        print(subprocess.check_output([program, "--version"], text=True).splitlines()[0], flush=True)
    path = os.pathsep.join([*(str(program.parent) for program in programs), *os.get_exec_path()])
    command = [VENV / "bin" / "python", "-m", "pytest", "-q", *arguments]
    return subprocess.run(command, cwd=ROOT, env={**os.environ, **variables, "PATH": path}, check=False).returncode == 0


def check(name: str, etcd: Path | None) -> bool:
    """Run the tests for one of `PACKAGES`."""
    if name == "rabbitmq":
        return run_tests([], "-m", "rabbitmq and not search", TEST_RABBITMQ=str(installed(name)))
    if name.startswith("mysql"):
        server = installed(name) / "mysqld"
        return run_tests([server], "-k", "mariadb or mysql", *STORAGE, *SQL, "tests/engines/test_mysql.py", TEST_MYSQL=str(server))
    if name == "postgresql":
        files = [*STORAGE, *SQL, "tests/storage/engine/test_database_failover.py", "tests/engines/test_application_database.py"]
        return run_tests([installed(name) / "postgres"], "-k", "not (mariadb or etcd or sqlite or memory or pgbouncer)", *files)
    etcd = (etcd or installed("etcd")) / "etcd"
    if name == "etcd":
        files = [
            *STORAGE,
            "tests/storage/engine/test_password.py",
            "tests/storage/engine/test_etcd.py",
            "tests/engines/test_etcd.py",
        ]
        return run_tests([etcd], "-k", "etcd and not memory", *files)
    programs = [installed("postgresql") / "postgres", etcd, installed(name) / "patroni"]
    return run_tests(programs, "-rP", "--show-capture=stdout", "tests/engines/test_patroni.py", TEST_PATRONI=str(programs[-1]))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python3 -m scripts.engines", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(PACKAGES))
    parser.add_argument("--etcd", type=Path, metavar="FOLDER", help="has etcd and etcdctl; those of conda-forge are old")
    options = parser.parse_args()
    if unknown := set(options.names) - set(PACKAGES):
        parser.error(f"unknown: {', '.join(sorted(unknown))}; choose from {', '.join(PACKAGES)}")
    install(VENV, ROOT / "constraints" / "dev.txt", "dev")
    # After Ctrl-C, pytest still stops its servers, and prints what has failed.
    interrupts: list[object] = []
    signal.signal(signal.SIGINT, lambda *_: interrupts.append(None))
    etcd = options.etcd and options.etcd.resolve()
    failed = [name for name in options.names or PACKAGES if interrupts or not check(name, etcd)]
    sys.exit(f"not passed: {', '.join(failed)}" if failed else 0)


if __name__ == "__main__":
    main()
