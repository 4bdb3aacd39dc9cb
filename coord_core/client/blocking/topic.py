"""The blocking forms of the classes in `resources.topic`.

Written by `scripts/blocking.py`: change the async classes instead.
"""

from collections.abc import Callable, Iterable, Mapping

from coord_core.client.arguments import Data, IntLike, ResourcePath, Seconds
from coord_core.client.blocking import by_hand
from coord_core.client.blocking.bridge import Blocking
from coord_core.client.blocking.subscription import Subscription
from coord_core.client.resources.consumer_group import Claim
from coord_core.client.resources.group import ANNOUNCE_TIMEOUT_S
from coord_core.client.resources.listed import ResultList
from coord_core.client.resources.listeners import Listener
from coord_core.client.resources.topic import AsyncDistributedTopic
from coord_core.client.resources.topic_data import (
    NOT_GIVEN,
    Consistency,
    From,
    NotGiven,
    OutgoingMessage,
    Published,
    TopicMessage,
    TopicStatus,
)
from coord_core.protocol.topics import RETENTION_BYTES_DEFAULT


class DistributedTopic(Blocking[AsyncDistributedTopic]):
    """A topic: messages in order, stored by every node until the retention removes them.

        topic = client.topic("/orders")
        topic.publish(b"new order", key="4711")
        with topic.subscribe(group="billing") as orders:
            for order in orders:
                print(order.offset, order.payload)
                break

    All readers see the same messages at the same offsets. The cluster remembers how far
    each consumer group has read. Publishing creates the topic.

    Made by `Client.topic`.

    Attributes:
        consistency: When `publish` returns; see `with_consistency`.

    Raises:
        Unavailable, DiskFull, Busy: By every change: nothing was changed; try again.
        SessionExpired: By every change: the session was lost, and nothing was changed.
        OutcomeUnknown: By every change: it was sent, but not confirmed. Check before you
            try again, or publish with `once`.
        WrongType: The path belongs to a resource of another type.
        LimitExceeded: A message is too large, or there are too many topics or groups.
    """

    @property
    def consistency(self) -> Consistency:
        """When `publish` returns; see `with_consistency`."""
        return self._inner.consistency

    _chooses_age = False

    def with_consistency(self, consistency: Consistency) -> DistributedTopic:
        """Return a handle of the same topic whose `publish` returns as `consistency` says."""
        return DistributedTopic(self._client, self._inner.with_consistency(consistency))

    def create(
        self,
        *,
        max_bytes: IntLike = RETENTION_BYTES_DEFAULT,
        max_records: IntLike | None = None,
        max_age: Seconds | NotGiven | None = NOT_GIVEN,
    ) -> bool:
        """Create the topic; return False if it exists already, which does not change it.

        Args:
            max_bytes: How many bytes to keep; default 1 GiB.
            max_records: How many messages to keep; up to 1/64 more may be there. None: no
                limit.
            max_age: Seconds to keep each message, read or not, by the cluster's clock, which
                stands still without a leader. None: no limit. Default: 7 days, and until every
                consumer group has read the message.
        """
        return self._client.run(lambda: self._inner.create(max_bytes=max_bytes, max_records=max_records, max_age=max_age))

    def configure(
        self,
        *,
        max_bytes: IntLike | NotGiven = NOT_GIVEN,
        max_records: IntLike | NotGiven | None = NOT_GIVEN,
        max_age: Seconds | NotGiven | None = NOT_GIVEN,
    ) -> None:
        """Change the limits that are given. The others stay as they are.

        Args:
            max_bytes, max_records, max_age: As for `create`.

        Raises:
            NotFound: There is no such topic.
        """
        self._client.run(lambda: self._inner.configure(max_bytes=max_bytes, max_records=max_records, max_age=max_age))

    def delete(self) -> None:
        """Delete the topic with its messages and groups. Does nothing if there is none."""
        self._client.run(self._inner.delete)

    def info(self) -> TopicStatus | None:
        """Return the state of the topic; None if there is none.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(self._inner.info)

    def publish(
        self,
        message: Data,
        headers: Mapping[str, str | Data] | None = None,
        key: str | Data | None = None,
        timeout: Seconds = ANNOUNCE_TIMEOUT_S,
        *,
        once: ResourcePath | None = None,
        once_ttl: Seconds | None = None,
        fence: tuple[ResourcePath, IntLike] | None = None,
    ) -> Published:
        """Append a message; return its offset when a majority of nodes has stored it.

            topic = client.topic("/orders")
            published = topic.publish(b"paid", key="4711", once="/orders/4711/paid")
            print("offset", published.offset)

        Messages that are published one after the other keep their order. Of several sent at the
        same time, one that the cluster was too busy for may be stored after later ones.

        Args:
            message: At most 256 KiB.
            headers: Names and values that consumers can read.
            key: What the message is about, such as an order's number.
            timeout: With ATOMIC consistency: seconds to wait until all current subscribers have
                processed the message. `unacknowledged` of the result lists those that have not.
                The message is stored in any case.
            once: Path of your choice that identifies the message, such as "/orders/4711/paid".
                If it was published under this path within the last 7 days, nothing is appended
                and the first offset is returned.
            once_ttl: Seconds for which the cluster remembers `once`, if not 7 days.
            fence: Path of a lock, semaphore or election, and the token or epoch: append the
                message only while it is held under that token.

        Raises:
            StaleToken: It is not held under the token of `fence`. Nothing was appended; stop.
            LimitExceeded: The cluster remembers as many messages as it can. Use a shorter
                `once_ttl`.
        """
        return self._client.run(
            lambda: self._inner.publish(message, headers, key, timeout, once=once, once_ttl=once_ttl, fence=fence)
        )

    def publish_all(self, messages: Iterable[OutgoingMessage]) -> Published | None:
        """Append messages one behind the other, all or none; return the offset of the first.

        It does not wait for subscribers, whatever the consistency.

        Args:
            messages: At most 1,000 `OutgoingMessage`, of 512 KiB together: payload, key,
                headers and 48 bytes each.

        Returns:
            The place of the first message; None if there are no messages.

        Raises:
            InvalidRequest: A message is not valid.
            LimitExceeded: There are too many messages or bytes.
        """
        return self._client.run(lambda: self._inner.publish_all(messages))

    def read(self, from_: From = "earliest", limit: IntLike = 1000) -> ResultList[TopicMessage]:
        """Return messages that are in the topic now.

            for message in client.topic("/orders").read("earliest", limit=10):
                print(message.offset, message.payload)

        Args:
            from_: Where to start: "earliest", "latest", an offset, a `timedelta` (how long ago)
                or a `datetime`. A time starts up to a second early. A future time is the same
                as "latest".
            limit: Number of messages to return at most.

        Returns:
            A list. If its `more` is True, read on from the offset after its last message.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.read(from_, limit))

    def subscribe(self, from_: From | None = None, *, group: str | None = None, commit: bool = True) -> Subscription[TopicMessage]:
        """Iterate over messages, including those that are published later.

            client.topic("/orders").publish(b"new order")
            with client.topic("/orders").subscribe(group="billing") as orders:
                for order in orders:
                    print(order.payload)
                    break

        Iteration continues after lost connections and sessions. Asking for the next message
        marks the one before as processed. After a crash, messages that were not committed come
        again.

        Args:
            from_: Where to start, as for `read`. Default: "earliest" for a group, otherwise
                "latest". "latest" and an age count from when you enter the subscription's
                block, call `start()` or ask for the first message.
            group: Read as the one consumer of this group, waiting until it has no other.
                `from_` counts only if the group is new; the cluster stores its start before the
                first message is returned.
            commit: Commit processed messages from time to time. False: call `commit` yourself.

        Raises:
            Unavailable: By entering the block at "latest" or a time, if the cluster did not
                answer; try again.
            InvalidRequest: By entering or reading, if the offset is beyond the topic's end.
        """
        return Subscription(self._client, self._inner.subscribe(from_, group=group, commit=commit))

    def __iter__(self) -> Subscription[TopicMessage]:
        return self.subscribe()

    def on_message(
        self, listener: Listener[TopicMessage], from_: From | None = None, *, group: str | None = None
    ) -> Callable[[], None]:
        """Call `listener(message)` for messages, one after the other.

            def bill(order):
                print(order.payload)

            stop = client.topic("/orders").on_message(bill, group="billing")
            stop()

        Returns when subscribed: from then on, ATOMIC publishes wait for the listener. It continues
        after an outage, and when a refused access token is accepted again.

        Args:
            listener: Function or coroutine function. A plain function runs on the client's
                callback thread. If it raises, the exception is logged. With a group, it gets
                the message again after a pause of up to 5 seconds, and later messages wait.
                Without one, it continues with the next message.
            from_: Where to start, as for `subscribe`.
            group: Read as the one consumer of this group, as for `subscribe`.

        Returns:
            A function that stops the calls. It lets a running call finish, for up to 2 seconds.
        """
        return by_hand.on_message(self, listener, from_, group=group)

    def commit(self, group: str, offset: IntLike | TopicMessage) -> int:
        """Record that a group has processed all messages before `offset`; return its offset.

        The offset only moves forward; use `seek` to go back.

        Args:
            group: Name of the consumer group.
            offset: The last message that was processed, or the offset of the *next* message.

        Raises:
            NotHolder: Another process is the group's consumer, or this client has lost the
                group and has not claimed it again.
            NotFound: There is no such topic, or it was deleted and created again since the
                message was read.
            InvalidRequest: The offset is behind the end of the topic.
        """
        return self._client.run(lambda: self._inner.commit(group, offset))

    def seek(self, group: str, to: From | TopicMessage) -> int:
        """Let a group continue from another place, forward or back; return the offset.

        If a subscription of this client is the group's consumer, it continues there.

        Args:
            group: Name of the consumer group.
            to: Where to continue, as for `read`, or the message that comes next.

        Raises:
            NotHolder: Another process is the group's consumer.
            NotFound: There is no such topic, or it was deleted and created again since the
                message was read.
            InvalidRequest: The offset is behind the end of the topic.
        """
        return self._client.run(lambda: self._inner.seek(group, to))

    def committed(self, group: str) -> int | None:
        """Return the offset of the next message for a group; None if it has committed nothing.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.committed(group))

    def claim(self, group: str, *, takeover: bool = False, from_: From | None = None) -> Claim | None:
        """Become the one consumer of a group until this process ends or calls `release`.

        `subscribe(group=...)` does this by itself. While a group has a consumer, no other process
        can commit.

        Args:
            group: Name of the consumer group.
            takeover: Replace the current consumer, which cannot commit any more.
            from_: Where a new group starts, as for `read`. The cluster stores it, so that the
                next consumer continues there. None: commit the start yourself.

        Returns:
            The consumer's claim, with a `token` that rises with every new consumer, and the
            `committed` offset. None if another process is the consumer.

        Raises:
            NotFound: There is no such topic.
        """
        return self._client.run(
            lambda: self._inner.claim(group, takeover=takeover, from_=from_), lambda _: self._inner._undo_claim(group)
        )

    def release(self, group: str) -> None:
        """Stop being the consumer of a group. Does nothing if this process is not."""
        self._client.run(lambda: self._inner.release(group))

    def forget_group(self, group: str) -> None:
        """Delete a group and its offset.

        Raises:
            NotHolder: Another process is the group's consumer.
        """
        self._client.run(lambda: self._inner.forget_group(group))
