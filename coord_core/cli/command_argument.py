"""The argument COMMAND of commands that run one: `coord lock NAME -- COMMAND`.

Without `--`, COMMAND starts after the other arguments.  Options of `coord` are accepted anywhere before `--`.
"""

import shutil
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from coord_core.cli.settings import settings_of

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem


class _CommandWords(click.types.UnprocessedParamType):
    """The words of a command to run, unchanged.  The shell completes them as file names."""

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        from click.shell_completion import CompletionItem

        return [CompletionItem(incomplete, type="file")]


WORDS = _CommandWords()


class CommandRunner(click.Command):
    """A command of `coord` whose last argument is COMMAND.  It explains words in places where they mean something else."""

    def invoke(self, ctx: click.Context) -> object:
        from coord_core.cli.logs import log_as_supervisor

        log_as_supervisor()
        return super().invoke(ctx)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if ctx.resilient_parsing:  # click is parsing for shell completion, so skip the checks
            return super().parse_args(ctx, args)
        place = args.index("--") if "--" in args else len(args)
        arguments = [each.human_readable_name for each in self.params if isinstance(each, click.Argument)][:-1]
        words, options = self._classify_arguments(args[:place], len(arguments))
        for option in options:
            settings_of(ctx).note(
                f"coord: {option} applies to `{ctx.command_path}`, not to COMMAND; to pass it on, write `--` before COMMAND"
            )
        missing = arguments[words:]
        if missing and args[place + 1 :] and shutil.which(args[place + 1]):
            command = args[place + 1 + len(missing) :]
            if not command or shutil.which(command[0]) is None:
                raise click.UsageError(f"{missing[0]} is missing before `--`: {args[place + 1]!r} is a program", ctx)
            # Only warn: a name may come after `--`, and a program may have the same name.
            settings_of(ctx).note(f"coord: {missing[0]} is {args[place + 1]!r}, because it is missing before `--`")
        if words <= len(arguments):
            # Required arguments, such as the lock name, may also come after `--`, before the command.
            start = place + 1 + len(missing)
            args = [*args[:start], *_validate_command(args[start:], ctx)]
        try:
            rest = super().parse_args(ctx, args)
        except click.UsageError as error:
            error.ctx = error.ctx or ctx
            raise
        if ctx.params["command"][:1] == ("",):
            raise click.UsageError("COMMAND is empty", ctx)
        return rest

    def _classify_arguments(self, args: Sequence[str], arguments: int) -> tuple[int, list[str]]:
        """Return the number of words that are not options, and the options of this command after the first word of COMMAND.

        `arguments`: the number of arguments before COMMAND.
        """
        takes_value = {name: not each.is_flag for each in self.params if isinstance(each, click.Option) for name in each.opts}
        words = 0
        options: list[str] = []
        rest = iter(args)
        for arg in rest:
            if not arg.startswith("-") or arg == "-":
                words += 1
                continue
            name = arg.partition("=")[0] if arg.startswith("--") else arg[:2]
            if name in takes_value and words > arguments:
                options.append(name)
            if takes_value.get(name) and name == arg:
                next(rest, None)
        return words, options


def _validate_command(command: list[str], ctx: click.Context) -> list[str]:
    """Return the command without a second `--` before it.  Raises `UsageError` if its first word cannot be a command."""
    if command[:1] == ["--"]:
        command = command[1:]
    if command and command[0].startswith("-") and shutil.which(command[0]) is None:
        raise click.UsageError(f"{command[0]!r} is not a command.  Write the options of `{ctx.command_path}` before `--`", ctx)
    return command
