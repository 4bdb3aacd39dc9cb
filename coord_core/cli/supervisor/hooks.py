"""The hooks `--on-elected` and `--on-lost`: commands that run when a process becomes the leader, and when it stops being the
leader.

Rule: for each start of `--on-elected`, `--on-lost` runs once, after it.
"""

import asyncio
import shlex

import click

from coord_core.cli.exits import CommandFailed
from coord_core.cli.settings import Settings
from coord_core.cli.supervisor.starting import command_environment, start_process

#: Maximum time that `--on-lost` waits for `--on-elected` to end.
HOOK_SECONDS_MAX = 10.0


class Hook(click.ParamType[str]):
    """A hook command as an option.  An invalid one is refused at the start, not when leadership is lost."""

    name = "text"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> str:
        try:
            words = shlex.split(str(value))
        except ValueError as error:
            self.fail(f"{value!r}: {error}", param, ctx)
        if not words:
            self.fail("the command is empty", param, ctx)
        return str(value)


HOOK = Hook()


class Hooks:
    """Listeners for `on_election`.  They print each change, and run the command unless it is None."""

    def __init__(
        self, settings: Settings, path: str, on_elected: str | None, on_lost: str | None, environment: dict[str, str]
    ) -> None:
        """`path`: of the election.  `environment`: for both commands, in addition to the election's name and the epoch."""
        self._settings = settings
        self._path = path
        self._on_elected = on_elected
        self._on_lost = on_lost
        self._environment = environment
        # The epoch (fencing token) of the current leadership, kept until `--on-lost` has run; 0: not the leader.
        self._epoch = 0
        self._electing: asyncio.Task[None] | None = None
        self._losing: asyncio.Task[None] | None = None

    async def elected(self, epoch: int) -> None:
        self._epoch = epoch
        self._electing = asyncio.ensure_future(self._log_and_run_hook(self._on_elected, "elected", epoch))
        # Shielded, so that the hook is not interrupted when leadership is lost.
        await asyncio.shield(self._electing)

    async def lost(self, _: int = 0) -> None:
        """Run `--on-lost` if it has not run yet, and wait for its end."""
        epoch, self._epoch = self._epoch, 0
        if epoch:
            self._losing = asyncio.ensure_future(self._run_lost_hook(epoch))
        if self._losing is not None:
            await asyncio.shield(self._losing)  # one caller may be cancelled while another one still waits

    async def _run_lost_hook(self, epoch: int) -> None:
        if self._electing is not None:
            await asyncio.wait([self._electing], timeout=HOOK_SECONDS_MAX)
        await self._log_and_run_hook(self._on_lost, "leadership ended", epoch)

    async def _log_and_run_hook(self, command: str | None, what: str, epoch: int) -> None:
        self._settings.note(f"coord: {what} in {self._path}, epoch {epoch}")
        if command is not None:
            await self._run_hook_process(shlex.split(command), {"COORD_ELECTION_NAME": self._path, "COORD_EPOCH": str(epoch)})

    async def _run_hook_process(self, words: list[str], about: dict[str, str]) -> None:
        try:
            process = await start_process(words, command_environment(about | self._environment))
            code = await process.wait()
        except CommandFailed as error:
            self._settings.note(f"coord: {error.message}")
            return
        if code:
            self._settings.note(f"coord: {words[0]} ended with exit code {code}")
