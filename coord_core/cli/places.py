"""The type of options that take a data directory, a backup, or the URL of a database."""

import os
from contextlib import suppress
from pathlib import Path

import click

from coord_core.errors import InvalidConfig

#: Maximum size of an `engine_file`, which has one URL.  A backup is larger.
_URL_BYTES_MAX = 4096


class _PathOrUrl(click.ParamType["Path | str"]):
    name = "path or url"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> Path | str:
        text = str(value)
        return text if "://" in text else _read_database_url(Path(text)) or Path(text)


def _read_database_url(path: Path) -> str:
    """Return the URL in an `engine_file`; empty if the path is something else."""
    from coord_core.config import ServerConfig

    with suppress(OSError, InvalidConfig):
        if path.is_file() and path.stat().st_size <= _URL_BYTES_MAX:
            return ServerConfig(engine_file=path).engine_url()
    return ""


PLACE = _PathOrUrl()


def own_place(option: str) -> Path | str:
    """Return where this machine's node keeps its data, as the default of an option.  Raises an error if that is in doubt."""
    from coord_core.cli.own_node import has_node_variables, own_config_file
    from coord_core.config import read_settings

    file, is_in_environment = own_config_file(), has_node_variables() or "COORD_CONFIG" in os.environ
    if file is None and not is_in_environment:
        raise click.UsageError(f"Missing option '{option}': this machine has no settings of a node")
    config, _, faults = read_settings(file, environ=os.environ if is_in_environment else {})
    if config.data_dir is not None and not config.data_dir.is_absolute():
        faults.append("data_dir is relative to the directory in which the node was started")
    if faults:
        raise click.UsageError(f"Missing option '{option}', and the node's settings cannot be used for it: {faults[0]}")
    return config.data_dir or config.engine_url()


def shown(place: Path | str) -> str:
    """Return a place without a password."""
    return "the database" if isinstance(place, str) else str(place)
