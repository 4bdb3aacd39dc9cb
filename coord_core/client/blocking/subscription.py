"""`Subscription`: the blocking form of `Consumer`."""

from collections.abc import Iterator
from contextlib import suppress
from types import TracebackType

from coord_core.client.arguments import Seconds
from coord_core.client.blocking.bridge import Bridge
from coord_core.client.resources.consuming import Consumer
from coord_core.client.runtime.nested_calls import record_iteration
from coord_core.client.tricks.with_statement import Hold, always_released, entering
from coord_core.errors import CoordError, SessionClosed


class Subscription[M](Iterator[M]):
    """The messages of a topic, or the work of a parking lot, one after the other.

        client.topic("/orders").publish(b"new order")
        with client.topic("/orders").subscribe("earliest") as orders:
            for order in orders:
                print(order.payload)
                break

    Asking for the next message marks the one before as processed. It closes itself when
    nothing refers to it any more, as after a `break`. `with` closes it at once. Made by
    `subscribe` and `consume`.

    Attributes:
        missed: How many messages the topic's retention deleted before this subscription got
            them. Each time, a warning is logged.
    """

    def __init__(self, client: Bridge, inner: Consumer[M]) -> None:
        self._client = client
        self._inner = inner

    def __next__(self) -> M:
        record_iteration()
        try:
            return self._client.run(self._inner.__anext__, self._requeue_message)
        except StopAsyncIteration, SessionClosed:  # `SessionClosed` is raised if the client's thread has already stopped
            raise StopIteration from None

    def wait_message(self, timeout: Seconds | None = None) -> M | None:
        """Return the next message, or None if none comes within `timeout`.

            client.topic("/orders").publish(b"new order")
            with client.topic("/orders").subscribe("earliest") as orders:
                if order := orders.wait_message(timeout=5):
                    print(order.payload)

        It marks the message before as processed, as iteration does. After a timeout, the
        subscription stays open and loses no message. None does not mean that there are no
        messages: the cluster may be down, or the group may have another consumer.

        Args:
            timeout: Seconds to wait. None: no limit. 0: return only a message that has
                reached this process; others are fetched for a later call.

        Raises:
            SessionClosed: The subscription or its client is closed.
            CoordError: As iteration does, for example `WrongType` or `PermissionDenied`.
        """
        record_iteration()
        return self._client.run(lambda: self._inner.wait_message(timeout), self._requeue_message)

    def start(self) -> None:
        """Subscribe now, instead of with the first message that you ask for.

        From then on ATOMIC publishes wait for this subscription, unless it has found that the group
        has another consumer.

        Raises:
            InvalidRequest: The start is an offset beyond the topic's end.
            CoordError: As every call does.
        """
        self._client.run(self._inner.start)

    def worked_off(self) -> None:
        """Mark the last message as processed, without asking for the next one."""

        async def worked_off() -> None:
            self._inner.worked_off()

        with suppress(SessionClosed):  # the message will be delivered again
            self._client.run(worked_off)

    def commit(self) -> None:
        """Mark the last message as processed, and commit it now instead of with the next ones.

        Works also with `commit=False`. Does nothing without a group. If the call fails or is
        interrupted, the next read starts at the group's position, and closing commits nothing.

        Raises:
            NotHolder, NotFound: Messages that were returned cannot be committed, because this
                process has lost the group, or the topic was deleted. Raised once, and not if
                they were read again. The call commits nothing. Iteration continues at the
                group's position when this one becomes the consumer again.
            OutcomeUnknown, SessionExpired: The commit may have been stored. Repeat it before the
                next read. For a topic, check `committed` before you undo any work.
            CoordError: As every call does.
        """
        try:
            self._client.run(self._inner.commit)
        except CoordError:
            raise
        except BaseException:  # an interruption may come before the client's thread has started the commit
            self._client.send(self._note_failed_commit)
            raise

    def is_consumer_locally(self) -> bool:
        """Return whether this subscription is the group's consumer, as far as it knows.

        Always true without a group.
        """
        return self._inner.is_consumer_locally()

    @property
    def missed(self) -> int:
        return self._inner.missed

    def close(self) -> None:
        """Stop reading, and commit what was processed.

        A message that is still being processed comes again, to the group's next consumer. Does
        nothing if it is closed already.
        """
        self._client.end(self._inner.aclose)

    def __enter__(self) -> Subscription[M]:
        hold = entering(self)
        hold.start(self._client.send, self._inner.aclose)
        if self._inner._has_open_start:
            try:
                self._client.run(self._inner._fix_start)
            except SessionClosed:
                pass  # reading ends at once
            except CoordError:
                hold.forget()
                raise
        return self

    @always_released
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, hold: Hold
    ) -> None:
        self._client.end(lambda: hold.end(lambda: self._inner.__aexit__(kind, error, trace)))

    async def _note_failed_commit(self) -> None:
        self._inner._note_failed_commit()

    async def _requeue_message(self, message: M) -> None:
        self._inner._take_back(message)
