"""Publishes the audit log of a node to a topic, for the setting `audit_topic`.

The node must not wait for its own cluster.  So a thread publishes the records, with a client like any other.  It takes them from a
bounded queue.  If that is full, further records are only in the node's log, and the topic gets their number later.

Publishing causes no audit record, because it needs only the role `use`.  If the cluster refuses it, there is one record a minute.
"""

import logging
import threading
from collections import deque
from dataclasses import replace

from coord_core.cli.own_node import with_secret
from coord_core.client.blocking.client import Client
from coord_core.client.for_plugins import own_topic
from coord_core.client.resources.topic_data import OutgoingMessage
from coord_core.client.url import ClientUrl
from coord_core.config import ServerConfig
from coord_core.errors import CoordError
from coord_core.server.auth.audit import AuditRecord, line_of
from coord_core.server.log_limiter import LogLimiter
from coord_core.server.server import Server

logger = logging.getLogger("coord.server")

#: Maximum number of queued audit records.
QUEUED_MAX = 2_000
#: Maximum number of records in one request.  Together, they are smaller than the size limit of a request.
BATCH_MAX = 25
#: Retry delay after a failed publish.
RETRY_S = 1.0
#: Maximum time that a stopping node waits for its last records.
STOP_S = 1.0


class AuditTopic:
    """Publishes a node's audit records.  Create it before the node starts, so that no record is missing."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._records: deque[str] = deque()
        self._lost = 0
        self._is_stopping = False
        # Guards `_records`, `_lost` and `_is_stopping`.
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._run_publish_loop, name="coord-audit", daemon=True)
        server.audit.publish = self.add

    def start(self) -> None:
        """Start the publishing thread.  The node is listening by now."""
        self._thread.start()

    def stop(self) -> None:
        """Publish the queued records, if the cluster responds soon.  Call it while the node runs, and not on its event loop."""
        with self._changed:
            self._is_stopping = True
            self._changed.notify()
        if self._thread.ident is not None:
            self._thread.join(STOP_S)

    def add(self, text: str) -> None:
        """Queue a record.  This does not wait."""
        with self._changed:
            if len(self._records) >= QUEUED_MAX:
                self._lost += 1
            else:
                self._records.append(text)
                self._changed.notify()

    # --- methods that run on the publishing thread --------------------------------------------------------------------------------

    def _run_publish_loop(self) -> None:
        config, log_limiter = self._server.config, LogLimiter(600.0)
        url, label = _url_of(config, self._server), f"audit log of {config.name}"
        client = Client(url, label=label)
        while batch := self._next_batch():
            if url != (url := _url_of(config, self._server)):  # the URL changes when the cluster's secret changes
                client.close(STOP_S / 2)
                client = Client(url, label=label)
            try:
                own_topic(client.topic(config.audit_topic)).publish_all([OutgoingMessage(text.encode()) for text in batch])
            except CoordError as error:
                if log_limiter.should_log(error.code):
                    what = "node %s cannot publish its audit log to %s, and tries again: %s"
                    logger.warning(what, config.name, config.audit_topic, error.message)
                if self._wait_for_stop(RETRY_S):
                    break
            else:
                self._remove_published(len(batch))
        client.close(STOP_S / 2)

    def _next_batch(self) -> list[str]:
        """Wait for records, and return the oldest ones; none if the node stops."""
        with self._changed:
            self._changed.wait_for(lambda: self._records or self._is_stopping)
            return [self._records[number] for number in range(min(BATCH_MAX, len(self._records)))]

    def _remove_published(self, count: int) -> None:
        with self._changed:
            for _ in range(count):
                self._records.popleft()
            if self._lost and len(self._records) < QUEUED_MAX:
                self._records.append(line_of(self._server.config.name, AuditRecord("records lost", count=self._lost)))
                self._lost = 0

    def _wait_for_stop(self, pause_s: float) -> bool:
        """Return whether the node stops within the pause."""
        with self._changed:
            return self._changed.wait_for(lambda: self._is_stopping, pause_s)


def _url_of(config: ServerConfig, server: Server) -> ClientUrl:
    """Return the URL of the node's own cluster, with the node's own access token."""
    if secret := server.own_secret():
        # Not the token of programs, which would then seem to be in use.
        return replace(with_secret(ClientUrl((server.client_address,)), secret), token=secret.node_token)
    piped = server.piped_token()
    token_file = "" if config.token_file is None or piped else str(config.token_file)
    ca = "" if config.tls.ca is None else str(config.tls.ca)
    return ClientUrl((server.client_address,), token=config.token or piped, token_file=token_file, tls=config.tls.enabled, ca=ca)
