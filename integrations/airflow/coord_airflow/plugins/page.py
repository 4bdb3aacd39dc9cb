"""The page Locks and elections: shows holders, waiters and claims in the namespace of the connection `coord_default`.

Above them, it shows what would spoil a takeover: agents that cannot lead, and DAGs that are paused only in this deployment.
`overview` reads the cluster, and `run_links` finds the DAG runs.

Rule: the page only reads, and only for Airflow users who may see the cluster activity.  It escapes names and labels, because any
client can set them.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from html import escape
from urllib.parse import quote

from airflow.api_fastapi.auth.managers.models.resource_details import AccessView
from airflow.api_fastapi.core_api.security import requires_access_view
from airflow.sdk import conf
from airflow.sdk.exceptions import AirflowNotFoundException
from fastapi import Depends, FastAPI
from fastapi.responses import HTMLResponse

from coord_airflow import internals
from coord_airflow.hooks.coord import CoordHook
from coord_airflow.plugins.overview import CLAIMS_PER_FOLDER, Overview, Party, Resource, read_overview
from coord_airflow.plugins.pauses import paused_only_here
from coord_airflow.plugins.run_links import links_of
from coord_core.client.operators.airflow_claims import Claim
from coord_core.errors import CoordError
from coord_core.protocol.semaphores import SemaphoreParty
from coord_core.text import escaped, show_duration

#: Maximum number of rows in each table of the page.
_ROWS_MAX = 500

#: For each kind: the table's title, the headers of its second and third column, and the state shown for a holder.
_TABLES = {
    "election": ("Elections", "Candidate", "Epoch", "leads"),
    "lock": ("Locks", "Holder or waiter", "Token", "holds"),
    "semaphore": ("Semaphores", "Holder or waiter", "Permits", "holds"),
}

_PAGE = """<!doctype html>
<html lang="en">
<meta charset="utf-8"><title>Locks and elections</title>
<style>
  :root {{ color-scheme: light dark }}
  body {{ font: 14px/1.5 system-ui, sans-serif; margin: 2rem }}
  table {{ border-collapse: collapse }}
  h2 {{ font-size: 1.25rem; margin: 2rem 0 .5rem }}
  td, th {{ padding: .2rem 1.5rem .2rem .5rem; text-align: left; vertical-align: top }}
  td:nth-child(n + 3) {{ white-space: nowrap }}
  tr[id] {{ border-top: 1px solid #8884 }}
  :target {{ background: #fb04 }}
</style>
<script>
  // Airflow shows this page in a frame, in the theme that its user has chosen.
  if (parent !== window) {{
    const outside = parent.document.documentElement
    const follow = () => {{ document.documentElement.style.colorScheme = outside.style.colorScheme }}
    new MutationObserver(follow).observe(outside, {{ attributeFilter: ["style"] }})
    follow()
    // Links in the frame can't load another page into the window, so this tells Airflow's router to show it.
    addEventListener("click", event => {{
      const link = event.target.closest("a")
      if (!link) return
      event.preventDefault()
      parent.history.pushState(null, "", link.href)
      parent.dispatchEvent(new PopStateEvent("popstate"))
    }})
  }}
</script>
{body}
"""

app = FastAPI(openapi_url=None, dependencies=[Depends(requires_access_view(AccessView.CLUSTER_ACTIVITY))])


#: The page needs a login, so no browser or proxy may cache it.
_HEADERS = {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff"}


@app.get("/")
async def show() -> HTMLResponse:
    try:
        async with await CoordHook().aopen(label="Airflow's status page") as client:
            overview = await read_overview(client, conf.get("coord", "deployment", fallback=""), _ROWS_MAX)
    except (CoordError, AirflowNotFoundException) as error:
        why = f"Cannot read locks and elections through the connection coord_default: {error}"
        return HTMLResponse(_PAGE.format(body=f"<p>{_escape_text(why)}</p>"), status_code=503, headers=_HEADERS)
    return HTMLResponse(_PAGE.format(body=await asyncio.to_thread(_render_body, overview)), headers=_HEADERS)


def _render_body(overview: Overview) -> str:
    """Return the HTML of the page's body.  Blocks while it reads Airflow's database."""
    labels = {party.owner.label for resource in overview.resources for party in (*resource.holders, *resource.waiters)}
    links = links_of(labels | {_run_label(claim) for claim in overview.claims})
    body = _render_unhealthy_agents(overview) + _render_paused_dags(overview)
    for kind, (title, who, number, _) in _TABLES.items():
        rows = [row for each in overview.resources if each.row.kind == kind for row in _render_rows(each, overview, links)]
        body += _render_table(title, ("Name", who, number, "State", "For", "Expires in"), rows)
        if kind in overview.incomplete:
            body += "<p>This list is not complete: <code>coord locks ls</code> shows all.</p>"
    rows = [
        _render_row((_escape_text(claim.name), _render_link(_run_label(claim), links), _escape_text(claim.outcome)))
        for claim in overview.claims
    ]
    body += _render_table("Claims", ("Name", "DAG run", "Outcome"), rows)
    if "value" in overview.incomplete:
        body += f"<p>At most the last {CLAIMS_PER_FOLDER} of each DAG: <code>coord airflow-claims ls</code> shows all.</p>"
    return body


def _render_unhealthy_agents(overview: Overview) -> str:
    agents = overview.unhealthy_agents
    if not agents:
        return ""
    rows = [_render_row((_escape_text(agent.host), _escape_text(agent.reason))) for agent in agents[:_ROWS_MAX]]
    advice = "<p>Check that the deployment's Airflow runs, and that the agent can reach its <code>--health-url</code>.</p>"
    return _render_table("Agents that cannot lead", ("Host", "Reason"), rows) + advice


def _render_paused_dags(overview: Overview) -> str:
    found = paused_only_here(internals.paused_dags(), overview.unpaused_elsewhere) if overview.unpaused_elsewhere else {}
    if not found:
        return ""
    rows = [
        _render_row((_render_link(dag_id, {dag_id: f"dags/{quote(dag_id, safe='')}"}), _escape_text(", ".join(deployments))))
        for dag_id, deployments in list(found.items())[:_ROWS_MAX]
    ]
    more = f"<p>{len(found) - len(rows)} more are paused only here.</p>" if len(found) > len(rows) else ""
    advice = "<p>They do not run while this deployment leads. Unpause them here, or pause them in every deployment.</p>"
    return _render_table("DAGs that are paused only here", ("DAG", "Not paused in"), rows) + more + advice


def _render_rows(resource: Resource, overview: Overview, links: Mapping[str, str]) -> list[str]:
    """Return a row for each holder and each waiter.  The first one has the id that `coord_airflow.links` links to."""
    first, *others = list(_render_cells(resource, overview, links)) or [("nobody",)]
    return [
        _render_row((_escape_text(resource.name), *first), f' id="{escape(resource.name)}"'),
        *(_render_row(("", *cells)) for cells in others),
    ]


def _render_cells(resource: Resource, overview: Overview, links: Mapping[str, str]) -> Iterator[tuple[str, ...]]:
    row = resource.row

    def party_cells(party: Party, state: str) -> tuple[str, ...]:
        who = _render_link(party.owner.label or f"{party.owner.host}, process {party.owner.pid}", links)
        number = str(getattr(party, "token", 0) or "")
        if isinstance(party, SemaphoreParty):
            number = f"{party.permits} of {row.limit}"
        return who, number, state, show_duration(party.since_ms / 1000), _format_expiry(party, overview)

    if row.closed is not None:
        yield "nobody", "", _escape_text(f"closed ({row.closed.reason})"), "", show_duration(row.closed.left_ms / 1000)
    yield from (party_cells(holder, _TABLES[row.kind][-1]) for holder in resource.holders)
    if permits := resource.permits_left_out:
        yield "others", f"{permits} of {row.limit}", "hold"
    yield from (party_cells(waiter, "waits") for waiter in resource.waiters)
    if (more := row.waiters_total - len(resource.waiters)) > 0:
        yield f"{more} more", "", "waiting"


def _format_expiry(party: Party, overview: Overview) -> str:
    session = overview.sessions.get(party.session)
    if session is not None and session.detached is not None and session.detached.held_ms is not None:
        return show_duration(session.detached.held_ms / 1000)
    if session is None or session.lease_left_ms is None:
        return "unknown"
    return f"{show_duration(session.lease_left_ms / 1000)}, unless renewed"


def _run_label(claim: Claim) -> str:
    """Return the label that the DAG run of a claim has."""
    return f"{claim.deployment}: {claim.dag_id} {claim.run_id}" if claim.dag_id else "unknown"


def _render_table(title: str, heads: Iterable[str], rows: Sequence[str]) -> str:
    table = f"<table><tr>{''.join(f'<th>{head}</th>' for head in heads)}</tr>{''.join(rows)}</table>"
    return f"<h2>{title}</h2>{table if rows else '<p>None.</p>'}"


def _render_row(cells: Iterable[str], attributes: str = "") -> str:
    """Return a table row.  `cells` are HTML."""
    return f"<tr{attributes}>{''.join(f'<td>{cell}</td>' for cell in cells)}</tr>"


def _render_link(label: str, links: Mapping[str, str]) -> str:
    # The link is relative, because Airflow's base URL may have a path prefix.
    return f'<a href="../{escape(links[label])}">{_escape_text(label)}</a>' if label in links else _escape_text(label)


def _escape_text(text: str) -> str:
    return escape(escaped(text))
