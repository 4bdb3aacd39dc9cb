"""The names by which other programs find and configure coord's plugins, as lines that `interface.command_complaints` compares."""

import tomllib
from pathlib import Path

import click
from coord_celery.commands.main import coord
from coord_celery.config.settings import SETTINGS

from tests.released.interface import command_lines

_PROJECT = Path(__file__).parents[2] / "pyproject.toml"


def plugins() -> list[str]:
    """Return the entry points, Celery's settings, and the commands of `celery coord`."""
    project = tomllib.loads(_PROJECT.read_text())["project"]
    groups = {"console_scripts": project["scripts"], **project["entry-points"]}
    lines = [f"entry points {group}: {' '.join(sorted(names))}" for group, names in groups.items()]
    lines.append(f"celery settings: {' '.join(sorted(SETTINGS))}")
    return sorted([*lines, *command_lines("celery coord", coord, click.Context(coord))])
