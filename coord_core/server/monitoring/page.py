"""The web page of a node, at `/`.

It shows what this node knows, so it also works without a leader.  It is read-only.

Rule: names and labels come from clients.  `_escape` escapes them, and the page has no scripts.
"""

from collections.abc import Iterable, Iterator
from datetime import timedelta
from html import escape

from coord_core.health.report import entries_behind
from coord_core.health.verdict import ERROR, judge_own
from coord_core.protocol.locks import ListedLock
from coord_core.protocol.members import Member
from coord_core.protocol.messages import NodeStatus
from coord_core.server.monitoring.report import Inventory
from coord_core.server.monitoring.view import KINDS, PageView
from coord_core.text import escaped, plural

#: The Content-Security-Policy header.  It allows only the page's inline style.
SECURITY = "default-src 'none'; style-src 'unsafe-inline'; form-action 'self'; frame-ancestors 'none'"
#: Seconds until the browser loads the page again.
REFRESH_S = 2

#: Headings of the columns, by section.
_COLUMN_HEADINGS = {
    "locks": ("Name", "Held by", "Token", "For", "Waiting"),
    "elections": ("Name", "Led by", "Epoch", "For", "Waiting"),
    "groups": ("Name", "Members"),
    "parked work": ("Name", "Consumer", "Token", "For", "Parked"),
}
#: The hint for access tokens that may not list locks.
_NAMES_HIDDEN_HINT = "To see locks, elections, groups and topics, use a token with the role read."
_PAGE_TEMPLATE = """<!doctype html>
<html lang="en">
<meta charset="utf-8"><meta name="viewport" content="width=device-width">{refresh}
<title>{title}</title>
<style>
  :root {{ color-scheme: light dark; --line: #8883 }}
  body {{ font: 15px/1.5 system-ui, sans-serif; margin: 2rem auto; max-width: 70rem; padding: 0 1rem }}
  h1 {{ font-size: 1.4rem; margin: 0 }}
  h2 {{ font-size: 1.1rem; margin: 2rem 0 .3rem }}
  p {{ margin: .2rem 0 }}
  .state {{ border-left: .4rem solid; padding: .5rem 1rem; margin: 1rem 0; background: #8881 }}
  .good {{ border-color: #2a2 }}
  .warn {{ border-color: #e90 }}
  .bad {{ border-color: #d22 }}
  table {{ border-collapse: collapse; width: 100%; font-variant-numeric: tabular-nums }}
  th, td {{ text-align: left; vertical-align: top; padding: .25rem 1rem .25rem 0; border-bottom: 1px solid var(--line) }}
  td:first-child {{ overflow-wrap: anywhere }}
  .quiet {{ opacity: .7 }}
</style>
{body}
"""


def page(inventory: Inventory, console: str = "") -> str:
    """`console`: URL of the console.  It can do more, so the page links to it; empty: it is not known."""
    status, view = inventory.activity.status, inventory.view
    refresh = f'<meta http-equiv="refresh" content="{REFRESH_S}">' if view.refreshes else ""
    other = _link(
        "pause updates" if view.refreshes else f"update every {REFRESH_S} seconds", view.link(refreshes=not view.refreshes)
    )
    body = [
        f"<h1>coord</h1><p class=quiet>As seen by node {_escape(status.node)}, at log entry {status.applied_index}; {other}</p>",
        *([f"<p>{_link('Open the console', console)} to search, and to act.</p>"] if console else []),
        *_health_banners(status),
        _nodes_table(status),
        *(_resource_sections(inventory) if view.shows_names else [f"<p class=quiet>{_escape(_NAMES_HIDDEN_HINT)}</p>"]),
        f"<p class=quiet>{plural(status.sessions, 'session')}.</p>",
    ]
    return _PAGE_TEMPLATE.format(refresh=refresh, title=f"coord: {_escape(status.node)}", body="\n".join(body))


def _health_banners(status: NodeStatus) -> Iterator[str]:
    """Yield a banner for each finding, or one that says that nothing is wrong."""
    verdict = judge_own(status)
    for finding in verdict.findings:
        yield _banner("bad" if finding.level is ERROR else "warn", finding.text)
    if not verdict.findings:
        where = f"The data is in {status.engine}. " if status.engine else ""
        more = verdict.tolerates
        spare = f"Tolerates {plural(more, 'more node failure')}." if more else "There is only one node."
        yield _banner("good", f"Healthy. {where}{spare}")


def _banner(kind: str, text: str) -> str:
    return f"<p class='state {kind}' role=status>{_escape(text)}</p>"


def _nodes_table(status: NodeStatus) -> str:
    rows = []
    for member in status.members:
        behind = "copies the state" if member.name in status.copying else entries_behind(status, member)
        rows.append(
            (
                member.name,
                member.client_address,
                _member_role_text(status, member),
                "" if behind is None else behind,
                status.unreached.get(member.name, ""),
            )
        )
    return _table("Nodes", ("Name", "Address", "Role", "Entries behind", "Connection error"), rows)


def _member_role_text(status: NodeStatus, member: Member) -> str:
    """Return the role of a node, in the words of `coord status`; "learner" for a node that does not vote yet."""
    if member.client_address == status.leader:
        return "leader"
    if member.name in status.unreached:
        return "unreachable"
    if status.engine:
        return "standby"
    if member.node_id not in status.voters:
        return "learner"
    return status.role if member.name == status.node else "follower"


def _resource_sections(inventory: Inventory) -> Iterator[str]:
    yield _filter_form(inventory.view)
    yield from _held_resource_tables(inventory)
    yield _topics_table(inventory)


def _filter_form(view: PageView) -> str:
    """Return a field for the start of the names to show.  A page that loads again would erase what is typed, so it has a link."""
    if view.refreshes:
        everything = f"; {_link('all sections', view.link(section='', after=''))}" if view.section else ""
        shown = f"names that begin with {view.prefix}" if view.prefix else "all names"
        return f"<p>Showing {_escape(shown)}; {_link('filter', view.link(refreshes=False, after=''))}{everything}</p>"
    section = f'<input type=hidden name=section value="{_escape(view.section)}">' if view.section else ""
    field = f'<input name=prefix value="{_escape(view.prefix)}" placeholder="/jobs/" size=40>'
    return f"<form><input type=hidden name=still>{section}<label>Names that begin with {field}</label> <button>Show</button></form>"


def _held_resource_tables(inventory: Inventory) -> Iterator[str]:
    # Only the leader knows the present cluster time.  Other nodes measure how long a resource is held only up to their last applied
    # entry, so they show a lower bound.
    duration = "For" if inventory.activity.status.role == "leader" else "For at least"
    for section, found in inventory.sections.items():
        heads = [duration if name == "For" else name for name in _COLUMN_HEADINGS[section]]
        if found.rows:
            yield _table(
                section.capitalize(),
                heads,
                [(row.path, _describe_holder(row), *_numeric_cells(row))[: len(heads)] for row in found.rows],
            )
            yield _next_page_link(inventory, section, found.next)
    if not any(found.rows for found in inventory.sections.values()) and not inventory.view.section:
        yield "<p class=quiet>No locks, elections or groups are in use.</p>"


def _next_page_link(inventory: Inventory, section: str, after: str) -> str:
    """Return a link to the rest of a list, and how long the whole list is."""
    view = inventory.view
    if not after:
        return ""
    total = sum(inventory.activity.names.get(kind, 0) for kind in KINDS.get(section, ("topic",)))
    of_all = "" if view.prefix else f" of {total:,}"
    return f"<p>{_link('next page', view.link(section=section, after=after))}{of_all}, sorted by name</p>"


def _describe_holder(row: ListedLock) -> str:
    if row.closed is not None:
        return f"closed: {row.closed.reason}"
    if row.holder is None:
        return str(row.taken) if row.kind == "group" else "nobody"
    owner = row.holder.owner
    process = f"{owner.host}, process {owner.pid}"
    others = f" and {row.taken - 1} more" if row.taken > 1 else ""
    return (f"{owner.label} ({process})" if owner.label else process) + others


def _numeric_cells(row: ListedLock) -> tuple[str, str, str]:
    token, since = "", ""
    if row.holder is not None:
        token, since = str(row.holder.token), str(timedelta(seconds=row.holder.since_ms // 1000))
    return token, since, str(row.waiters_total or "")


def _topics_table(inventory: Inventory) -> str:
    rows = []
    for path, topic in inventory.topics.topics.items():
        groups = ", ".join(
            f"{group.name}: {group.lag} behind" + (f", {group.missed} missed" if group.missed else "") for group in topic.groups
        )
        rows.append((path, groups, topic.end, topic.end - topic.earliest, topic.bytes))
    if not rows:
        return ""
    table = _table("Topics", ("Name", "Consumer groups", "Published", "Kept", "Bytes"), rows)
    return table + _next_page_link(inventory, "topics", rows[-1][0] if inventory.topics.more else "")


def _table(title: str, heads: Iterable[str], rows: Iterable[Iterable[object]]) -> str:
    written = "".join(f"<tr>{_cells('td', row)}</tr>" for row in rows)
    return f"<h2>{title}</h2><table><tr>{_cells('th', heads)}</tr>{written}</table>"


def _link(text: str, url: str) -> str:
    return f'<a href="{escape(url)}">{_escape(text)}</a>'


def _cells(tag: str, values: Iterable[object]) -> str:
    return "".join(f"<{tag}>{_escape(str(value))}</{tag}>" for value in values)


def _escape(text: str) -> str:
    return escape(escaped(text))
