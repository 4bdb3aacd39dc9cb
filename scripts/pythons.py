"""Runs a Python that is no newer than VERSION, for packages that don't support newer ones: `VERSION ARGUMENTS...`."""

import os
import shutil
import subprocess
import sys

from scripts.environment import PROJECT, ROOT, create, find_conda, install_from_conda_forge

_FOLDER = ROOT / "build" / "pythons"


def supported() -> list[str]:
    """Return the versions that pyproject.toml names, from the oldest to the newest."""
    import tomllib  # not at the top: with a Python that is too old, `scripts.environment` says what to do

    classifiers = tomllib.loads(PROJECT.read_text())["project"]["classifiers"]
    return [line.rpartition(" ")[2] for line in classifiers if line.startswith("Programming Language :: Python :: 3.")]


def find(version: str) -> str:
    """Return the path of this version of Python.  If it is not on the PATH, it comes from conda-forge, or else from uv."""
    folder = _FOLDER / version
    for python in (shutil.which(f"python{version}"), shutil.which(folder / "bin" / "python")):
        # pyenv has a program for each version, which fails unless that version is selected.  Debian's Python may lack ensurepip.
        if python and subprocess.run([python, "-c", "import ensurepip"], check=False, stderr=subprocess.DEVNULL).returncode == 0:
            return python
    if find_conda():
        install_from_conda_forge(folder, f"python={version}")
        return str(folder / "bin" / "python")
    pip, (uv, *_) = create(_FOLDER / "uv")
    subprocess.run([*pip, "uv"], check=True)
    subprocess.run([uv, "venv", "--quiet", "--clear", "--managed-python", "--python", version, folder], check=True)
    return str(folder / "bin" / "python")


def at_most(version: str) -> str:
    """Return the path of the running Python, unless that is newer than `version`.  Then return the path of `version`."""
    newest = tuple(map(int, version.split(".")))
    if sys.version_info[:2] <= newest:
        return sys.executable
    return find(version)


if __name__ == "__main__":
    python = at_most(sys.argv[1])
    os.execv(python, [python, *sys.argv[2:]])
