"""`coord dev`: a cluster on this machine, for development and tests.

This process starts the nodes, waits for a leader, prints the URL, and then sleeps until a signal comes or a node ends.
"""

import fcntl
import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

import click

from coord_core.cli.command_argument import WORDS, CommandRunner
from coord_core.cli.dev_nodes import LocalCluster, url_of
from coord_core.cli.exits import CommandFailed, Exit
from coord_core.cli.output import console, table, write_json, write_plain
from coord_core.cli.processes import FORWARDED, not_ignored
from coord_core.cli.settings import Settings, output_option, pass_settings
from coord_core.cli.supervisor.starting import command_environment, command_line, not_started
from coord_core.system.parent_death import die_with_parent
from coord_core.text import plural

#: Maximum time until there is a leader.  On a busy machine, starting the interpreters alone can take half a minute.
START_SECONDS_MAX = 120.0
_POLL_INTERVAL_S = 0.03
#: The schema name or key prefix under which `coord dev` keeps its data in a shared database.
OWN_PLACE = "coord_dev"
_AWAITED_SIGNALS = {signal.SIGTERM, signal.SIGINT, *not_ignored([signal.SIGHUP]), signal.SIGCHLD}
#: A terminal sends these signals to this process's whole group, which includes COMMAND.
_TERMINAL_SIGNALS = {signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP, signal.SIGCONT, signal.SIGWINCH}
_COMMAND_SIGNALS = set(FORWARDED) - _TERMINAL_SIGNALS


@click.command(
    cls=CommandRunner,
    epilog="""\b
Examples:
  coord dev
  coord dev --nodes 5 --data ./cluster --port 7400
  coord dev -- pytest tests/""",
)
@click.option("--nodes", type=click.IntRange(1, 9), help="Number of nodes.  [default: 3, or as in --data]")
@click.option(
    "--data",
    type=click.Path(file_okay=False, path_type=Path),
    help="Keep the data in this directory.  Started with it again, the cluster has the same URL.  [default: a temporary directory]",
)
@click.option(
    "--port",
    type=click.IntRange(1, 65535),
    help="Port of the first node; the others use the ports after it.  [default: free ports]",
)
@click.option(
    "--engine",
    default="",
    help="Keep the cluster's data in this database, such as postgresql://user:password@host/database, and not in files.  "
    f"[schema or prefix: {OWN_PLACE}, unless the URL has one]",
)
@click.option("--audit-topic", default="/audit", show_default=True, help='The topic for the audit log of the nodes; "" for none.')
@click.argument("command", nargs=-1, type=WORDS)
@output_option
@pass_settings
def dev(
    settings: Settings,
    nodes: int | None,
    data: Path | None,
    port: int | None,
    engine: str,
    audit_topic: str,
    command: tuple[str, ...],
) -> int:
    """Run a cluster on this machine, for development and tests.

    It prints the cluster's URL and runs until Ctrl-C.  With COMMAND, it runs COMMAND with COORD_URL in its environment, stops when
    COMMAND ends, and returns its exit code.

    Each node logs to NAME.log in the data directory.  A node that ends is reported, but not restarted.

    With -o json, the output is one line: {"url": .., "nodes": [{"name": .., "pid": .., "listen": ..}, ..], "data": ..}
    """
    # Block the signals before any thread starts.  Otherwise a thread that is still exiting could get a signal that is meant for
    # COMMAND, and that signal would end this process.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, _AWAITED_SIGNALS | _COMMAND_SIGNALS if command else _AWAITED_SIGNALS)
    signal.signal(signal.SIGCHLD, _ignore_signal)  # macOS drops a signal that has no handler, and `sigwait` would not return
    directory = _prepare_data_directory(data)
    has_pages = settings.output == "table" and not command
    cluster = LocalCluster(directory, engine=with_own_place(engine), has_pages=has_pages, audit_topic=audit_topic)
    try:
        cluster.plan(nodes, port)
        cluster.start()
        _wait_for_leader(cluster)
        _announce_cluster(settings, cluster, runs_command=bool(command))
        return _run_command(settings, cluster, command, blocked) if command else _monitor_nodes(settings, cluster)
    except _StartInterrupted as stopped:
        return 0 if not command else 128 + stopped.signum
    finally:
        for node in cluster.stop():
            settings.note(f"coord: node {node.plan.name} (pid {node.pid}) is killed, and ends when its disk answers")
        if data is None:
            shutil.rmtree(directory, ignore_errors=True)


def _ignore_signal(*_: object) -> None:
    """A signal handler that does nothing: `sigwait` returns the signal."""


class _StartInterrupted(Exception):
    """A signal arrived before the cluster was ready."""

    def __init__(self, signum: int) -> None:
        super().__init__(signum)
        self.signum = signum


def _prepare_data_directory(data: Path | None) -> Path:
    if data is None:
        directory = tempfile.mkdtemp(prefix="coord-dev-")
        # Lock the directory, because systemd deletes old files in /tmp unless their directory is locked.  The files of an idle
        # cluster get old, because it writes nothing.
        fcntl.flock(os.open(directory, os.O_RDONLY), fcntl.LOCK_SH)
        return Path(directory)
    data.mkdir(mode=0o700, parents=True, exist_ok=True)
    return data.absolute()


def with_own_place(engine: str) -> str:
    """Return the URL with a schema or prefix of its own.  In those of a real cluster, these nodes would be its standbys."""
    location, _, options = engine.partition("?")
    if engine.startswith("etcd:"):
        _, _, after_scheme = location.partition("://")
        has_prefix = bool(after_scheme.partition("/")[2])
        return engine if has_prefix else f"{location.rstrip('/')}/{OWN_PLACE}?{options}".rstrip("?")
    if not engine or "coord_schema=" in options:
        return engine
    return f"{location}?{options}&coord_schema={OWN_PLACE}".replace("?&", "?")


# --- startup ----------------------------------------------------------------------------------------------------------------------


def _wait_for_leader(cluster: LocalCluster) -> None:
    """Return when a quorum of the nodes agrees on a leader, it knows all nodes that can take over, and none of them lags.

    Raises `CommandFailed` if a node has ended, or after START_SECONDS_MAX.
    """
    import asyncio

    from coord_core.client.operators.status import ask_cluster

    end = time.monotonic() + START_SECONDS_MAX
    addresses = [plan.listen for plan in cluster.plans]

    def is_ready() -> bool:
        report = asyncio.run(ask_cluster(addresses, (), None, timeout_s=1.0))
        if any(status.lag for status in report.answered):
            return False
        leader = report.elected
        # A Raft cluster has its members in the log.  With a shared database, the leader knows only the nodes that have connected to
        # it.
        return leader is not None and (not cluster.engine or len(leader.members) >= len(cluster.plans))

    while not is_ready():
        for node in cluster.ended():
            raise CommandFailed(Exit.FAILED, node.how_it_ended())
        if time.monotonic() > end:
            raise CommandFailed(
                Exit.UNAVAILABLE, f"no leader after {START_SECONDS_MAX:g} s; the nodes' logs are in {cluster.directory}"
            )
        time.sleep(_POLL_INTERVAL_S)
        if pending := signal.sigpending() & (_AWAITED_SIGNALS - {signal.SIGCHLD}):
            raise _StartInterrupted(signal.sigwait(pending))


def _url_of(settings: Settings, cluster: LocalCluster) -> str:
    from coord_core.cli.target import target_of

    return target_of(Settings(url_of(cluster.plans), settings.namespace)).text


def _announce_cluster(settings: Settings, cluster: LocalCluster, *, runs_command: bool) -> None:
    url = _url_of(settings, cluster)
    rows = [{"name": node.plan.name, "pid": node.pid, "listen": node.plan.listen} for node in cluster.nodes]
    if settings.output in ("json", "jsonl"):
        write_json({"url": url, "nodes": rows, "data": str(cluster.directory)})
    elif runs_command:
        settings.note(f"coord: {plural(len(rows), 'node')} at {url}")
    elif settings.output == "plain":
        write_plain([(url,), *(tuple(row.values()) for row in rows)])
    else:
        _print_cluster(settings, url, cluster)


def _print_cluster(settings: Settings, url: str, cluster: LocalCluster) -> None:
    out = console(color=settings.color)
    rows = [(it.plan.name, str(it.pid), it.plan.listen, f"http://{cluster.pages[it.plan.name]}") for it in cluster.nodes]
    out.print(table(out, ("NODE", "PID", "ADDRESS", "IN A BROWSER"), rows))
    console_url = cluster.start_console()
    install = "For the console, run `pip install '.\\[console]'` in a checkout of coord, and start `coord dev` again."
    out.print(f"\nThe console is at {console_url}" if console_url else f"\n{install}")
    what = "logs" if cluster.engine else "data and logs"
    out.print(f"The cluster is ready.  Its {what} are in {cluster.directory}.  Ctrl-C stops it.\n\nTry, in another terminal:\n")
    out.print(f"  export COORD_URL={url}")
    out.print("  coord status")
    out.print("  coord lock /jobs/nightly -- sh -c 'echo token $COORD_FENCING_TOKEN; sleep 10'")
    if len(cluster.nodes) > 1:
        out.print(f"  kill -9 {cluster.nodes[0].pid}      # and ask for the status again\n")


# --- while the cluster runs -------------------------------------------------------------------------------------------------------


def _monitor_nodes(settings: Settings, cluster: LocalCluster) -> int:
    """Report nodes that end, until a signal comes."""
    while True:
        _report_exited_nodes(cluster)
        if signal.sigwait(_AWAITED_SIGNALS) != signal.SIGCHLD:
            settings.note("coord: stopping the nodes")
            return Exit.OK


def _report_exited_nodes(cluster: LocalCluster) -> None:
    for node in cluster.ended():
        click.echo(f"coord: {node.how_it_ended()}.  To have all nodes again, restart `coord dev`", err=True)


def _run_command(settings: Settings, cluster: LocalCluster, command: tuple[str, ...], blocked: set[int]) -> int:
    """Run COMMAND and return its exit code.  `blocked`: the signals that were blocked when this process started."""
    parent = os.getpid()

    def bind_to_parent() -> None:
        die_with_parent(parent, signal.SIGTERM)
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)

    environment = command_environment({"COORD_URL": _url_of(settings, cluster)})
    try:
        process = subprocess.Popen(command_line(command), env=environment, close_fds=False, preexec_fn=bind_to_parent)
    except OSError as error:
        raise not_started(command[0], error.errno or 0) from None
    while process.poll() is None:
        _report_exited_nodes(cluster)
        signum = signal.sigwait(_AWAITED_SIGNALS | _COMMAND_SIGNALS)
        if signum in _COMMAND_SIGNALS:
            process.send_signal(signum)
    code: int = process.returncode
    return code if code >= 0 else 128 - code
