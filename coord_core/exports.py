"""The public names of `coord_core`.  To add one, import it here and list it in `docs/reference.toml`.

Rule: every type that a public call returns, or that a public attribute has, is public.
"""

# ruff: noqa: I001 -- sorted by topic

# Connecting
from coord_core.client.blocking.connecting import connect as connect
from coord_core.client.blocking.client import Client as Client
from coord_core.client.view import SessionView as SessionView
from coord_core.client.session.effects import SessionState as SessionState
from coord_core.client.blocking.connecting import attach as attach
from coord_core.client.detached import Detached as Detached
from coord_core.client.blocking.detached_lease import DetachedLease as DetachedLease
from coord_core.protocol.base import Owner as Owner

# Locks and limits
from coord_core.client.blocking.lock import DistributedLock as DistributedLock
from coord_core.client.blocking.lock_handle import Grant as Grant
from coord_core.client.blocking.lock_handle import Attempt as Attempt
from coord_core.client.resources.lock_handle import Job as Job
from coord_core.protocol.locks import LockParty as LockParty
from coord_core.protocol.locks import LockClosure as LockClosure
from coord_core.protocol.locks import LockBroken as LockBroken
from coord_core.client.blocking.semaphore import DistributedSemaphore as DistributedSemaphore
from coord_core.protocol.semaphores import SemaphoreState as SemaphoreState
from coord_core.protocol.semaphores import SemaphoreParty as SemaphoreParty
from coord_core.client.blocking.read_write import ReadWriteLock as ReadWriteLock
from coord_core.client.blocking.read_write import ReadWriteHandle as ReadWriteHandle
from coord_core.protocol.read_write import ReadWriteState as ReadWriteState
from coord_core.protocol.read_write import ReadWriteParty as ReadWriteParty
from coord_core.client.blocking.limiter import RateLimiter as RateLimiter
from coord_core.client.resources.limiter import Decision as Decision
from coord_core.protocol.limiters import LimiterState as LimiterState

# Leader elections
from coord_core.client.blocking.election import DistributedLeaderElection as DistributedLeaderElection
from coord_core.client.blocking.leadership import Leadership as Leadership
from coord_core.client.blocking.candidacy import Candidacy as Candidacy
from coord_core.protocol.elections import Candidate as Candidate

# Groups and calls
from coord_core.client.blocking.group import DistributedMembershipGroup as DistributedMembershipGroup
from coord_core.client.blocking.group import JoinedMember as JoinedMember
from coord_core.protocol.groups import GroupMember as GroupMember
from coord_core.client.resources.group import GroupChange as GroupChange
from coord_core.protocol.streams import Unacknowledged as Unacknowledged
from coord_core.client.blocking.remote_calls import RemoteMember as RemoteMember
from coord_core.client.blocking.remote_calls import ScheduledWork as ScheduledWork

# Message bus
from coord_core.client.blocking.bus import DistributedMessageBus as DistributedMessageBus
from coord_core.client.blocking.bus import BusProducer as BusProducer
from coord_core.client.blocking.bus import BusConsumer as BusConsumer
from coord_core.client.bus.bus import BusInstance as BusInstance

# Topics
from coord_core.client.blocking.topic import DistributedTopic as DistributedTopic
from coord_core.client.blocking.subscription import Subscription as Subscription
from coord_core.client.resources.topic_data import TopicMessage as TopicMessage
from coord_core.client.resources.topic_data import OutgoingMessage as OutgoingMessage
from coord_core.client.resources.topic_data import TopicStatus as TopicStatus
from coord_core.client.resources.topic_data import Consistency as Consistency
from coord_core.client.resources.topic_data import Published as Published
from coord_core.client.resources.topic_data import GroupStatus as GroupStatus
from coord_core.client.resources.topic_data import TopicListed as TopicListed
from coord_core.protocol.topics import Retention as Retention
from coord_core.client.resources.consumer_group import Claim as Claim

# Parking lots
from coord_core.client.blocking.parking import ParkingLot as ParkingLot
from coord_core.client.resources.parking import Parked as Parked
from coord_core.client.resources.parking import Piece as Piece
from coord_core.client.resources.parking import ParkingStatus as ParkingStatus
from coord_core.client.resources.parking import ParkedKeyStatus as ParkedKeyStatus
from coord_core.client.resources.parking import WaitingPiece as WaitingPiece
from coord_core.client.resources.parking import CalledNext as CalledNext

# Values and counters
from coord_core.client.blocking.value import DistributedValue as DistributedValue
from coord_core.client.resources.value import Versioned as Versioned
from coord_core.client.blocking.counter import AtomicCounter as AtomicCounter
from coord_core.client.blocking.watch import Watch as Watch

# Barriers and latches
from coord_core.client.blocking.barrier import Barrier as Barrier
from coord_core.client.resources.barrier import Meeting as Meeting
from coord_core.protocol.barriers import BarrierState as BarrierState
from coord_core.client.blocking.latch import CountDownLatch as CountDownLatch

# Listings and statuses for operators
from coord_core.client.resources.listed import ResultList as ResultList
from coord_core.client.resources.listed import ResultTuple as ResultTuple
from coord_core.client.operators.listing import LockListing as LockListing
from coord_core.client.operators.listing import SessionListing as SessionListing
from coord_core.protocol.locks import ListedLock as ListedLock
from coord_core.protocol.locks import ListCursor as ListCursor
from coord_core.protocol.locks import ListedSession as ListedSession
from coord_core.protocol.locks import ListedDetached as ListedDetached
from coord_core.protocol.locks import ExpiredSession as ExpiredSession
from coord_core.health.report import ClusterReport as ClusterReport
from coord_core.health.report import NodeReport as NodeReport
from coord_core.protocol.members import Member as Member
from coord_core.protocol.messages import NodeStatus as NodeStatus
from coord_core.protocol.messages import LostEntries as LostEntries
from coord_core.protocol.messages import Sample as Sample
from coord_core.protocol.messages import DatabaseProblem as DatabaseProblem

# Identifiers
from coord_core.types import AttachmentId as AttachmentId
from coord_core.types import CandidateId as CandidateId
from coord_core.types import Epoch as Epoch
from coord_core.types import FencingToken as FencingToken
from coord_core.types import LogIndex as LogIndex
from coord_core.types import MemberId as MemberId
from coord_core.types import NodeId as NodeId
from coord_core.types import SessionId as SessionId
from coord_core.types import SubscriptionId as SubscriptionId
from coord_core.types import WorkId as WorkId

# With asyncio
from coord_core.client.client import connect_async as connect_async
from coord_core.client.resources.counter import AsyncAtomicCounter as AsyncAtomicCounter
from coord_core.client.resources.attempt import AsyncAttempt as AsyncAttempt
from coord_core.client.resources.barrier import AsyncBarrier as AsyncBarrier
from coord_core.client.bus.bus import AsyncBusConsumer as AsyncBusConsumer
from coord_core.client.bus.bus import AsyncBusProducer as AsyncBusProducer
from coord_core.client.resources.candidacy import AsyncCandidacy as AsyncCandidacy
from coord_core.client.client import AsyncClient as AsyncClient
from coord_core.client.resources.latch import AsyncCountDownLatch as AsyncCountDownLatch
from coord_core.client.resources.detached_lease import AsyncDetachedLease as AsyncDetachedLease
from coord_core.client.resources.election import AsyncDistributedLeaderElection as AsyncDistributedLeaderElection
from coord_core.client.resources.lock import AsyncDistributedLock as AsyncDistributedLock
from coord_core.client.resources.group import AsyncDistributedMembershipGroup as AsyncDistributedMembershipGroup
from coord_core.client.bus.bus import AsyncDistributedMessageBus as AsyncDistributedMessageBus
from coord_core.client.resources.semaphore import AsyncDistributedSemaphore as AsyncDistributedSemaphore
from coord_core.client.resources.topic import AsyncDistributedTopic as AsyncDistributedTopic
from coord_core.client.resources.value import AsyncDistributedValue as AsyncDistributedValue
from coord_core.client.resources.lock_handle import AsyncGrant as AsyncGrant
from coord_core.client.resources.group import AsyncJoinedMember as AsyncJoinedMember
from coord_core.client.resources.leadership import AsyncLeadership as AsyncLeadership
from coord_core.client.resources.parking import AsyncParkingLot as AsyncParkingLot
from coord_core.client.resources.limiter import AsyncRateLimiter as AsyncRateLimiter
from coord_core.client.resources.read_write import AsyncReadWriteHandle as AsyncReadWriteHandle
from coord_core.client.resources.read_write import AsyncReadWriteLock as AsyncReadWriteLock
from coord_core.client.resources.remote_calls import AsyncRemoteMember as AsyncRemoteMember
from coord_core.client.resources.remote_calls import AsyncScheduledWork as AsyncScheduledWork
from coord_core.client.resources.watch import AsyncWatch as AsyncWatch
from coord_core.client.resources.consuming import Consumer as Consumer

# Errors
from coord_core.errors import *  # noqa: F403
