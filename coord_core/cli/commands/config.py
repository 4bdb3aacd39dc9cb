"""`coord config`: checks and shows the settings of a node."""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from coord_core.cli.commands.server import config_options, flags_by_key
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.output import console, table, write_json, write_plain
from coord_core.cli.settings import Settings, output_option, pass_settings
from coord_core.errors import InvalidConfig
from coord_core.text import escaped

if TYPE_CHECKING:
    from coord_core.config import ServerConfig

_JSON_FORMATS = ("json", "jsonl")


@click.group(epilog="Example:  coord config check --config /etc/coord/coord.toml")
def config() -> None:
    """Check or show a node's configuration without starting the node.

    The commands read /etc/coord/coord.toml, unless the options or the environment name another file or describe another node.
    """


def _sources(settings: Settings, file: Path | None, flags: Mapping[str, object]) -> tuple[Path | None, Mapping[str, str]]:
    """Return the file and the environment to read.  The installed service does not get this environment."""
    from coord_core.cli.own_node import NODE_KEYS, has_node_variables, own_config_file

    if file or has_node_variables() or any(flags[key] for key in NODE_KEYS) or not (installed := own_config_file()):
        return file, os.environ
    settings.note(f"coord: reading {installed} as the service does, without this environment")
    return installed, {}


@config.command(epilog="Example:  coord config check --config /etc/coord/coord.toml")
@config_options
@output_option
@pass_settings
def check(settings: Settings, /, config_file: Path | None, **flags: object) -> None:
    """Check whether `coord server` would accept these settings.

    The command reports all faults at once, also those of the token file, the access file and the certificates.

    Exit code 2: there are faults.

    It warns of a short token, of a token or key file that other users can read, and of tokens in the access file that expire within
    14 days.
    """
    from coord_core.config import file_errors, read_settings

    config_file, environ = _sources(settings, config_file, flags)
    loaded, _, faults = read_settings(config_file, environ=environ, flags=flags_by_key(flags))
    faults += file_errors(loaded)
    if not faults:
        for warning in warnings_of(loaded, config_file):
            settings.note(f"coord: warning: {warning}")
    if settings.output in _JSON_FORMATS:
        write_json({"ok": not faults, "faults": faults})
        if faults:
            raise CommandFailed(Exit.USAGE)
    elif faults:
        raise InvalidConfig("\n".join(faults), faults=faults)
    else:
        settings.note("coord: the configuration has no faults")


def warnings_of(loaded: ServerConfig, config_file: Path | None) -> Iterator[str]:
    """Yield warnings about risky settings in a valid configuration."""
    from coord_core.config import access_warnings, authority_warning, secret_warnings, strict_verification_error

    of_tls = strict_verification_error(loaded), authority_warning(loaded)
    yield from filter(None, (*of_tls, *secret_warnings(loaded, config_file), *access_warnings(loaded)))


@config.command(epilog="Example:  coord config show --origin --config /etc/coord/coord.toml --raft.heartbeat 100ms")
@config_options
@click.option("--origin", is_flag=True, help="Also show where each value comes from.")
@output_option
@pass_settings
def show(settings: Settings, /, origin: bool, config_file: Path | None, **flags: object) -> None:
    """Show the value of every setting.

    The secret, the token and the URL of the engine are not shown.
    """
    from coord_core.config import load_with_origins

    config_file, environ = _sources(settings, config_file, flags)
    loaded, origins = load_with_origins(config_file, environ=environ, flags=flags_by_key(flags))
    rows = [(key, value, origins.get(key, "default")) for key, value in _setting_values(loaded)]
    if settings.output in _JSON_FORMATS:
        write_json({"settings": {key: {"value": value, "origin": where} for key, value, where in rows}})
        return
    shown = rows if origin else [row[:2] for row in rows]
    if settings.output == "plain":
        write_plain(shown)
    else:
        _show_table(settings, shown, ("SETTING", "VALUE", "FROM"))


def _setting_values(loaded: ServerConfig) -> Iterator[tuple[str, Any]]:
    """Yield every setting and its value, as a user writes it."""
    from coord_core.config import HIDDEN, OPTIONS
    from coord_core.config.load import value_of

    for key in OPTIONS:
        value = value_of(loaded, key)
        yield key, "(set)" if key in HIDDEN and value else value


def _show_table(settings: Settings, rows: list[tuple[Any, ...]], headings: tuple[str, ...]) -> None:
    from rich.text import Text

    out = console(color=settings.color)
    cells = ([Text(escaped(_format_cell(cell))) for cell in row] for row in rows)
    out.print(table(out, headings[: len(rows[0])], cells))


def _format_cell(value: object) -> str:
    if value is None:
        return ""
    return str(value).lower() if isinstance(value, bool) else str(value)
