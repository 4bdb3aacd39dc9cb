"""`coord`: the commands, the global options, and how errors are shown.

Rule: each error is one line on stderr that says what to do, and an exit code of `exits`.  Only -vv shows a traceback.
"""

import gc
import importlib
import re
import sys
import traceback
from collections.abc import Sequence
from contextlib import suppress
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from coord_core.cli.durations import DURATION
from coord_core.cli.exits import CommandFailed, Exit, exit_of, hint_of
from coord_core.cli.output import FORMATS, OUTPUT_HELP
from coord_core.cli.settings import EXACT_NAMES_HELP, NAMESPACE_HELP, Settings, color_wanted
from coord_core.cli.standard_files import escape_unprintable, open_missing
from coord_core.errors import CoordError, InvalidConfig, Unavailable
from coord_core.system.spool import drain_stderr
from coord_core.text import escaped

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

#: A one-line description of each command.  A command's module and function are named like the command, with "_" in place of "-".
NOUNS = {
    "access": "Give each program and person an access token, with a role and namespaces.",
    "airflow-agent": "Let one of several Airflow deployments run the DAGs.",
    "airflow-claims": "List which Airflow DAG run owns which interval, and free a claim.",
    "backup": "Back up a node while it runs, and verify backups.",
    "bus": "Send messages on a message bus, answer them, and list the consumers.",
    "completion": "Print the script for shell completion.",
    "config": "Check or show a node's configuration without starting the node.",
    "console": "Serve the console: web pages for operators, and an HTTP API.",
    "dev": "Run a cluster on this machine, for development and tests.",
    "doctor": "Find out why the cluster cannot be reached or used, and what to do.",
    "elect": "Run a command while this process is the leader of an election.",
    "elections": "Show elections with their leaders and candidates, and transfer leadership.",
    "group": "Join a group, list its members, and watch them change.",
    "init": "Make the secret of a new cluster, and its URLs for programs and administrators.",
    "install": "Run a node as a service of systemd.",
    "lock": "Run a command while holding a lock.",
    "locks": "Show who holds locks and who waits for them, and break a lock.",
    "members": "List the nodes of the cluster, remove a node, and transfer leadership.",
    "parking": "Show the work that is parked until a lock is free, and skip or delete a piece.",
    "recover": "Make a new cluster from one node's data or a backup, after a majority was lost for good.",
    "server": "Run one node of a cluster.",
    "sessions": "List the sessions of the cluster, and end a session.",
    "status": "Show the leader, every node, and what is wrong.",
    "tls": "Print the certificate of the cluster's authority, or run an authority of your own.",
    "tokens": "Edit an access file, for nodes that keep access tokens in a file.",
    "topic": "Publish and read messages of topics, and show consumer groups.",
    "url": "Print the URL for programs or administrators again.",
}

#: More commands than this are not listed in a message.
_LISTED_MAX = 12
#: How similar a command's name must be to a mistyped name to be suggested.  With this value, `ls` is suggested for `sl` and for
#: `list`.
_SIMILARITY_MIN = 0.5

#: Patterns in click's error messages, and plainer replacements.
_MESSAGE_REWRITES = (
    (re.compile(r"is not a valid integer( range)?$"), "is not a whole number"),
    (re.compile(r"is not in the range (\d+)<=x<=(\d+)$"), r"is not from \1 to \2"),
    (re.compile(r"is not in the range x>=(\d+)$"), r"is less than \1"),
    (re.compile(r"\((Did you mean .*\?)\)$"), r"\1"),
)
#: Patterns that mask secrets, because click's error messages repeat a misplaced argument.
_SECRET_MASKS = (
    (re.compile(r"(coord-secret-)\w+"), r"\1..."),
    (re.compile(r"(://)[^\s/]+@"), r"\1...@"),
)


class LazyGroup(click.Group):
    """Loads the module of a command only when the command is used."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(NOUNS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in NOUNS:
            return None
        name = cmd_name.replace("-", "_")
        command: click.Command = getattr(importlib.import_module(f"coord_core.cli.commands.{name}"), name)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands without loading them."""
        with formatter.section("Commands"):
            formatter.write_dl(sorted(NOUNS.items()))

    def invoke(self, ctx: click.Context) -> Any:
        """Run the command.  If no URL was given and no node responds, report which address was used."""
        try:
            return super().invoke(ctx)
        except Unavailable as error:
            from coord_core.cli.target import default_hint

            hint = default_hint(ctx.obj)
            if not hint or ctx.invoked_subcommand == "server":  # a server connects to the nodes in --join, not to the URL
                raise
            raise CommandFailed(Exit.UNAVAILABLE, f"{error.message}{hint}") from error

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete the commands without loading them, and the global options."""
        from click.shell_completion import CompletionItem

        nouns = [CompletionItem(noun, help=text) for noun, text in sorted(NOUNS.items()) if noun.startswith(incomplete)]
        return [*nouns, *click.Command.shell_complete(self, ctx, incomplete)]


def _show_version(ctx: click.Context, _param: click.Parameter, wanted: bool) -> None:
    if wanted and not ctx.resilient_parsing:
        from importlib.metadata import PackageNotFoundError, version

        try:
            click.echo(f"coord {version('coord-core')}")
        except PackageNotFoundError:
            click.echo("coord, from a source tree")
        ctx.exit()


@click.command(
    cls=LazyGroup,
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="""\b
Examples:
  coord dev --nodes 3
  coord --url coord://127.0.0.1:7400 lock /jobs/nightly -- ./backup.sh""",
)
@click.option(
    "--url",
    envvar=("COORD_URL", "COORD_ADMIN_URL"),
    help="URL of the cluster: coord://HOST:PORT,HOST:PORT/NAMESPACE  [env: COORD_URL, COORD_ADMIN_URL; default: coord://127.0.0.1:7400]",
)
@click.option("-n", "--namespace", help=NAMESPACE_HELP)
@click.option("--exact-names", is_flag=True, help=EXACT_NAMES_HELP)
@click.option("-o", "--output", type=click.Choice(FORMATS), default="table", show_default=True, help=OUTPUT_HELP)
@click.option("--timeout", type=DURATION, help="Maximum time for one request.  [default: the URL's timeout, or 10s]")
@click.option(
    "--token-file",
    envvar="COORD_TOKEN_FILE",
    type=click.Path(dir_okay=False),
    help="File with your access token.  [env: COORD_TOKEN_FILE]",
)
@click.option(
    "--cacert",
    type=click.Path(dir_okay=False),
    help="Certificate authority that signed the nodes' certificates (PEM), for coords:// URLs.",
)
@click.option(
    "--cert", type=click.Path(dir_okay=False), help="Client certificate (PEM), if a proxy in front of the nodes requires one."
)
@click.option("--key", type=click.Path(dir_okay=False), help="Private key of --cert (PEM).")
@click.option("-q", "--quiet", is_flag=True, help="Print only results and errors.")
@click.option("-v", "--verbose", count=True, help="Print more; -vv also prints tracebacks.")
@click.option("--no-color", is_flag=True, help="Print no colours.  Also set by NO_COLOR, and if the output is not a terminal.")
@click.option(
    "--version", is_flag=True, is_eager=True, expose_value=False, callback=_show_version, help="Print the version and exit."
)
@click.pass_context
def coord(
    ctx: click.Context,
    url: str | None,
    namespace: str | None,
    exact_names: bool,
    output: str,
    timeout: float | None,
    token_file: str | None,
    cacert: str | None,
    cert: str | None,
    key: str | None,
    quiet: bool,
    verbose: int,
    no_color: bool,
) -> None:
    """Use and manage a coord cluster: locks, elections, groups, message buses and topics.

    The options below come before the command: `coord --url URL status`.  `coord COMMAND --help` explains a command.

    A DURATION is a number with a unit: 500ms, 15s, 2m or 1h30m.  Without a unit, it is in seconds.
    """
    ctx.obj = Settings(
        is_shared_url=ctx.ensure_object(Settings).is_shared_url or ctx.get_parameter_source("url") is ParameterSource.ENVIRONMENT,
        url=url or None,
        namespace=namespace,
        exact_names=exact_names,
        output=output,
        timeout=_timeout_from_url(url) if timeout is None else timeout,
        token_file=token_file,
        cacert=cacert,
        cert=cert,
        key=key,
        quiet=quiet,
        verbose=verbose,
        color=color_wanted(no_color),
    )


def _timeout_from_url(url: str | None) -> float:
    """Return the URL's timeout.  If the URL is not valid, the commands that use it report that."""
    if url and "timeout" in url:
        from coord_core.client.url import parse_url

        with suppress(CoordError):
            return parse_url(url).timeout_ms / 1000
    return Settings().timeout


def run(arguments: Sequence[str] | None = None, *, is_shared_url: bool = False) -> int:
    """Run one command line and return its exit code.  Errors that a user can cause are printed, not raised.

    `is_shared_url`: --url is from a program's settings, and counts like COORD_URL.
    """
    arguments = list(sys.argv[1:] if arguments is None else arguments)
    escape_unprintable()
    try:
        result = coord.main(arguments, prog_name="coord", standalone_mode=False, obj=Settings(is_shared_url=is_shared_url))
        return result if isinstance(result, int) else Exit.OK
    except click.exceptions.NoArgsIsHelpError as error:
        error.show()  # `coord` without arguments prints the full help, not a one-line error
        return Exit.USAGE
    except click.UsageError as error:
        _print_error(_explain_usage(error, coord))
        return Exit.USAGE
    except click.exceptions.Abort:
        return Exit.INTERRUPTED
    except KeyboardInterrupt:
        return Exit.INTERRUPTED
    except BrokenPipeError:
        return _handle_broken_pipe()
    except Exception as error:  # noqa: BLE001 - the last resort of a command line: say it in one line
        return _report_error(error, show_traceback=_asks_for_traceback(arguments))
    finally:
        drain_stderr()


def _report_error(error: Exception, *, show_traceback: bool) -> int:
    if show_traceback:
        print("\n".join(map(escaped, "".join(traceback.format_exception(error)).splitlines())), file=sys.stderr)
    match error:
        case CommandFailed():
            if error.message:
                _print_error(error.message)
            return error.code
        case InvalidConfig():
            for fault in error.details.get("faults", [error.message]):
                _print_error(f"configuration: {fault}")
            return Exit.USAGE
        case CoordError():
            hint = hint_of(error)
            _print_error(f"{error.message}{'; ' if hint else ''}{hint}")
            return exit_of(error)
        case click.ClickException():
            _print_error(error.format_message())
            return Exit.FAILED
        case OSError():
            name = f"{error.filename}: " if error.filename else ""
            _print_error(f"{name}{error.strerror or error}")
            return Exit.FAILED
        case _:
            _print_error(
                f"unexpected {type(error).__name__}: {error}; this is a bug: please report it with the traceback that -vv shows"
            )
            return Exit.FAILED


def _print_error(message: str) -> None:
    from coord_core.cli.logs import is_journal

    line = " ".join(escaped(message).split())
    print(f"{'<3>' if is_journal(sys.stderr) else ''}coord: {line}", file=sys.stderr, flush=True)


def _handle_broken_pipe() -> int:
    """Handle a closed stdout (`coord ... | head`): exit without an error from the interpreter's last flush."""
    import os

    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return Exit.FAILED


def _asks_for_traceback(arguments: Sequence[str]) -> bool:
    """Whether -vv was given to `coord`.  Options after `--` belong to another command."""
    own = arguments[: arguments.index("--")] if "--" in arguments else arguments
    return sum(word.count("v") for word in own if word in ("-v", "-vv", "-vvv")) + own.count("--verbose") >= 2


def _explain_usage(error: click.UsageError, root: click.Command) -> str:
    """Return one line.  `root`: the command whose options come before all others."""
    place = error.ctx.command_path if error.ctx is not None else "coord"
    message = error.message if isinstance(error, click.NoSuchCommand) else error.format_message()
    message = " ".join(message.split()).rstrip(".")  # click lists choices on several lines
    for theirs, ours in (*_MESSAGE_REWRITES, *_SECRET_MASKS):
        message = theirs.sub(ours, message)
    return f"{message}{'' if message.endswith('?') else '.'}  {_usage_hint(error, root)}See `{place} --help`."


def _usage_hint(error: click.UsageError, root: click.Command) -> str:
    if error.ctx is None:
        return ""
    match error:
        case click.NoSuchCommand():
            return _suggest_commands(error.command_name, error.ctx)
        case click.NoSuchOption():
            return _misplaced_option_hint(error.option_name, error.ctx, root)
        case click.MissingParameter() if error.param is not None and error.param.name == "command":
            others = [each for each in error.ctx.command.params if isinstance(each, click.Argument) and each is not error.param]
            names = " ".join(each.human_readable_name for each in others)
            return f"Write the command to run after `--`: `{error.ctx.command_path} {names} -- COMMAND`.  "
    return ""


def _suggest_commands(name: str, ctx: click.Context) -> str:
    """Return the commands that were probably meant, or all if there are few."""
    assert isinstance(ctx.command, click.Group)
    names = ctx.command.list_commands(ctx)
    if similar := get_close_matches(name, names, cutoff=_SIMILARITY_MIN):
        return f"Did you mean {' or '.join(f'`{ctx.command_path} {each}`' for each in similar)}?  "
    return f"The commands are {', '.join(names)}.  " if len(names) <= _LISTED_MAX else ""


def _misplaced_option_hint(name: str, ctx: click.Context, root: click.Command) -> str:
    """Return where an unknown option belongs: it may be one of `coord` itself, or of the COMMAND that is to be run."""
    takes_command = any(parameter.name == "command" for parameter in ctx.command.params)
    if any(name in option.opts for option in root.params):
        place = f"Put it before the command: `coord {name} ... {ctx.command_path.removeprefix('coord ')}`"
        return f"{place}, or after `--` if it belongs to COMMAND.  " if takes_command else f"{place}.  "
    return "Put the options of COMMAND after `--`.  " if takes_command else ""


def main() -> None:
    open_missing()
    code = run()
    # Skip the garbage collection at exit, which visits all loaded modules and takes longer than most commands.
    gc.freeze()
    sys.exit(code)


if __name__ == "__main__":
    main()
