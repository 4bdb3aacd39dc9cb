"""Creates a virtual environment with this project and fixed versions of all packages: `FOLDER PINS EXTRAS [PIP_ARGUMENT...]`.

`install` does nothing if the environment is newer than the project's dependencies.  This module needs only Python's own library,
so it runs before there is an environment.
"""

import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PROJECT = ROOT / "pyproject.toml"
#: The packages that build coord.  They are installed first, because pip would otherwise pick their newest versions.
_BUILDERS = ("hatchling", "editables")


def create(folder: Path) -> tuple[list[str], list[str]]:
    """Create an empty environment.  Return the commands by which pip and uv install packages into it."""
    python = sys.executable
    # `venv` would keep the link to the folder's former Python.  Only a folder that `venv` has made is deleted.
    former = shutil.which(folder / "bin" / "python") if (folder / "pyvenv.cfg").exists() else None
    if former and subprocess.check_output([former, "-V"]) != subprocess.check_output([python, "-V"]):
        shutil.rmtree(folder)

    if subprocess.run([python, "-m", "venv", folder], check=False).returncode != 0:
        sys.exit(f"{python} cannot create the environment {folder}.  On Debian or Ubuntu, install the package python3-venv")
    own = str(folder / "bin" / "python")
    pip = [own, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    return pip, [str(folder / "bin" / "uv"), "pip", "install", "--quiet", "--python", own]


def install(folder: Path, pins: Path, extras: str, packages: Sequence[str] = ()) -> None:
    """Install the project with `extras`, and `packages`, in the versions that `pins` names."""
    stamp = folder / ".installed"
    changed_s = max(source.stat().st_mtime for source in (PROJECT, pins, ROOT / ".python-version"))
    if stamp.exists() and stamp.stat().st_mtime > changed_s:
        return
    pip, uv = create(folder)

    def install_with(tool: Sequence[str]) -> bool:
        limits = ["--constraint", str(pins)]
        steps = ([*limits, *_BUILDERS, *packages], [*limits, "--no-build-isolation", "--editable", f"{ROOT}[{extras}]"])
        return all(subprocess.run([*tool, *step], check=False).returncode == 0 for step in steps)

    # uv takes seconds for this, and pip a minute.  pip is the fallback if uv cannot be installed, or cannot reach the packages.
    has_uv = subprocess.run([*pip, "uv"], check=False).returncode == 0
    if not (has_uv and install_with(uv)) and not install_with(pip):
        sys.exit(f"the packages for {folder} cannot be installed")
    stamp.touch()


def find_conda() -> str | None:
    """Return a program that installs packages from conda-forge, if there is one."""
    return next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None)


def install_from_conda_forge(folder: Path, *packages: str) -> None:
    """Replace `folder` with an environment that has these packages."""
    conda = find_conda()
    if conda is None:
        sys.exit(f"{', '.join(packages)} comes from conda-forge, so install micromamba first: https://mamba.readthedocs.io")
    print("installing", *packages, "(conda-forge)", flush=True)
    shutil.rmtree(folder, ignore_errors=True)
    channel = ["--override-channels", "--channel", "conda-forge"]
    subprocess.run([conda, "create", "--quiet", "--yes", "--prefix", folder, *channel, *packages], check=True)


if __name__ == "__main__":
    install(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3], sys.argv[4:])
