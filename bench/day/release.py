"""Installs a wheel or a checkout into a virtual environment that can import no other coord.

All other packages, such as Celery, are those of this Python.  So only coord differs between the columns of the table.
"""

import argparse
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from dataclasses import dataclass
from pathlib import Path

_PROBE = "import coord_celery, coord_core; print(coord_core.__version__, coord_core.__file__, coord_celery.__file__, sep='\\n')"


@dataclass(frozen=True, slots=True)
class Release:
    python: Path
    version: str

    @property
    def quick_start(self) -> list[str]:
        """The flag with which a new node starts at once, if this release needs one."""
        return ["--quick-start"] if tuple(map(int, self.version.split(".")[:2])) > (0, 9) else []


def clean_environment() -> dict[str, str]:
    """Return the environment without variables that could select other code, another cluster or another broker."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "COORD_", "CELERY_"))}


def parse_target(argument: str) -> Path:
    target = Path(argument)
    is_wheel = target.suffix == ".whl" and target.is_file()
    is_checkout = (target / "coord_core").is_dir()
    if not (is_wheel or is_checkout):
        raise argparse.ArgumentTypeError(f"{target} is neither a wheel nor a checkout of coord")
    return target


def install(target: Path, *, folder: Path) -> Release:
    home = folder / "venv"
    venv.create(home, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", scheme="venv", vars={"base": str(home)}))
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--root-user-action=ignore"]
    subprocess.run([*pip, "--no-index", "--no-deps", "--no-build-isolation", "--target", packages, target.resolve()], check=True)
    # Python does not read the .pth files of a folder that is added in this way, and only those lead to this checkout.
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    for benchmark in ("day", "faults", "pending"):
        shutil.copytree(Path(__file__).parents[1] / benchmark, packages / "bench" / benchmark)

    python = home / "bin" / "python"
    version, *files = subprocess.check_output([python, "-c", _PROBE], cwd=folder, env=clean_environment(), text=True).splitlines()
    for file in files:
        if not Path(file).is_relative_to(packages):
            raise RuntimeError(f"the environment of {target} imports {file}, which is not part of it")
    return Release(python=python, version=version)
