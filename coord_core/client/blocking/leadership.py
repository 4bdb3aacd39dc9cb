"""`Leadership`: a context manager whose body runs when this process leads."""

from types import TracebackType

from coord_core.client.blocking.bridge import Blocking, Bridge
from coord_core.client.resources.candidacy import AsyncCandidacy, leave
from coord_core.client.resources.election import AsyncDistributedLeaderElection
from coord_core.client.resources.leadership import OneUse, lost_error
from coord_core.client.runtime.blocks import Block
from coord_core.client.tricks.with_statement import Hold, always_released, entering
from coord_core.types import Epoch


class Leadership:
    """A context manager whose body runs when this process leads.

        with client.election("/scheduler").lead() as leadership:
            print("this process leads, epoch", leadership.epoch)

    Made by `DistributedLeaderElection.lead`. A thread cannot be interrupted when leadership
    is lost: check `is_leader_locally` between the steps of the body. From then on, each write
    to coord inside the body raises an error that is both `LockLost` and `LeadershipLost`.
    Leaving the context raises `LeadershipLost`.
    """

    def __init__(self, election: Blocking[AsyncDistributedLeaderElection], timeout: float | None) -> None:
        self._election = election
        self._timeout = timeout
        self._candidacy: AsyncCandidacy | None = None
        self._use = OneUse()
        self._epoch = Epoch(0)

    @property
    def _client(self) -> Bridge:
        return self._election._client

    @property
    def path(self) -> str:
        """The path of the election."""
        return self._election.path

    @property
    def epoch(self) -> Epoch:
        """The epoch in which this process was elected; use it as a fencing token."""
        return self._epoch

    def is_leader_locally(self) -> bool:
        """Return whether this process may assume that it still leads in this epoch. Sends nothing."""
        candidacy = self._candidacy
        return candidacy is not None and candidacy.epoch == self._epoch and candidacy.is_leader_locally()

    def __enter__(self) -> Leadership:
        """Wait to be elected.

        Raises:
            TimedOut: Not elected in time. This process is not a candidate any more.
            CoordError: As `DistributedLeaderElection.enter` does.
        """
        hold, block = entering(self), Block()
        return self._client.acquire(lambda: self._acquire_leadership(hold, block), lambda _: hold.end(), lambda _: self)

    @always_released
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None, hold: Hold
    ) -> None:
        """Resign.

        Raises:
            LeadershipLost: Leadership was lost while the body ran. Not raised if the body
                raised an exception itself.
        """
        candidacy = self._candidacy
        assert candidacy is not None
        candidacy._end_body()
        lost = None if self.is_leader_locally() or candidacy._was_given_up else lost_error(candidacy, self._epoch)
        hold.leave(self._client, lambda: self._resign(error), error)
        if lost is not None and error is None:
            raise lost

    async def _acquire_leadership(self, hold: Hold, block: Block) -> AsyncCandidacy:
        self._candidacy, self._epoch = await self._use.lead(self._election._inner, self._timeout, block)
        hold.start(self._client.send, self._resign)
        return self._candidacy

    async def _resign(self, error: BaseException | None = None) -> None:
        """`error`: the exception that the body raised."""
        assert self._candidacy is not None
        self._candidacy._end_body()
        self._use.is_over = True
        if error is None:
            await self._candidacy.resign()
        else:
            await leave(self._candidacy, error)
