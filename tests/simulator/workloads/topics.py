"""Clients that use topics: they publish, fetch from any offset, change limits, move a group, and delete topics.

Payloads are unique.  `checkers.records` checks that all acknowledgements and fetches agree about each message.
"""

import random
from collections.abc import Callable
from unittest.mock import patch

from coord_core.client.session.session import Outcome
from coord_core.errors import CoordError, OutcomeUnknown
from coord_core.protocol.results import Done
from coord_core.protocol.topics import (
    EARLIEST,
    LATEST,
    LIMITS,
    Committed,
    Message,
    Published,
    Retention,
    TopicAppend,
    TopicCommit,
    TopicConfigure,
    TopicDelete,
    TopicFetch,
    TopicFetched,
    TopicGroupDelete,
    TopicPublish,
)
from tests.simulator.checkers.records import RecordChecks
from tests.simulator.client import ClientProcess
from tests.simulator.simulator import Violation

TOPICS = ("/topics/a", "/topics/b")
AGE_MS = 3_000


def short_default_age():
    """Let AGE_MS stand for the default age, which spares unread messages unless it is chosen.  No run lasts for 7 days."""
    return patch("coord_core.machine.topics.topics.RETENTION_AGE_MS_DEFAULT", AGE_MS)


class TopicWorker:
    """The topic actions of one worker, one at a time.  Calls `done` after each."""

    def __init__(self, process: ClientProcess, checks: RecordChecks, rng: random.Random, done: Callable[[], None]) -> None:
        self._process = process
        self._checks = checks
        self._rng = rng
        self._done = done

    def act(self, name: str) -> str:
        """Start an action with a unique name, and return its description."""
        draw, path = self._rng.random(), self._rng.choice(TOPICS)
        if draw < 0.1:
            return self._publish_batch(path, [f"{name}/{number}".encode() for number in range(self._rng.choice((1, 3, 20)))])
        if draw < 0.6:
            return self._publish(path, name.encode())
        if draw < 0.85:
            return self._fetch(path)
        if draw < 0.92:
            return self._change(TopicCommit(path, "readers", self._rng.choice((0, 0, 3, 20)), seek=True))
        if draw < 0.93:
            return self._change(TopicGroupDelete(path, "readers"))
        if draw < 0.99:
            retention = Retention(self._rng.choice((300, 2**20)), self._rng.choice((None, 1, 8)), self._rng.choice((None, AGE_MS)))
            only = self._rng.choice((None, tuple(self._rng.sample(LIMITS, self._rng.randint(1, 2)))))
            return self._change(TopicConfigure(path, retention, only))
        return self._change(TopicDelete(path))

    def _publish(self, path: str, payload: bytes) -> str:
        payload = payload.ljust(self._rng.choice((0, 0, 100)), b".")
        timeout_ms = self._rng.choice((None, 300, 3_000))
        # With the short timeout, use an idempotency key: the worker retries the publish as a new request until it knows the offset.
        once = f"/once/{payload.decode()}" if timeout_ms == 300 else ""
        operation = TopicPublish(path, payload, once=once)

        def then(outcome: Outcome) -> None:
            match outcome:
                case Published(offset=offset, topic=topic):
                    self._checks.acknowledged(topic, offset, payload)
                case OutcomeUnknown() if once and self._process.session.over is None:
                    self._checks.repeated(payload)
                    self._process.call(operation, then)
                    return
                case CoordError():
                    pass
                case _:
                    raise Violation(f"a publish to {path} came back as {outcome}")
            self._done()

        self._process.call(operation, then, timeout_ms=timeout_ms)
        return f"publish to {path}"

    def _publish_batch(self, path: str, payloads: list[bytes]) -> str:
        def then(outcome: Outcome) -> None:
            match outcome:
                case Published(offset=offset, topic=topic):
                    for number, payload in enumerate(payloads):
                        self._checks.acknowledged(topic, offset + number, payload)
                case CoordError():
                    pass
                case _:
                    raise Violation(f"a publish of {len(payloads)} messages to {path} came back as {outcome}")
            self._done()

        self._process.call(TopicAppend(path, tuple(map(Message, payloads)), chooses_age=len(payloads) == 1), then)
        return f"publish {len(payloads)} messages to {path}"

    def _fetch(self, path: str) -> str:
        start = self._rng.choice((EARLIEST, LATEST, 0, self._rng.randint(0, 50)))
        query = TopicFetch(path, start, self._rng.choice((1, 5, 1_000)), self._rng.choice((1, 500, 100_000)))
        known = self._checks.ends()

        def then(outcome: Outcome) -> None:
            match outcome:
                case TopicFetched():
                    self._checks.fetched(outcome, known)
                case CoordError():
                    pass
                case _:
                    raise Violation(f"a fetch of {path} came back as {outcome}")
            self._done()

        self._process.ask(query, then)
        return f"fetch {path} from {start}"

    def _change(self, operation: TopicConfigure | TopicCommit | TopicGroupDelete | TopicDelete) -> str:
        def then(outcome: Outcome) -> None:
            if not isinstance(outcome, Done | Committed | CoordError):
                raise Violation(f"{operation} came back as {outcome}")
            self._done()

        self._process.call(operation, then)
        return f"{type(operation).__name__} {operation.path}"
