"""One consumer group of a topic, as a client uses it: its consumer and its offset. `topic` has the public methods.

Rules:
- A group has a position in the cluster before its first message is handed out. Otherwise no consumer would get the messages that
  are published after this one has ended and before the next one starts.
- Every change names the topic's number, so that it does not change a later topic of the same path: offsets of the two have nothing
  to do with each other.
- A client that has lost the group commits nothing until it has claimed the group again.  It would skip messages after a `seek`.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from coord_core.client.core import Core, OwnClaim
from coord_core.client.runtime.driver import ReleaseOf
from coord_core.errors import (
    CoordError,
    NotFound,
    NotHolder,
    SessionExpired,
)
from coord_core.protocol.base import Owner
from coord_core.protocol.topics import (
    Claimed,
    ClaimRefused,
    Committed,
    TopicClaim,
    TopicCommit,
    TopicGroupDelete,
    TopicInfo,
    TopicRelease,
    TopicState,
)
from coord_core.protocol.unions import Operation
from coord_core.types import TopicNumber

if TYPE_CHECKING:
    from coord_core.client.resources.consuming import Consumer

type _Change = TopicClaim | TopicCommit | TopicRelease

#: A wildcard topic number, which matches any topic at the path.
ANY = TopicNumber(0)


class Position(NamedTuple):
    """A position in a topic."""

    #: The id that distinguishes the topic from earlier ones at its path; 0: the topic did not exist.
    number: TopicNumber
    offset: int


class Claim(NamedTuple):
    """A consumer's claim, the result of `claim`: this process is the one consumer of the group."""

    #: The fencing token of this consumer. It rises each time that a consumer acquires the group.
    token: int
    #: The committed offset; None: the group has committed nothing yet.
    committed: int | None


class Sharing:
    """The state that several consumers of one client share for one group.

    For the cluster they are one process, so the client itself lets only one of them have the group.
    """

    def __init__(self) -> None:
        #: This lock is held while a consumer acquires the group, or commits and releases it.
        self.turn = asyncio.Lock()
        #: Returns the consumer that has acquired the group last.
        self.consumer: Callable[[], Consumer[Any] | None] = lambda: None


def release_of(former: OwnClaim | None, release: Operation) -> ReleaseOf:
    """Return a function that gives the operation to release a claim. A claim that the client had before (`former`) is kept."""
    return lambda claimed: None if former is not None and former.token == claimed.token else release


def record_claim(claims: dict[tuple[str, str], OwnClaim], key: tuple[str, str], claimed: Claimed) -> OwnClaim:
    former = claims.get(key)
    is_repeated = former is not None and former.token == claimed.token
    own = claims[key] = OwnClaim(claimed.topic, claimed.token, is_repeated)
    return own


class ConsumerGroup:
    """Made by `AsyncDistributedTopic` for each call."""

    def __init__(self, client: Core, path: str, name: str, owner: Owner) -> None:
        self._client = client
        self._path = path
        self._full_path = client.url.namespace + path
        self._name = name
        self._owner = owner
        self._claimed = client.claimed
        self._key = self._full_path, name

    @property
    def sharing(self) -> Sharing:
        """The state that this client's consumers of the group share."""
        sharing: Sharing = self._client.sharing.setdefault(self._key, Sharing())
        return sharing

    async def claim(self, *, takeover: bool = False, origin: Position | None = None) -> Claim | None:
        """Become the consumer. None: another process is. `origin`: where the group starts if it is new."""
        topic = ANY if origin is None else origin.number
        release = TopicRelease(self._full_path, self._name)
        operation = TopicClaim(self._full_path, self._name, self._owner, takeover, topic)
        result = await self._apply_change(operation, release_of(self._claimed.get(self._key), release))
        if isinstance(result, ClaimRefused):
            self._note_loss()
            return None
        assert isinstance(result, Claimed)
        own = record_claim(self._claimed, self._key, result)
        if origin is None or result.committed is not None:
            return Claim(result.token, result.committed)
        session = self._client.driver().session
        claimed_by = session.attachment_id
        try:
            return Claim(result.token, await self.commit(origin.offset))
        except BaseException as error:
            if not own.is_repeated:
                with contextlib.suppress(CoordError):  # the session has ended, which has released the group
                    self._client.driver().submit_and_forget(release)
            has_lost_session = self._is_lost or session.attachment_id != claimed_by
            if isinstance(error, NotHolder) and has_lost_session:
                raise SessionExpired("the session was lost, and the claim with it: claim the group again") from None
            raise

    async def stand_by(self, origin: Position) -> Position | None:
        """Become the consumer if no other process is, and return the group's position.

        A claim writes a log entry, so this reads the state first. Raises `NotFound`.
        """
        state = await self._fetch_state()
        if not state.topic:
            raise NotFound(f"there is no topic {self._path}", path=self._path)
        is_taken = any(group.name == self._name and group.owner is not None for group in state.groups)
        if is_taken and self._key not in self._claimed:
            return None
        if origin.number != state.topic:
            # The topic was created after the start position was chosen, so read all its messages.
            origin = Position(state.topic, 0)
        claim = await self.claim(origin=origin)
        if claim is None or claim.committed is None:
            return None
        return Position(state.topic, claim.committed)

    @property
    def token(self) -> int:
        """The token of the client's claim; 0: it has none."""
        own = self._claimed.get(self._key)
        return 0 if own is None else own.token

    @property
    def _is_lost(self) -> bool:
        own = self._claimed.get(self._key)
        if own is None:
            return False
        return own.is_lost or not self._client.driver().is_leased()

    async def seek(self, offset: int, topic: TopicNumber = ANY) -> int:
        """Set the position, and let this client's consumer continue there.  `topic`: as for `commit`."""
        if not self._is_lost:
            topic = topic or self._claimed_topic()
        sharing = self.sharing
        async with sharing.turn:
            consumer = sharing.consumer()
            if consumer is not None and consumer._must_release:
                consumer._rewind()
            result: Committed = await self._apply_change(TopicCommit(self._full_path, self._name, offset, True, topic))
        return result.offset

    async def commit(self, offset: int, *, topic: TopicNumber = ANY, missed: int | None = None, token: int = 0) -> int:
        """Move the position forward.

        `topic` and `token`: of the claim under which the messages were read; by default of the client's last one. `missed`: as in
        `TopicCommit`.
        """
        if self._is_lost or token not in (0, self.token):
            self._client.driver().session.check_usable()  # a client that has ended cannot claim the group again
            advice = "subscribe or claim it again, and read from its position"
            raise NotHolder(f"this process has lost the group {self._name}: {advice}", group=self._name)
        topic = topic or self._claimed_topic()
        result = await self._apply_change(TopicCommit(self._full_path, self._name, offset, False, topic, missed, self.token))
        assert isinstance(result, Committed)
        return result.offset

    async def committed(self) -> int | None:
        state = await self._fetch_state()
        return next((group.committed for group in state.groups if group.name == self._name), None)

    async def release(self, *, only_new: bool = False) -> None:
        """Stop being the consumer. `only_new`: unless this client was the consumer before the last claim, too."""
        own = self._claimed.get(self._key)
        if only_new and own is not None and own.is_repeated:
            return
        try:
            await self._apply_change(TopicRelease(self._full_path, self._name, self._claimed_topic(), self.token))
        except NotHolder:
            self._note_loss()
            return
        except NotFound:
            pass
        if own is not None and self._claimed.get(self._key) is own and not own.is_lost:
            del self._claimed[self._key]

    async def forget(self) -> None:
        await self._client.driver().run(TopicGroupDelete(self._full_path, self._name), self._full_path)
        self._claimed.pop(self._key, None)

    def _note_loss(self) -> None:
        if own := self._claimed.get(self._key):
            self._claimed[self._key] = own._replace(is_lost=True)

    def _claimed_topic(self) -> TopicNumber:
        own = self._claimed.get(self._key)
        return ANY if own is None else own.topic

    async def _fetch_state(self) -> TopicState:
        state: TopicState = await self._client.driver().ask(TopicInfo(self._full_path))
        return state

    async def _apply_change(self, change: _Change, release: ReleaseOf | None = None) -> Any:
        return await self._client.driver().run(change, self._full_path, release=release)
