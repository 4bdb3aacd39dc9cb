"""`connect` and `attach`: make a blocking client."""

from collections.abc import Callable
from dataclasses import replace

from coord_core.client.arguments import check_int, text
from coord_core.client.blocking.client import Client
from coord_core.client.url import ClientUrl, hides_url, parse_url


@hides_url
def connect(url: str, *, label: str = "") -> Client:
    """Return a client of the cluster at `url`.

        with coord_core.connect("coord://h1,h2,h3/app") as client:
            print([member.name for member in client.members()])

    Nothing is sent before the first call; `wait_connected` connects now.

    Args:
        url: `coord://[TOKEN@]HOST:PORT,HOST:PORT/NAMESPACE?OPTIONS`; `coords://` uses TLS.
            Name several nodes, so that one may be down. `coord+embedded:///DIRECTORY` runs
            a node inside the processes of one machine. Options are `ttl` (how long the
            session outlives its process, 15s), `timeout` (of a call without its own, 10s),
            `token_file`, and with TLS `trust` (as `coord init` prints it) or `ca`, and `cert`
            and `key`.
        label: Shown to people who ask who holds a lock. Default: the name of the program.

    Raises:
        InvalidUrl: The URL is not valid; the message names the part.
    """
    return Client(url, label=label)


@hides_url
def attach(
    url: str | ClientUrl, session_id: int, lease: Callable[[], float | None], *, label: str = "", cluster_id: str = ""
) -> Client:
    """Return a client that uses a session which another process keeps alive.

        url = "coord://h1,h2,h3/app"
        parent = coord_core.connect(url)
        parent.wait_connected()
        session = parent.session
        child = coord_core.attach(url, session.session_id, lambda: session.lease_deadline)
        print(child.lock("/jobs/part-7").acquire() is not None)
        child.close()
        parent.close()

    For a process and its children: the children's locks are freed when the parent ends, and
    the parent can free those of one child with `close_attachment`. The client has a
    connection of its own.

    Args:
        url: Where the cluster is; see `connect`.
        session_id: Number of the session: the parent's `client.session.session_id`.
        lease: Returns until when the session's lease runs: the parent's
            `client.session.lease_deadline`, passed on unchanged, for example by shared
            memory. It is called often and from several threads, so it must be quick. None, or
            the deadline of another session: the parent does not have this session any more, so
            this client holds nothing. It is lost for good when the cluster confirms that, or
            when the last known deadline passes.
        label: Shown to people who ask who holds a lock. Default: the name of the program.
        cluster_id: The parent's `client.session.cluster_id`. With it, the client refuses other
            clusters, which may have a session with the same number.

    Raises:
        InvalidUrl: The URL is not valid; the message names the part.
        InvalidRequest: `session_id` is not the number of a session.
    """
    parsed = replace(url if isinstance(url, ClientUrl) else parse_url(url), cluster_id=text("cluster_id", cluster_id))
    return Client(parsed, label=label, session_id=check_int("session_id", session_id, 1), lease=lease)
