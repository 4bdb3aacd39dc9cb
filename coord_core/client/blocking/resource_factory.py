"""The blocking forms of the classes in `resource_factory`.

Written by `scripts/blocking.py`: change the async classes instead.
"""

from typing import Any, SupportsFloat

from coord_core.client.arguments import IntLike, Order, ResourcePath, Seconds
from coord_core.client.blocking import by_hand
from coord_core.client.blocking.barrier import Barrier
from coord_core.client.blocking.base_client import BaseClient
from coord_core.client.blocking.bus import DistributedMessageBus
from coord_core.client.blocking.counter import AtomicCounter
from coord_core.client.blocking.detached_lease import DetachedLease
from coord_core.client.blocking.election import DistributedLeaderElection
from coord_core.client.blocking.group import DistributedMembershipGroup
from coord_core.client.blocking.latch import CountDownLatch
from coord_core.client.blocking.limiter import RateLimiter
from coord_core.client.blocking.lock import DistributedLock
from coord_core.client.blocking.parking import ParkingLot
from coord_core.client.blocking.read_write import ReadWriteLock
from coord_core.client.blocking.semaphore import DistributedSemaphore
from coord_core.client.blocking.topic import DistributedTopic
from coord_core.client.blocking.value import DistributedValue
from coord_core.client.resources.listed import ResultList
from coord_core.client.resources.topic_data import TopicListed


class ResourceFactory(BaseClient):
    """Makes the handles of all resources. To make one sends nothing."""

    def lock(
        self,
        path: ResourcePath,
        *,
        label: str | None = None,
        reentrant: bool = False,
        lock_delay: Seconds = 0,
        takeover: str = "wait",
        after_parked: bool = False,
        timeout: Seconds | None = None,
        order: Order | None = None,
    ) -> DistributedLock:
        """Return a handle of the lock at `path`.

            with client.lock("/jobs/nightly", label="report 42") as grant:
                print("fencing token", grant.token)

        A lock has one holder at a time. It need not be created first.

        Args:
            path: Name of the lock, such as "/jobs/nightly".
            label: Shown to people who ask who holds the lock. Default: the client's label.
            reentrant: Let the holder acquire the lock again, through any reentrant handle of
                this client. It must release it as often. Other threads and tasks wait, except
                tasks that the holder has started while it holds the lock.
            lock_delay: Seconds for which nobody gets the lock if this holder ends without
                releasing it.
            takeover: For a client with a detached session: what to do if an earlier attempt
                holds the lock. "wait": get it when that attempt's lease has ended or its client
                was closed, ahead of all other waiters. "fence": take it at once and rely on the
                fencing token.
            after_parked: Do not overtake work that is parked for this lock: while there is any,
                `acquire` fails as after a timeout, although the lock is free.
            timeout: Seconds for which `with` waits for the lock, and `acquire` without a timeout
                of its own; then they raise `TimedOut`. None waits without limit.
            order: Sorts the waiters that have one: a number, a date or a time. The smallest gets
                the lock first. The other waiters keep their places in the queue.

        Raises:
            InvalidRequest: An argument is not valid; the message names it.
        """
        return DistributedLock(
            self._client,
            self._inner.lock(
                path,
                label=label,
                reentrant=reentrant,
                lock_delay=lock_delay,
                takeover=takeover,
                after_parked=after_parked,
                timeout=timeout,
                order=order,
            ),
        )

    def semaphore(
        self,
        path: ResourcePath,
        limit: IntLike,
        *,
        permits: IntLike = 1,
        label: str | None = None,
        after_parked: bool = False,
        adjust: bool = False,
        timeout: Seconds | None = None,
        order: Order | None = None,
    ) -> DistributedSemaphore:
        """Return a handle of the semaphore at `path`.

            with client.semaphore("/downloads", limit=3):
                print("at most 3 downloads run at a time")

        At most `limit` permits are held at a time, over all processes.

        Args:
            path: Name of the semaphore.
            limit: Number of permits. This handle gets none beyond it, unless `set_limit` has
                set another. A lower limit of a semaphore that is in use applies, too.
            permits: How many permits this handle takes at a time.
            label: Shown to people who ask who holds permits. Default: the client's label.
            after_parked: Do not overtake work that is parked for this semaphore; as for `lock`.
            adjust: Make `limit` the semaphore's limit each time this handle acquires, unless
                `set_limit` was called.
            timeout: Seconds to wait for permits, as for `lock`.
            order: Sorts the waiters, as for `lock`.

        Raises:
            InvalidRequest: An argument is not valid; the message names it.
        """
        return DistributedSemaphore(
            self._client,
            self._inner.semaphore(
                path, limit, permits=permits, label=label, after_parked=after_parked, adjust=adjust, timeout=timeout, order=order
            ),
        )

    def read_write_lock(self, path: ResourcePath, *, label: str | None = None) -> ReadWriteLock:
        """Return the read-write lock at `path`.

            with client.read_write_lock("/catalogue").read():
                print("other readers may be here too")

        Many readers hold it at a time, or one writer.

        Args:
            path: Name of the lock.
            label: Shown to people who ask who reads or writes. Default: the client's label.

        Raises:
            InvalidRequest: An argument is not valid; the message names it.
        """
        return ReadWriteLock(self._client, self._inner.read_write_lock(path, label=label))

    def rate_limiter(self, path: ResourcePath, rate: SupportsFloat, burst: IntLike | None = None) -> RateLimiter:
        """Return a handle of the rate limiter at `path`.

            decision = client.rate_limiter("/api/geocoder", rate=5).try_acquire()
            if not decision:
                print("try again in", decision.retry_after, "seconds")

        It grants at most `rate` permits a second over all processes.

        Args:
            path: Name of the rate limiter.
            rate: Permits a second; a `Fraction` such as 1/60 is exact.
            burst: How many permits can be taken at once. None: those of one second, at least 1.

        Raises:
            InvalidRequest: An argument is not valid; the message names it.
        """
        return RateLimiter(self._client, self._inner.rate_limiter(path, rate, burst))

    def value(self, path: ResourcePath) -> DistributedValue:
        """Return a handle of the value at `path`.

            client.value("/settings/mode").set(b"read-only")

        A value is up to 256 KiB of bytes with a version, stored by every node.

        Args:
            path: Name of the value.

        Raises:
            InvalidRequest: The path is not valid.
        """
        return DistributedValue(self._client, self._inner.value(path))

    def counter(self, path: ResourcePath) -> AtomicCounter:
        """Return a handle of the counter at `path`.

            invoice = client.counter("/invoices/last").add()

        A counter is a number that all processes count with; it starts at 0.

        Args:
            path: Name of the counter.

        Raises:
            InvalidRequest: The path is not valid.
        """
        return AtomicCounter(self._client, self._inner.counter(path))

    def latch(self, path: ResourcePath, count: IntLike) -> CountDownLatch:
        """Return a handle of the latch at `path`, which opens after `count` counts.

            client.latch("/import/files", count=3).count_down()

        Args:
            path: Name of the latch.
            count: Number of counts that open it. All clients must pass the same number.

        Raises:
            InvalidRequest: An argument is not valid; the message names it.
        """
        return CountDownLatch(self._client, self._inner.latch(path, count))

    def barrier(self, path: ResourcePath, parties: IntLike, *, label: str | None = None) -> Barrier:
        """Return a handle of the barrier at `path`, where `parties` callers wait for each other.

            meeting = client.barrier("/load-test/start", parties=3).wait(timeout=60)

        Args:
            path: Name of the barrier.
            parties: How many callers must wait before all of them go on. All clients must pass
                the same number.
            label: Shown in the list of waiting clients. Default: the client's label.

        Raises:
            InvalidRequest: An argument is not valid; the message names it.
        """
        return Barrier(self._client, self._inner.barrier(path, parties, label=label))

    def election(self, path: ResourcePath, *, label: str | None = None, takeover: str = "wait") -> DistributedLeaderElection:
        """Return a handle of the leader election at `path`.

            with client.election("/scheduler").lead() as leadership:
                print("this process leads, epoch", leadership.epoch)

        One of all candidates leads. When it resigns or dies, the next one does.

        Args:
            path: Name of the election.
            label: Shown to people who ask who leads. Default: the client's label.
            takeover: For a client with a detached session: what to do if an earlier attempt
                leads. "wait": lead when it has closed its client, or its lease has ended.
                "fence": lead at once, although it may still believe that it leads.

        Raises:
            InvalidRequest: An argument is not valid; the message names it.
        """
        return DistributedLeaderElection(self._client, self._inner.election(path, label=label, takeover=takeover))

    def group(self, path: ResourcePath, *, label: str | None = None) -> DistributedMembershipGroup:
        """Return a handle of the membership group at `path`.

            member = client.group("/workers").join(b"queue=mail")

        Processes join a group to find each other; a member whose process dies leaves it.

        Args:
            path: Name of the group.
            label: Shown to people who list the members. Default: the client's label.

        Raises:
            InvalidRequest: An argument is not valid; the message names it.
        """
        return DistributedMembershipGroup(self._client, self._inner.group(path, label=label))

    def bus(self, path: ResourcePath, *, label: str | None = None) -> DistributedMessageBus:
        """Return a handle of the message bus at `path`.

            reply = client.bus("/services").producer("greet").send("hello", timeout=5)

        On a bus processes send each other messages, directly, and get a reply to each.

        Args:
            path: Name of the bus.
            label: Shown to people who list the processes that take messages. Default: the
                client's label.

        Raises:
            InvalidRequest: An argument is not valid; the message names it.
        """
        return DistributedMessageBus(self._client, self._inner.bus(path, label=label))

    def topic(self, path: ResourcePath, *, label: str | None = None) -> DistributedTopic:
        """Return a handle of the topic at `path`.

            client.topic("/orders").publish(b"new order", key="4711")

        A topic keeps its messages in order, on every node, until its retention removes them.

        Args:
            path: Name of the topic.
            label: Shown to people who ask who consumes it. Default: the client's label.

        Raises:
            InvalidRequest: An argument is not valid; the message names it.
        """
        return DistributedTopic(self._client, self._inner.topic(path, label=label))

    def parking(self, path: ResourcePath, *, label: str | None = None) -> ParkingLot:
        """Return a handle of the parking lot at `path`.

            lot = client.parking("/mail/lot")
            lot.park("alice", "digest-1", b"send it", lock="/mail/locks/alice")

        A parking lot stores work that waits for a lock, and hands it out when the lock is free.

        Args:
            path: Name of the parking lot.
            label: Shown to people who ask who consumes it. Default: the client's label.

        Raises:
            InvalidRequest: An argument is not valid; the message names it.
        """
        return ParkingLot(self._client, self._inner.parking(path, label=label))

    def topics(self, prefix: str = "/", limit: IntLike | None = None) -> ResultList[TopicListed]:
        """Return the topics whose path starts with `prefix`, sorted by path.

        Args:
            prefix: Start of the path, such as "/orders/".
            limit: Number of topics to return at most. None: all.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.topics(prefix, limit))

    def detached_lease(self, path: ResourcePath, token: IntLike, session_id: IntLike, *, name: str = "") -> DetachedLease:
        """Return a lease with which this process can work under a grant of a detached session.

        Args:
            path: Name of the lock, the semaphore, the read-write lock or the election.
            token: The fencing token of the grant, or the epoch of the leadership.
            session_id: Number of the detached session, from the grant or the holder.
            name: For work that moves from process to process: leases with the same name are
                one, and `end` in any of them ends it. Never use a name again after that.
        """
        return DetachedLease(self._client, self._inner.detached_lease(path, token, session_id, name=name))

    def create[R](self, path: ResourcePath, kind: type[R], **options: Any) -> R:
        """Return a handle of a resource, given its class, if the path is free or of that type.

            topic = client.create("/orders", coord_core.DistributedTopic)

        The handle is the same as from the method for that class, such as `topic`. A topic is
        also created; all other resources need no creation.

        Args:
            path: Name of the resource.
            kind: Class of the handle.
            options: Arguments of the method for that class, such as `limit` for a semaphore.

        Raises:
            WrongType: The path belongs to a resource of another type.
            InvalidRequest: An argument is not valid; the message names it.
            Unavailable: The cluster did not answer; try again.
        """
        return by_hand.create(self, path, kind, **options)

    def get[R](self, path: ResourcePath, kind: type[R], **options: Any) -> R:
        """Return a handle of a resource that exists, given its class.

            client.value("/settings/mode").set(b"read-only")
            value = client.get("/settings/mode", coord_core.DistributedValue)

        A resource exists while the cluster stores something for it: a lock while it is held,
        waited for or closed, a topic until it is deleted.

        Args:
            path: Name of the resource.
            kind: Class of the handle.
            options: Arguments of the method for that class.

        Raises:
            NotFound: There is nothing at the path.
            WrongType: The path belongs to a resource of another type.
            InvalidRequest: An argument is not valid; the message names it.
            Unavailable: The cluster did not answer; try again.
        """
        return by_hand.get(self, path, kind, **options)
