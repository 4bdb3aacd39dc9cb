"""Runs another version of Python, and installs it if it is missing: `VERSION ARGUMENTS...`."""

import os
import shutil
import subprocess
import sys
import sysconfig

from scripts.environment import ROOT, create, find_conda, install_from_conda_forge

_FOLDER = ROOT / "build" / "pythons"


def find(version: str) -> str:
    """Return the path of this version of Python.  If it is not on the PATH, it comes from conda-forge, or else from uv."""
    if version == sysconfig.get_python_version():
        return sys.executable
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


if __name__ == "__main__":
    python = find(sys.argv[1])
    os.execv(python, [python, *sys.argv[2:]])
