"""`coord bus`: sends messages on a message bus, answers them, and lists the consumers."""

import asyncio
import errno
import json
import os
import shutil
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import click

from coord_core.cli.client import client_and_target, client_of, run
from coord_core.cli.command_argument import WORDS, CommandRunner
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.lists import write_rows
from coord_core.cli.names import GROUP
from coord_core.cli.settings import Settings, output_option, pass_settings
from coord_core.cli.supervisor.leased_command import Signals, guard_of_many
from coord_core.cli.supervisor.starting import command_environment, not_started, start_process
from coord_core.health.explain import owner_text

if TYPE_CHECKING:
    from coord_core.client.bus.bus import BusInstance

#: The sender gets at most this many characters from the end of a failed command's stderr.
_STDERR_TAIL_MAX = 500


@click.group(
    epilog="""\b
Examples:
  coord bus serve /services upper -- tr a-z A-Z
  coord bus send /services upper hello
  coord bus ls /services"""
)
def bus() -> None:
    """Send messages on a message bus, answer them, and list the consumers."""


@bus.command(epilog="Example:  coord bus ls /services -o json")
@click.argument("name", type=GROUP)
@output_option
@pass_settings
def ls(settings: Settings, name: str) -> None:
    """List the processes on the bus NAME, and the addresses whose messages they receive."""
    client = client_of(settings)
    instances = run(client, client.bus(name).instances())
    write_rows(
        settings,
        "instances",
        [_instance_row(instance) for instance in instances],
        {column: itemgetter(column) for column in ("endpoint", "who", "addresses")},
        bus=name,
    )


@bus.command(epilog="Example:  coord bus send /services upper hello")
@click.argument("name", type=GROUP)
@click.argument("address")
@click.argument("message")
@click.option("--json", "is_json", is_flag=True, help="MESSAGE is JSON, not text.")
@click.option("--idempotent", is_flag=True, help="The message may be processed twice: after any error, try the next consumer.")
@pass_settings
def send(settings: Settings, name: str, address: str, message: str, is_json: bool, idempotent: bool) -> None:
    """Send MESSAGE to ADDRESS on the bus NAME, and print the reply.

    One of the address's consumers gets the message.  `-` reads the message from standard input.  A reply that is not text is
    printed as JSON.

    Exit code 3: nobody has received the message.
    """
    text = _read_stdin() if message == "-" else message
    content = _parse_json(text) if is_json else text
    client = client_of(settings)
    producer = client.bus(name).producer(address)
    try:
        reply = run(client, producer.send(content, settings.timeout, idempotent=idempotent))
    except TimeoutError as error:
        raise CommandFailed(Exit.UNAVAILABLE, str(error)) from None
    print(reply if isinstance(reply, str) else json.dumps(reply, default=_json_default))


@bus.command(cls=CommandRunner, epilog="Example:  coord bus serve /services upper -- tr a-z A-Z")
@click.argument("name", type=GROUP)
@click.argument("address")
@click.argument("command", nargs=-1, required=True, type=WORDS)
@click.option("--concurrency", type=click.IntRange(1), default=1, show_default=True, help="Maximum number of commands at a time.")
@click.option("--listen", default="", help="host:port on which this process listens for messages.  [default: any free port]")
@click.option("--insecure", is_flag=True, help="Allow other machines to connect without TLS.")
@pass_settings
def serve(
    settings: Settings, name: str, address: str, command: tuple[str, ...], concurrency: int, listen: str, insecure: bool
) -> int:
    """Run COMMAND for each message to ADDRESS on the bus NAME.

    COMMAND gets the message on its standard input, and its output is the reply.  A message that is not text arrives as JSON.  If
    COMMAND fails, the sender gets an error with the end of its error output.

    Runs until it gets a signal.  When this process ends, its commands end, too, even if it is killed.
    """
    if shutil.which(command[0]) is None:
        raise not_started(command[0], errno.EACCES if os.path.exists(command[0]) else errno.ENOENT)
    with guard_of_many(command[0]) as guard:
        return asyncio.run(_serve_bus_messages(settings, name, address, command, guard.pid, concurrency, listen, insecure=insecure))


async def _serve_bus_messages(
    settings: Settings, path: str, address: str, words: Sequence[str], group: int, concurrency: int, listen: str, *, insecure: bool
) -> int:
    client, target = client_and_target(settings)
    commands = _CommandHandler(words, group, command_environment(target.environment()))
    async with client:
        with Signals().ending_this_task():
            await client.wait_connected(settings.timeout)
            async with client.bus(path, label=f"coord bus serve {address}") as served:
                await served.open(listen, insecure=insecure)
                await served.consumer(address, commands.answer, concurrency=concurrency)
                settings.note(f"coord: this process takes messages to {address} on {path}")
                await asyncio.get_running_loop().create_future()
    return Exit.OK


@dataclass(frozen=True, slots=True)
class _CommandHandler:
    """Runs the command for each message, in a process group that ends with this process."""

    words: Sequence[str]
    group: int
    environment: Mapping[str, str]

    async def answer(self, message: Any) -> str:
        text = message if isinstance(message, str) else json.dumps(message, default=_json_default)
        pipe = asyncio.subprocess.PIPE
        process = await start_process(self.words, self.environment, stdin=pipe, stdout=pipe, stderr=pipe, process_group=self.group)
        try:
            out, complaint = await process.communicate(text.encode())
        except asyncio.CancelledError:
            process.kill()
            raise
        if process.returncode:
            last = complaint.decode(errors="replace").strip()[-_STDERR_TAIL_MAX:]
            raise CommandFailed(Exit.FAILED, f"{self.words[0]} ended with {process.returncode}{': ' if last else ''}{last}")
        return out.decode(errors="replace").removesuffix("\n")


def _instance_row(instance: BusInstance) -> dict[str, Any]:
    return {"endpoint": instance.endpoint, "who": owner_text(instance.owner), "addresses": ", ".join(instance.consumers)}


def _read_stdin() -> str:
    try:
        return sys.stdin.buffer.read().decode("utf-8-sig")
    except UnicodeDecodeError:
        raise click.UsageError("standard input is not UTF-8 text") from None


def _parse_json(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        raise click.UsageError(f"the message is not valid JSON: {error}") from None
    except RecursionError:
        raise click.UsageError("the message has too many lists or objects inside each other") from None


def _json_default(value: object) -> str:
    """Return bytes and times as text: msgpack has these types, but JSON does not."""
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else str(value)
