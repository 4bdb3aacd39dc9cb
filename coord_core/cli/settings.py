"""The global options of `coord`, and options that several commands share."""

import os
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import click

from coord_core.cli.output import FORMATS, OUTPUT_HELP
from coord_core.text import escaped

NAMESPACE_HELP = "Namespace of all names; overrides the one in the URL."
EXACT_NAMES_HELP = "Accept names that seem to have a typo, such as a blank at the end."


@dataclass(slots=True)
class Settings:
    """The values of the global options."""

    #: The URL as given; None if none of --url, COORD_URL and COORD_ADMIN_URL is set.
    url: str | None = field(default=None, repr=False)
    namespace: str | None = None
    #: Whether to skip the check of resource names for typos.
    exact_names: bool = False
    #: One of `output.FORMATS`.
    output: str = "table"
    #: Seconds that one request may take.
    timeout: float = 10.0
    token_file: str | None = None
    #: PEM files for TLS.
    cacert: str | None = None
    cert: str | None = None
    key: str | None = None
    quiet: bool = False
    verbose: int = 0
    color: bool = True
    #: Whether the URL is not from --url, but one that programs use, too.  The command then takes more rights, if it has them.
    is_shared_url: bool = False

    def note(self, line: str) -> None:
        """Print a line for people on stderr; nothing with --quiet."""
        if not self.quiet:
            print_to_stderr(line)


def print_to_stderr(line: str) -> None:
    """Print a line if stderr still works.  A closed pipe or terminal must not end a command that runs."""
    try:
        print(escaped(line), file=sys.stderr, flush=True)
    except OSError:
        # Redirect stderr to /dev/null.  Otherwise Python's flush at exit would fail, and that would change the exit code.
        with open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), sys.stderr.fileno())


def settings_of(ctx: click.Context) -> Settings:
    return ctx.ensure_object(Settings)


pass_settings = click.make_pass_decorator(Settings, ensure=True)


def _override_output(ctx: click.Context, _param: click.Parameter, value: str | None) -> None:
    if value is not None:
        settings_of(ctx).output = value


def output_option[F: Callable[..., Any]](command: F) -> F:
    """Accept `-o` after the command, too.  It overrides the global one."""
    return click.option(
        "-o",
        "--output",
        type=click.Choice(FORMATS),
        expose_value=False,
        callback=_override_output,
        help=OUTPUT_HELP,
    )(command)


def _override_namespace(ctx: click.Context, _param: click.Parameter, value: str | None) -> None:
    if value is not None:
        settings_of(ctx).namespace = value


def _accept_exact_names(ctx: click.Context, _param: click.Parameter, is_given: bool) -> None:
    settings_of(ctx).exact_names |= is_given


def name_options[F: Callable[..., Any]](command: F) -> F:
    """Accept `-n` and `--exact-names` after the command, too, where the console's commands have them."""
    common: dict[str, Any] = {"expose_value": False, "is_eager": True}
    namespace = click.option("-n", "--namespace", callback=_override_namespace, help=NAMESPACE_HELP, **common)
    exact_names = click.option("--exact-names", is_flag=True, callback=_accept_exact_names, help=EXACT_NAMES_HELP, **common)
    return namespace(exact_names(command))


def color_wanted(no_color: bool) -> bool:
    """Whether to print colours: not with --no-color, not with NO_COLOR (no-color.org), and only on a terminal."""
    return not no_color and not os.environ.get("NO_COLOR") and sys.stdout.isatty()
