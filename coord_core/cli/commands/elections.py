"""`coord elections`: shows leaders and candidates, and transfers leadership."""

import asyncio
from collections.abc import Callable, Sequence
from datetime import timedelta
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import click

from coord_core.cli.client import announced, client_of
from coord_core.cli.commands.elect import leader_document
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.lists import limit_option, print_resources, write_rows
from coord_core.cli.names import ELECTION
from coord_core.cli.output import write_json
from coord_core.cli.settings import Settings, name_options, output_option, pass_settings
from coord_core.health.explain import owner_in_sentence, owner_text
from coord_core.protocol.base import Owner

if TYPE_CHECKING:
    from coord_core.client.client import AsyncClient
    from coord_core.client.resources.listed import ResultTuple
    from coord_core.protocol.elections import Candidate
    from coord_core.protocol.locks import ListedLock

_COLUMNS = ("part", "host", "pid", "label", "candidate", "epoch", "session")


@click.group(
    epilog="""\b
Examples:
  coord elections ls
  coord elections show /scheduler
  coord elections transfer /scheduler"""
)
def elections() -> None:
    """Show elections with their leaders and candidates, and transfer leadership."""


@elections.command(epilog="Example:  coord elections ls /jobs/ -o json")
@click.argument("prefix", type=ELECTION, default="/")
@limit_option
@output_option
@pass_settings
def ls(settings: Settings, prefix: str, limit: int | None) -> None:
    """List elections and their leaders, sorted by name.

    Only elections that have candidates and whose names begin with PREFIX are listed.
    """
    columns = {
        "name": lambda row: row["name"],
        "leader": lambda row: owner_text(Owner(row["host"], row["pid"], row["label"])),
        "epoch": lambda row: row["epoch"],
        "for": lambda row: timedelta(milliseconds=row["since_ms"]),
        "candidates": lambda row: row["candidates"],
    }
    print_resources(settings, "elections", ("election",), _election_row, columns, prefix=prefix, limit=limit)


@elections.command(epilog="Example:  coord elections show /scheduler -o json")
@click.argument("name", type=ELECTION)
@click.option("--limit", type=click.IntRange(0), help="Maximum number of waiting candidates.  [default: all]")
@output_option
@name_options
@pass_settings
def show(settings: Settings, name: str, limit: int | None) -> None:
    """Show the leader and the candidates of the election NAME.

    Candidates are listed in the order in which they will lead.  Exit code 5: the election has no candidates.
    """
    leader, waiting = asyncio.run(_fetch_candidates(settings, name, limit))
    if leader is None:
        raise CommandFailed(Exit.NOT_FOUND, f"the election {name} has no candidates")
    if waiting.more:
        settings.note("there are more candidates: use a greater --limit")
    if settings.output in ("json", "jsonl"):
        candidates = [leader_document(candidate) for candidate in waiting]
        write_json({"election": name, "leader": leader_document(leader), "candidates": candidates})
        return
    columns: dict[str, Callable[[Any], object]] = {column: itemgetter(column) for column in _COLUMNS}
    columns["since"] = lambda row: timedelta(milliseconds=row["since_ms"])
    write_rows(settings, "candidates", _candidate_rows(leader, waiting), columns)


@elections.command(epilog="Example:  coord elections transfer /scheduler --to 1042")
@click.argument("name", type=ELECTION)
@click.option(
    "--to",
    type=int,
    default=0,
    help="Number of the next leader, from the column CANDIDATE of `coord elections show`.  [default: the next one that runs]",
)
@click.option("--force", is_flag=True, help="Elect the next leader at once, although the present one still works for a moment.")
@name_options
@pass_settings
def transfer(settings: Settings, name: str, to: int, force: bool) -> None:
    """Transfer the leadership of the election NAME to another candidate.

    The leader stops first: `coord elect` ends its command, or runs --on-lost.  The next candidate leads when that is done, or
    after the TTL of the leader's session.  The former leader becomes the last candidate, but
    `coord elect` with a COMMAND exits with 76.

    Exit code 5: there is no other candidate, or none that runs.
    """
    asyncio.run(_transfer_leadership(settings, name, to, force=force))


def _election_row(row: ListedLock, name: str) -> dict[str, Any]:
    leader = row.holder
    assert leader is not None, "every election has a leader"
    return {
        "name": name,
        "host": leader.owner.host,
        "pid": leader.owner.pid,
        "label": leader.owner.label,
        "epoch": leader.token,
        "session": leader.session,
        "since_ms": leader.since_ms,
        "candidates": row.waiters_total,
    }


async def _fetch_candidates(settings: Settings, path: str, limit: int | None) -> tuple[Candidate | None, ResultTuple[Candidate]]:
    async with client_of(settings) as client:
        election = client.election(path)
        return await election.leader(), await election.candidates(limit)


async def _transfer_leadership(settings: Settings, path: str, to: int, *, force: bool) -> None:
    async with client_of(settings) as client:
        election = client.election(path)
        leader = await election.leader()
        if leader is None:
            raise CommandFailed(Exit.NOT_FOUND, f"the election {path} has no candidates")
        to = to or await _next_live_candidate(client, path)
        waits = f"coord: waiting until {owner_in_sentence(leader.owner)} has stopped"
        await announced(settings, waits, election.transfer(to, epoch=leader.epoch, force=force))
        led = await election.leader()
        if led is not None:
            settings.note(f"{owner_in_sentence(led.owner)} leads {path}, epoch {led.epoch}")


async def _next_live_candidate(client: AsyncClient, path: str) -> int:
    from coord_core.client.operators.listing import shows_life

    waiting = await client.election(path).candidates()
    if not waiting:
        raise CommandFailed(Exit.NOT_FOUND, f"nobody else is a candidate in the election {path}")
    for each in waiting:
        if await shows_life(client._core.driver(), each.session):
            return each.candidate
    raise CommandFailed(
        Exit.NOT_FOUND, f"no other candidate in the election {path} shows a sign of life: try again, or name one with --to"
    )


def _candidate_rows(leader: Candidate, waiting: Sequence[Candidate]) -> list[dict[str, Any]]:
    return [
        {
            "part": "candidate" if candidate is not leader else "leader" if leader.candidate else "stopping",
            **{column: getattr(candidate.owner, column) for column in ("host", "pid", "label")},
            "candidate": candidate.candidate or None,
            "epoch": candidate.epoch or None,
            "session": candidate.session,
            "since_ms": candidate.since_ms,
        }
        for candidate in (leader, *waiting)
    ]
