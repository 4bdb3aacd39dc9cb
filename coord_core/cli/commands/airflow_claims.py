"""`coord airflow-claims`: lists which DAG run owns which interval, and frees a claim."""

from dataclasses import asdict, replace
from datetime import UTC, datetime
from operator import itemgetter
from typing import TYPE_CHECKING

import click

from coord_core.cli.client import client_of, run
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.lists import RowPrinter, limit_option, print_pages
from coord_core.cli.names import ELECTION
from coord_core.cli.output import write_json
from coord_core.cli.settings import Settings, output_option, pass_settings
from coord_core.client.operators.airflow_claims import CLAIMS, ClaimsStart, free_claim, list_claims, record_start
from coord_core.text import escaped

if TYPE_CHECKING:
    from coord_core.client.client import AsyncClient


@click.group(
    "airflow-claims",
    epilog="""\b
Examples:
  coord airflow-claims ls nightly/
  coord airflow-claims free nightly/scheduled__2026-01-01T00:00:00+00:00""",
)
def airflow_claims() -> None:
    """List which Airflow DAG run owns which interval, and free a claim.

    Use the namespace of Airflow's connection.
    """


@airflow_claims.command(epilog="Example:  coord airflow-claims ls nightly/ -o json")
@click.argument("prefix", default="")
@limit_option
@output_option
@pass_settings
def ls(settings: Settings, prefix: str, limit: int | None) -> None:
    """List the claims whose names begin with PREFIX."""
    client = client_of(settings)
    fields = {"name": "name", "deployment": "deployment", "dag": "dag_id", "run": "run_id", "outcome": "outcome"}
    printer = RowPrinter(settings, "claims", {column: itemgetter(field) for column, field in fields.items()})
    pages = print_pages(
        lambda rows, after: list_claims(client, _claim_name(prefix), limit=rows, after=after),
        lambda claims: printer.page([asdict(claim) for claim in claims]),
        limit,
    )
    following = run(client, pages)
    printer.end()
    if following is not None:
        settings.note("there are more: use a greater --limit or a longer PREFIX")


@airflow_claims.command(epilog="Example:  coord airflow-claims free nightly/scheduled__2026-01-01T00:00:00+00:00")
@click.argument("name")
@output_option
@pass_settings
def free(settings: Settings, name: str) -> None:
    """Free the claim NAME, so that another DAG run can do its interval.

    Then clear that run in the deployment that leads.  The run that had the claim starts no more tasks once another one has it.

    Exit code 5: there is no such claim.
    """
    client = client_of(settings)
    claim = run(client, free_claim(client, _claim_name(name)))
    if claim is None:
        raise CommandFailed(Exit.NOT_FOUND, f"there is no claim {name}: `coord airflow-claims ls` lists them")
    if settings.output in ("json", "jsonl"):
        write_json(asdict(claim))
    else:
        settings.note(f"freed {claim.name}" + (claim.deployment and f", which belonged to {claim.deployment}"))


@airflow_claims.command(epilog="Example:  coord airflow-claims first /airflow/leader prod-us")
@click.argument("election", type=ELECTION)
@click.argument("member", required=False)
@output_option
@pass_settings
def first(settings: Settings, election: str, member: str | None) -> None:
    """Show or set the deployment that may run intervals from before the first claim.

    It is the one that has led ELECTION first.  In the others, such a run fails, because it may have been done.  Name another
    MEMBER at the end of a move.

    Exit code 5: no deployment has led yet.
    """

    def change(start: ClaimsStart | None) -> ClaimsStart | None:
        return replace(start or ClaimsStart(member), first=member) if member else start

    async def record(client: AsyncClient) -> ClaimsStart | None:
        handle = client.election(election)
        if member and member not in {each.owner.label for each in (await handle.leader(), *await handle.candidates()) if each}:
            settings.note(f"warning: no agent named {member} takes part in {election}; check both names")
        return await record_start(client, election, change)

    client = client_of(settings)
    start = run(client, record(client))
    if start is None:
        raise CommandFailed(Exit.NOT_FOUND, f"no deployment is known to have led {election}")
    if settings.output in ("json", "jsonl"):
        write_json(asdict(start))
    else:
        since = "the first claim" if start.since is None else f"{datetime.fromtimestamp(start.since, UTC):%Y-%m-%d %H:%M:%S} UTC"
        click.echo(f"{escaped(start.first)} may run intervals from before {since}")


def _claim_name(given: str) -> str:
    """Return the name of a claim, also for its whole path."""
    return given.removeprefix(CLAIMS).lstrip("/")
