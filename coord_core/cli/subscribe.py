"""`coord topic subscribe NAME -- CMD`: runs a command for each message, one after the other.

The commands run in the process group of the guard (`guard`).  They are killed when this process ends, or when it loses the
consumer group.  So two consumers of a group never process the same message at the same time.  A message may be processed again,
because it is committed only after its command has ended with 0.
"""

import asyncio
import os
import signal
from base64 import b64encode
from collections.abc import Awaitable, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass
from itertools import count
from tempfile import TemporaryFile
from typing import TYPE_CHECKING, Any

import click

from coord_core.cli.client import client_and_target
from coord_core.cli.command_argument import WORDS, CommandRunner
from coord_core.cli.durations import DURATION, show_duration
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.names import TOPIC, TOPIC_POSITION, TOPIC_POSITION_HELP
from coord_core.cli.processes import ENDING, FORWARDED, forward, not_ignored
from coord_core.cli.settings import Settings, pass_settings
from coord_core.cli.supervisor.guard import CommandGuard
from coord_core.cli.supervisor.lease_times import OutageNotes
from coord_core.cli.supervisor.leased_command import CommandLease, Signals, guard_of_many
from coord_core.cli.supervisor.starting import command_environment, start_process
from coord_core.errors import LostError, NotFound, NotHolder, OutcomeUnknown, RetryableError

if TYPE_CHECKING:
    from coord_core.client.client import AsyncClient
    from coord_core.client.resources.consuming import Consumer
    from coord_core.client.resources.topic_data import From, TopicMessage


BACKOFF_SECONDS_MAX = 60.0
HEADER = "COORD_HEADER_"
_KEY_VARIABLES = ("COORD_KEY", "COORD_KEY_BASE64")


@click.command(
    cls=CommandRunner,
    epilog="""\b
Examples:
  coord topic subscribe /orders --group billing -- ./bill
  coord topic subscribe /deploys --group reload --retries 10 --on-error skip -- systemctl reload app
  coord topic subscribe /deploys -- sh -c 'echo "$COORD_OFFSET $COORD_HEADER_BY: $(cat)"'""",
)
@click.argument("name", type=TOPIC)
@click.option("--group", help="Read as the consumer of this group, and commit each message after COMMAND has ended with 0.")
@click.option(
    "--from",
    "from_",
    type=TOPIC_POSITION,
    help=f"{TOPIC_POSITION_HELP}  [default: latest; for a new group: earliest]",
)
@click.option(
    "--retries", type=click.IntRange(0), default=3, show_default=True, help="Number of times to repeat a COMMAND that has failed."
)
@click.option(
    "--backoff",
    type=DURATION,
    default="1s",
    show_default=True,
    help="Pause before the first repetition.  It doubles each time, up to one minute.",
)
@click.option(
    "--on-error",
    type=click.Choice(["stop", "skip"]),
    default="stop",
    show_default=True,
    help="After the last repetition: exit with the exit code of COMMAND, or skip the message.",
)
@click.option("--limit", type=click.IntRange(1), help="Exit after this many messages.")
@click.argument("command", nargs=-1, required=True, type=WORDS)
@pass_settings
def subscribe(
    settings: Settings,
    name: str,
    group: str | None,
    from_: From | None,
    retries: int,
    backoff: float,
    on_error: str,
    limit: int | None,
    command: tuple[str, ...],
) -> int:
    """Run COMMAND for each message of the topic NAME, one after the other.

    COMMAND gets the message on its standard input.  Its environment has COORD_TOPIC, COORD_OFFSET, COORD_KEY (if the message has
    a key), COORD_URL and the headers: for example, content-type becomes COORD_HEADER_CONTENT_TYPE.  A value with a zero byte
    is in base64 instead, such as in COORD_KEY_BASE64.  No shell is used.

    With --group, you can run this command on several machines: one of them processes the messages, and the others take over if it
    fails. After a crash, a message may be processed again, but never by two processes at the same time (unless a program takes
    the group over by force).  If the cluster cannot be reached, COMMAND gets SIGTERM and then SIGKILL, before another consumer
    starts.  The exit code is then 76.

    Signals are passed on to COMMAND.  After SIGTERM, SIGINT, SIGHUP or SIGQUIT no other message is processed, and the exit code
    is 128 + the signal's number.
    """
    options = SubscribeOptions(settings, name, group, from_, retries, backoff, on_error == "skip", limit, command)
    with guard_of_many(command[0]) as guard:
        return asyncio.run(_run_subscriber(options, guard))


@dataclass(frozen=True, slots=True)
class SubscribeOptions:
    """The options of one call."""

    settings: Settings
    path: str
    group: str | None
    from_: From | None
    retries: int
    #: Seconds before the first retry.
    backoff: float
    skips: bool
    #: Maximum number of messages to process; None: no limit.
    limit: int | None
    words: tuple[str, ...]


async def _run_subscriber(options: SubscribeOptions, guard: CommandGuard) -> int:
    client, target = client_and_target(options.settings)
    async with client:
        consumer = client.topic(options.path, label=os.path.basename(options.words[0])).subscribe(
            options.from_, group=options.group
        )
        worker = _Worker(options, guard, client, consumer, target.environment())
        with Signals().forwarding_to(worker.receive, not_ignored(FORWARDED)):
            async with AsyncExitStack() as stack:
                stack.push_async_exit(consumer)  # entering would wait for the cluster, and no signal would end that wait
                await worker.work()
    return Exit.OK


class _Worker:
    """Processes one message after the other."""

    def __init__(
        self,
        options: SubscribeOptions,
        guard: CommandGuard,
        client: AsyncClient,
        consumer: Consumer[TopicMessage],
        environment: Mapping[str, str],
    ) -> None:
        self._options = options
        self._guard = guard
        self._client = client
        self._consumer = consumer
        self._environment = environment
        self._process: asyncio.subprocess.Process | None = None
        #: The signal that asked this process to end.
        self._stop_signal: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    def receive(self, signum: int) -> None:
        """Pass a signal on to the command, if one runs, and end after it if the signal asks for that."""
        process = self._process
        forward(signum, self._guard.pid, None if process is None or process.returncode is not None else process.pid)
        if signum == signal.SIGTSTP:
            os.kill(os.getpid(), signal.SIGSTOP)  # the shell takes over until `fg` or `bg`
        elif signum in ENDING and not self._stop_signal.done():
            self._stop_signal.set_result(signum)

    async def work(self) -> None:
        await self._await_unless_signalled(self._client.wait_connected(self._options.settings.timeout))
        for done in count(1):
            message = await self._await_unless_signalled(self._consumer.__anext__())
            if await self._process_message(message):
                await self._commit(message)
            if done == self._options.limit:
                return

    async def _await_unless_signalled[T](self, step: Awaitable[T]) -> T:
        """Wait for `step`.  Raises `CommandFailed` with 128 + the signal's number if a signal comes first."""
        taking = asyncio.ensure_future(step)
        either: list[asyncio.Future[Any]] = [taking, self._stop_signal]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        if self._stop_signal.done():
            taking.cancel()
            await asyncio.wait([taking])
            raise CommandFailed(128 + self._stop_signal.result())
        return taking.result()

    async def _process_message(self, message: TopicMessage) -> bool:
        """Process a message.  Returns False if the group was lost meanwhile, so that another consumer processes the message."""
        options = self._options
        what = f"offset {message.offset} of {options.path}"
        for attempt in count():
            if not self._consumer.is_consumer_locally():
                return False
            code = await self._run_command(message)
            if code == 0:
                return True
            if attempt == options.retries:
                break
            pause = min(options.backoff * 2 ** min(attempt, 10), BACKOFF_SECONDS_MAX)
            options.settings.note(
                f"coord: {what}: {options.words[0]} ended with exit code {code}; trying again in {show_duration(pause)}"
            )
            await self._await_unless_signalled(asyncio.sleep(pause))
        failed = f"{what}: {options.words[0]} ended with exit code {code}, {options.retries + 1} times in all"
        if not options.skips:
            raise CommandFailed(code, f"{failed}; to skip such messages, use --on-error skip")
        options.settings.note(f"coord: {failed}; skipped")
        return True

    async def _run_command(self, message: TopicMessage) -> int:
        """Run the command to its end and return its exit code.  Raises `CommandFailed` if it cannot start, or if the group was
        lost.
        """
        words, guard = self._options.words, self._guard
        environment = {
            **_without_message_variables(command_environment({})),
            **self._environment,
            **guard.mark,
            **environment_of(self._options.path, message),
        }
        # Pass the payload in a file.  Writing to a pipe could block if the command does not read it, or if a child keeps it open.
        with TemporaryFile() as payload:
            payload.write(message.payload)
            payload.seek(0)
            self._process = await start_process(words, environment, stdin=payload, process_group=guard.pid)
        running = asyncio.ensure_future(self._process.wait())
        if self._options.group is not None:
            await self._wait_under_lease(running)
        code = await running
        return code if code >= 0 else 128 - code

    async def _wait_under_lease(self, running: asyncio.Future[int]) -> None:
        """Let the command run while this process is the group's consumer."""
        loss = f"the consumer group {self._options.group} of {self._options.path} was lost"
        notes = OutageNotes(self._options.words[0], self._options.settings.note)
        lease = CommandLease(self._client, self._consumer.is_consumer_locally, loss, self._guard, notes)
        while not running.done():
            lease.move_deadline()
            await asyncio.wait([running], timeout=lease.interval)
        lease.check()
        self._guard.clear_deadline()

    async def _commit(self, message: TopicMessage) -> None:
        """Commit the message.  If that fails, it is committed with the next one, or processed again."""
        try:
            await self._consumer._commit_without_rewind()
        except (RetryableError, OutcomeUnknown, LostError, NotHolder, NotFound) as error:
            self._options.settings.note(
                f"coord: offset {message.offset} of {self._options.path} was processed, but can come again: {error.message}"
            )


def environment_of(path: str, message: TopicMessage) -> dict[str, str]:
    """Return the environment variables for a message: its topic, offset, key (at most 1 KiB) and headers (at most 16 KiB).

    The name of a header is in capitals, with an underscore for each character that is not a letter or digit.  A variable cannot
    have a zero byte, so such a value is in base64, in a variable whose name ends with _BASE64.
    """
    told = {"COORD_KEY": message.key} if message.key is not None else {}
    told |= {HEADER + _to_variable_name(name): value for name, value in message.headers.items()}
    said = {name: os.fsdecode(value) for name, value in told.items() if b"\0" not in value}
    said |= {f"{name}_BASE64": b64encode(value).decode() for name, value in told.items() if b"\0" in value}
    return {"COORD_TOPIC": path, "COORD_OFFSET": str(message.offset), **said}


def _to_variable_name(name: str) -> str:
    return "".join(letter if letter.isascii() and letter.isalnum() else "_" for letter in name).upper()


def _without_message_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment without the variables of another message: this command may itself run for one."""
    return {name: value for name, value in environment.items() if not name.startswith(HEADER) and name not in _KEY_VARIABLES}
