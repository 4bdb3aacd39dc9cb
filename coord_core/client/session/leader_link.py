"""`LeaderLink` finds the leader and keeps the connection to it: at most one connection, or attempt, at a time.

    IDLE --try_next/follow--> RESTING --delay over--> DIALING --connected--> GREETING --it leads--> READY
                                                         |                      |                     |
                                                         +----------- leave: back to IDLE ------------+

Only a node that reports that it leads is READY. From any other node the link goes to the one that it names, or to the next. The
first node that answers determines the cluster; nodes of other clusters are skipped from then on (`runtime.url_check` detects a URL
with two clusters). `session` decides whether a connection is needed, and what is sent on it.

`Route` decides which node to try next, and how long to wait before. If a node names the leader, the client follows at once.
Otherwise it tries every known address once, and then waits longer after each attempt. Each delay is drawn from zero to its limit
(full jitter), so that ten thousand clients of a failed leader do not arrive together. The first node that does not answer costs
little time: it may be stopped, while the others elect a leader within a second. If they are all slow, each attempt gets more time
than the last.

The URL may name a load balancer, and a firewall may drop what the client sends to the members' own addresses.  So after each
learned address that stays silent, the client returns to the URL (ADR 131).

A client without a lease has nothing to lose, so it waits longer still if the outage lasts.  That leaves the nodes time to elect a
leader, and to answer the clients that have a lease (ADR 102).

Pure: the random source and the time are arguments.
"""

import random
from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Any

from coord_core.client.session.settings import SessionConfig
from coord_core.client.token import Token
from coord_core.client.url import shown_address
from coord_core.protocol.members import Member
from coord_core.protocol.messages import ACCEPTED_ONLY, CLIENT, FIRST_START, Hello, Refused, Welcome, make_hello
from coord_core.protocol.unions import Command, Query
from coord_core.protocol.upgrades.optional_fields import without_optional_fields
from coord_core.protocol.upgrades.versions import FIRST, TABLE


class Phase(Enum):
    IDLE = 1
    #: Waiting for `until_ms` before connecting.
    RESTING = 2
    #: Connecting, until `until_ms` at most.
    DIALING = 3
    #: Hello was sent; waiting for the Welcome, until `until_ms` at most.
    GREETING = 4
    #: The node at the other end is the leader.
    READY = 5


#: An alias for the hot path, because enum lookups are slow (see `requests.CALL`).
READY = Phase.READY


#: The errors with which a node refuses a connection permanently: retrying at the same node does not help.
_PERMANENT_REFUSALS = frozenset({"AuthenticationFailed", "WrongCluster", "UnsupportedVersion", "ProtocolError"})

#: The machine version that the release of a node must know.  This client's requests rely on it.
_KNOWN_VERSION_MIN = 6

#: The error text for a node that has accepted the connection, and sends nothing.
SILENT = f"{ACCEPTED_ONLY}: it hangs, or this is not the port of a coord node (usually 7400)"

#: While no node answers, the TLS handshake timeout and the delay before the next attempt are doubled, at most this many times.
_TIMEOUT_DOUBLINGS_MAX = 2


@dataclass(frozen=True, slots=True)
class LastConnectError:
    """The reason why no leader is reached."""

    #: The human-readable reason.
    text: str = ""
    #: The node's certificate is not valid.
    by_certificate: bool = False
    #: The node refused the client's access token.
    by_token: bool = False
    #: The nodes answer, and report why the cluster does not serve clients.  Then `text` is that reason.
    by_cluster: bool = False
    #: The address of the leader, or of a full node, that has refused the client.  Failures at other nodes do not replace the error.
    refused_at: str = ""

    def explain(self, what: str) -> str:
        """Return `what` with the reason."""
        if self.by_cluster:
            return f"{what}: {self.text}"
        return f"{what} (last error: {self.text})" if self.text else what

    @property
    def details(self) -> dict[str, Any]:
        """The `details` for an error with this reason."""
        if self.by_certificate:
            return {"certificate": True}
        if self.by_cluster:
            return {"outage": True}
        return {}


#: A node that failed within this time is tried after the others, because a frozen process still accepts connections, and trying it
#: costs a whole timeout. A redirect to a leader that stopped responding within this time is ignored, because the redirecting node
#: has not noticed the failure yet.
_RECENT_FAILURE_MS = 1_000
#: How long a client that has lost its leader waits for a node's answer.  Most answer within milliseconds.  The time doubles after
#: each node that did not answer.
_RESPONSE_TIMEOUT_MS = 500
_BACKOFF_FACTOR = 1.6
#: After this time without a leader, a client without a lease backs off further.  So a usual failover is not delayed, and a program
#: that has just started comes before those that have waited through the outage.
_LONG_OUTAGE_MS = 10_000
#: A timer that fires this late shows that this process is busy.
_LATE_MS = 20
#: An attempt gets this many further turns of a busy process after its time.  To connect and get a Welcome takes about six, and
#: more with TLS.
_LATE_TURNS_MAX = 16


class LeaderLink:
    """The connection of one client to the leader, and the search for the leader."""

    def __init__(self, config: SessionConfig, rng: random.Random) -> None:
        self._config = config
        self.route = Route(config, rng)
        self.phase = Phase.IDLE
        self.until_ms = 0
        # Number of TLS handshakes that failed on the way to the present leader; and whether the current attempt has reached its
        # handshake.
        self._failed_handshakes = 0
        self._is_securing = False
        # When the present search for a leader began; None if there is none.
        self._search_began_ms: int | None = None
        # Whether a node has accepted the last attempt, and so has had work with it.
        self._was_accepted = False
        # When the present delay would end if the client had a lease.
        self._soonest_ms = 0
        # How many turns the current attempt has got after its time.
        self._late_turns = 0
        #: The node that is connected or being connected to; the last one otherwise.
        self.address = ""
        #: The cluster's members, from this or an earlier connection; empty before the first.
        self.members: tuple[Member, ...] = ()
        #: The cluster id; empty before the first node has answered. Nodes of other clusters are refused.
        self.cluster_id = config.cluster_id
        #: The protocol records that the node's state machine supports, according to its handshake response.
        self.known = TABLE.known_at(FIRST)
        # The newest version that the node's release supports.
        self._release_version = FIRST
        self._welcomed_version = FIRST
        # The last leader that a node has named; empty if there is none, or if it has said that it does not lead.
        self._leader = ""
        #: Why the last node was left, or why the cluster does not serve clients.
        self.last_error = LastConnectError()
        # Number of failed connections since a node last reported whether the cluster serves clients.
        self._failed_since = 0
        #: The access token for the next Hello; and the last one that a node has accepted.
        self.token = config.token
        self._accepted: Token | None = None
        #: Effects for the driver: close the current connection, then connect to `connect_to`.
        self.disconnect = False
        self.connect_to: str | None = None

    @property
    def is_open(self) -> bool:
        """Return whether there is a connection."""
        return self.phase is Phase.GREETING or self.phase is Phase.READY

    @property
    def is_limited(self) -> bool:
        """Return whether the current phase ends at `until_ms` if nothing happens."""
        return self.phase in (Phase.RESTING, Phase.DIALING, Phase.GREETING)

    # --- connecting ---------------------------------------------------------------------------------------------------------------

    def searched_ms(self, now_ms: int) -> int:
        """Return for how long the client has looked for a leader without finding one."""
        return 0 if self._search_began_ms is None else now_ms - self._search_began_ms

    def try_next(self, now_ms: int, *, has_session: bool) -> None:
        """Go to the next address in turn."""
        busy_ms = 0
        # Back off for longer after failed TLS handshakes, because an overloaded node closes connections during the handshake.
        if self._is_securing and self._failed_handshakes:
            busy_ms = self._config.dial_ms_max // 2 << min(self._failed_handshakes - 1, _TIMEOUT_DOUBLINGS_MAX)
        address, delay_ms = self.route.advance(now_ms, busy_ms)
        outage_delay_ms = 0
        if self._was_accepted and not has_session:
            outage_delay_ms = self.route.outage_delay_ms(self.searched_ms(now_ms))
        self._dial_after_delay(address, delay_ms, now_ms, outage_delay_ms)

    def hurry(self) -> None:
        """Wait no longer than a client with a lease.  Otherwise a new call could time out although the cluster works again."""
        if self.phase is Phase.RESTING:
            self.until_ms = self._soonest_ms

    def stop(self) -> None:
        """End the search.  The next one tries the other nodes before the last one."""
        self.leave()
        self._search_began_ms = None
        self.route.continue_after(self.address)

    def follow(self, leader: str, now_ms: int, *, has_session: bool) -> None:
        """Leave a node that does not lead.  Connect to the leader that it names if the hint is usable, else to the next node."""
        left = self.address
        self.leave()
        leader = "" if leader == left else leader
        self._learn_leader(leader)
        if self.route.trusts(leader, now_ms):
            self._dial_after_delay(*self.route.follow(leader), now_ms)
            return
        # If the node names a leader, that one has just failed, and the last error says how.
        if not leader and not self.last_error.by_cluster and not self._is_refused_elsewhere():
            self.last_error = LastConnectError(f"{left}: the node does not lead and knows no leader")
        self.try_next(now_ms, has_session=has_session)

    def dial(self, now_ms: int) -> None:
        self.phase, self.until_ms = Phase.DIALING, now_ms + self.route.answer_ms_max()
        self.connect_to = self.address
        self._is_securing, self._late_turns = False, 0
        self._was_accepted = False

    def waits_longer(self, now_ms: int) -> bool:
        """The time of the attempt is over.  Return whether it gets another turn, because this process is the one that is slow.

        If the turns of its event loop are long, no attempt is complete in time.  New attempts would only make the turns longer.
        """
        if now_ms - self.until_ms < _LATE_MS or self._late_turns == _LATE_TURNS_MAX:
            return False
        self._late_turns += 1
        self.until_ms = now_ms + 1
        return True

    def securing(self, now_ms: int) -> None:
        """Extend the timeout, because the TLS handshake starts.

        If thousands of clients connect at once, or hundreds in this process, it can take longer than the usual limit.  Restarting
        it would only add work.  So each attempt gets more time than the last, until a node answers.
        """
        self._is_securing = self._was_accepted = True
        self.until_ms = now_ms + (self._config.dial_ms_max << min(self._failed_handshakes, _TIMEOUT_DOUBLINGS_MAX))

    def unanswered(self) -> None:
        """The node has not answered in time, or has closed the connection."""
        self._failed_handshakes += self._is_securing

    def leave(self) -> None:
        """Give up the connection or attempt."""
        if self.phase in (Phase.DIALING, Phase.GREETING, Phase.READY):
            self.disconnect = True
            self.connect_to = None
        self.phase = Phase.IDLE

    def lost(self, reason: str, now_ms: int, *, by_certificate: bool = False) -> None:
        """The connection or attempt ended by itself."""
        self.record_failure(reason, now_ms, by_certificate=by_certificate, is_silent=False)
        self.phase = Phase.IDLE

    def record_failure(self, reason: str, now_ms: int, *, by_certificate: bool = False, is_silent: bool = True) -> None:
        """Record that the current node failed, and why. `is_silent`: it has not answered in time."""
        self._failed_since += 1
        # An error that a node has reported is more useful than this connection failure, so keep the reported error. An outage error
        # is kept until all nodes have failed. An access token error is kept until a node accepts the token.
        is_known = self.last_error.by_token or (self.last_error.by_cluster and self._failed_since < len(self.route.addresses))
        if not is_known and not self._is_refused_elsewhere():
            self.last_error = LastConnectError(f"{shown_address(self.address)}: {reason}", by_certificate)
        silent_ms = 0
        if is_silent:
            silent_ms = self._config.silence_ms_max if self.phase is READY else self.route.answer_ms_max()
            self.route.silences += self.phase is not READY
        self.route.failed(self.address, now_ms, silent_ms)

    def record_refusal(self, reason: str) -> None:
        """Record why the leader, or a full node, does not serve this client.  The reason stays while other nodes are tried."""
        self.last_error = LastConnectError(f"{shown_address(self.address)}: {reason}", refused_at=self.address)

    def served(self) -> None:
        """The leader has opened or renewed the session."""
        self.route.arrived()
        if self.last_error.refused_at:
            self.last_error = LastConnectError()

    @property
    def refusal(self) -> str:
        """Why the nodes refuse this client, such as an expired access token or a full leader; empty if they do not."""
        return self.last_error.text if self.last_error.by_token or self.last_error.refused_at else ""

    def _learn_leader(self, leader: str) -> None:
        """Store the leader that the current node names.  A follower that knows none may only be cut off from it."""
        if leader or self.address == self._leader:
            self._leader = leader

    def _is_refused_elsewhere(self) -> bool:
        """Return whether another node's refusal says more than a failure of the current node, which does not lead."""
        return self.last_error.refused_at not in ("", self.address) and self.address != self._leader

    def _dial_after_delay(self, address: str, delay_ms: int, now_ms: int, outage_delay_ms: int = 0) -> None:
        self.address = address
        if self._search_began_ms is None:
            self._search_began_ms = now_ms
        self._soonest_ms = now_ms + delay_ms
        until_ms = now_ms + max(delay_ms, outage_delay_ms)
        if until_ms > now_ms:
            self.phase, self.until_ms = Phase.RESTING, until_ms
        else:
            self.dial(now_ms)

    # --- greeting ----------------------------------------------------------------------------------------------------------------

    def hello(self) -> Hello:
        """The connection is open: return the first message to send."""
        self.phase = Phase.GREETING
        self._was_accepted = True
        return make_hello(CLIENT, self.cluster_id, self.token.text)

    def is_foreign(self, welcome: Welcome) -> bool:
        """Return whether the node belongs to another cluster than the first one that answered, although it accepted our Hello."""
        return bool(self.cluster_id) and welcome.cluster_id != self.cluster_id

    def forget_cluster(self) -> None:
        """The next node that answers determines the cluster again."""
        self.cluster_id, self.members = self._config.cluster_id, ()
        self.route.learn(())

    def set_outage_reason(self, stopped_by: str) -> None:
        """Record why the cluster does not serve clients, as a node reports it; empty if the node knows no reason."""
        self._failed_since = 0
        if stopped_by or self.last_error.by_cluster:
            self.last_error = LastConnectError(stopped_by, by_cluster=bool(stopped_by))

    def welcomed(self, welcome: Welcome, now_ms: int) -> bool:
        """Store the cluster information from a node's Welcome; return whether the node leads."""
        self.route.silences = 0
        # A leader that is still named after a long search does not hang, or it would have been replaced: clients queue at it.
        is_redirect = bool(welcome.leader) and not leads(welcome, self.address)
        is_leader_busy = is_redirect and self.searched_ms(now_ms) >= _LONG_OUTAGE_MS
        if not is_leader_busy:
            self._failed_handshakes = 0
        self._learn_leader(self.address if leads(welcome, self.address) else welcome.leader)
        if self._is_refusal_over():
            self.last_error = LastConnectError()
        self._accepted = self.token
        self.set_outage_reason(welcome.stopped_by)
        self.cluster_id = welcome.cluster_id
        self.known = TABLE.known_at(welcome.machine_version)
        self._release_version = welcome.known_version
        self._welcomed_version = welcome.machine_version
        self.learn(welcome.members)
        if not leads(welcome, self.address):
            return False
        self.phase = Phase.READY
        self._search_began_ms = None
        return True

    def _is_refusal_over(self) -> bool:
        """Return whether the current node's Welcome outdates the last refusal.  A full leader welcomes clients, too."""
        if self.last_error.by_token:
            return self.token != self._accepted or not self._is_refused_elsewhere()
        if not self.last_error.refused_at:
            return False
        if self.last_error.refused_at == self.address:
            return self.address != self._leader
        return self.address == self._leader

    def readable(self, body: Command | Query) -> Any:
        """Return a command or query without the fields that are newer than the cluster's machine version.

        If the request needs such a field, it stays as it is, and the leader refuses it.  Optional fields stay if the node's release
        knows them: the version may have risen since the Welcome, and otherwise the leader leaves them out.
        """
        if TABLE.needed_by(body) > self._release_version:
            body = without_optional_fields(body)
        return self.known.plain(body) if self.known.is_enough_for(body) else body

    @property
    def machine_version(self) -> int:
        """The cluster's machine version.  Nodes don't announce a rise, but it follows when all members report a newer one."""
        reported = min((member.machine_version for member in self.members), default=FIRST)
        return max(self._welcomed_version, reported)

    def learn(self, members: tuple[Member, ...]) -> None:
        """Store the members of the cluster, as the node lists them."""
        self.members = members
        self.route.learn(member.client_address for member in members)

    def refused(self, refused: Refused, now_ms: int) -> bool:
        """Store that the node refused the connection; return whether all nodes that answer refuse it for good."""
        self._failed_handshakes = self.route.silences = 0
        if refused.message.startswith(FIRST_START):
            self._was_accepted = False  # this is no outage, and it ends soon: do not back off further
        is_foreign = refused.code == "WrongCluster" and bool(self.cluster_id)
        what = "belongs to another cluster" if is_foreign else refused.code
        self.record_failure(f"{what}: {refused.message}", now_ms, is_silent=False)
        if refused.code == "AuthenticationFailed":
            refused_at = self.address if self.address == self._leader else ""
            self.last_error = LastConnectError(self._token_refusal_text(refused), by_token=True, refused_at=refused_at)
        elif self._is_main_cause(refused):
            self.record_refusal(f"{what}: {refused.message}")
        if refused.code not in _PERMANENT_REFUSALS:
            return False
        self.route.refusals.add(self.address)
        if len(self.route.refusals) == len(self.route.addresses):
            return True
        # A refusal from another cluster's node is not final: our cluster may only be without a leader for a moment.
        return self.route.exhausted() and not is_foreign

    def _is_main_cause(self, refused: Refused) -> bool:
        """Return whether the current node's refusal is the reason why this client is not served."""
        if self.last_error.by_token:
            return False
        if self.phase is READY and refused.code == "Unavailable":  # the leader shuts down
            return False
        if self.address == self._leader:
            return True
        # If all nodes are full, none can name the leader.
        return refused.code == "Busy" and not self._leader and not self.last_error.by_cluster

    def wrong_cluster_advice(self) -> str:
        """Return the end of a `WrongCluster` message.  A restart helps only if the client has learned the cluster's id itself."""
        if self.cluster_id == self._config.cluster_id:
            return "; check the addresses in the client's URL"
        return (
            "; if the cluster was replaced, as by a restart of `coord dev`, restart the program; "
            "otherwise check the addresses in the client's URL"
        )

    def _token_refusal_text(self, refused: Refused) -> str:
        names = {member.client_address: member.name for member in self.members}
        node = names.get(self.address) or shown_address(self.address)
        return self.token.refused_by(node, refused.message, was_valid=self._accepted == self.token)


class Route:
    """The known addresses and the attempts since a leader last answered."""

    __slots__ = (
        "_attempts",
        "_config",
        "_failed_ms",
        "_had_leader",
        "_is_url_next",
        "_members",
        "_next",
        "_rng",
        "_silent",
        "_silent_since_ms",
        "_url_addresses",
        "addresses",
        "refusals",
        "silences",
    )

    def __init__(self, config: SessionConfig, rng: random.Random) -> None:
        self._config = config
        self._rng = rng
        #: First the nodes of the URL, then the members from the last list; without repeats.
        self.addresses: list[str] = list(dict.fromkeys(config.seeds))
        # Clients start at different seeds, so that they do not all connect to the first node of a new cluster.
        self._next = rng.randrange(len(self.addresses)) if self.addresses else 0
        # Whether this client has reached a leader before. It then adds jitter, because all clients of a failed leader reconnect at
        # once.
        self._had_leader = False
        self._attempts = 0
        self._failed_ms: dict[str, int] = {}
        # Maps the address of each failed node to the time at which the node stopped responding.
        self._silent_since_ms: dict[str, int] = {}
        # The addresses of the URL, the one that was tried longest ago first.
        self._url_addresses = list(self.addresses)
        # The members' own addresses.
        self._members: list[str] = []
        # The addresses that were silent at their last failure.
        self._silent: set[str] = set()
        # Whether the last attempt has waited in vain for an address that is not in the URL.
        self._is_url_next = False
        #: Number of attempts in a row in which a node did not answer in time.
        self.silences = 0
        #: Addresses that refused us for good since a leader last answered.
        self.refusals: set[str] = set()

    def learn(self, addresses: Iterable[str]) -> None:
        """Use these addresses of the members; forget those of earlier lists that are missing."""
        now = list(dict.fromkeys(address for address in addresses if address))
        kept = [address for address in self.addresses if address in self._config.seeds or address in now]
        self.addresses = [*kept, *(address for address in now if address not in kept)]
        self._members = now

    def failed(self, address: str, now_ms: int, silent_ms: int = 0) -> None:
        """A node failed, after it was silent for `silent_ms`. By then, the other nodes have noticed if it has really failed."""
        self._failed_ms[address] = now_ms
        self._silent_since_ms[address] = now_ms - silent_ms
        self._is_url_next = silent_ms > 0 and address not in self._config.seeds
        if self._is_url_next and address in self._silent:
            # The search goes in circles, so the URL's silent addresses get another chance.
            self._silent.difference_update(self._config.seeds)
        if silent_ms:
            self._silent.add(address)
        else:
            self._silent.discard(address)

    def arrived(self) -> None:
        """Reset the attempts and failures, because a leader has answered."""
        self._had_leader = True
        self._attempts = 0
        self._failed_ms.clear()
        self._silent_since_ms.clear()
        self._silent.clear()
        self.refusals.clear()

    def continue_after(self, address: str) -> None:
        """Make this address the last in turn."""
        if address in self.addresses:
            self._next = (self.addresses.index(address) + 1) % len(self.addresses)

    def exhausted(self) -> bool:
        """Return whether every known address was tried since a leader last answered."""
        return self._attempts >= len(self.addresses)

    def answer_ms_max(self) -> int:
        """Return how long to wait for the next node's answer."""
        limit_ms = self._config.dial_ms_max
        return min(limit_ms, _RESPONSE_TIMEOUT_MS << min(self.silences, 10)) if self._had_leader else limit_ms

    def trusts(self, leader: str, now_ms: int) -> bool:
        """Return whether to go to the node that another one named as the leader."""
        return bool(leader) and not _is_recent_failure(self._silent_since_ms.get(leader), now_ms)

    def follow(self, leader: str) -> tuple[str, int]:
        """Return the hinted address and the delay before it: none, unless hints have led in circles."""
        return leader, self._next_attempt_delay_ms(0)

    def advance(self, now_ms: int, busy_ms: int = 0) -> tuple[str, int]:
        """Return the next address, and the delay before it.

        `busy_ms`: the nodes are overloaded, so that the delay after the first round is drawn up to this limit.
        """
        address = self._return_to_url()
        if address:
            # This is not an attempt of the round, which must still reach every address.
            delay_ms = 0
        else:
            address = self._next_in_turn(now_ms)
            delay_ms = self._next_attempt_delay_ms(self._config.backoff_ms_min if self._had_leader else 0)
        if address in self._url_addresses:
            self._url_addresses.remove(address)
            self._url_addresses.append(address)
        if busy_ms and self._attempts > len(self.addresses):
            delay_ms = max(delay_ms, int(self._rng.uniform(0, busy_ms)))
        return address, delay_ms

    def _return_to_url(self) -> str:
        """Return the next usable address of the URL, if the URL is next; otherwise an empty string."""
        if not self._is_url_next:
            return ""
        self._is_url_next = False
        return next(filter(self._is_worth_returning_to, self._url_addresses), "")

    def _is_worth_returning_to(self, address: str) -> bool:
        if address not in self._silent:
            return True
        # It may be a node that hangs, or a load balancer whose leader has hung.  If most members are silent, only the second case
        # leaves a cluster that works.
        return len(self._silent.intersection(self._members)) > len(self._members) // 2

    def _next_in_turn(self, now_ms: int) -> str:
        """Return the next address that has not failed recently; the next one if all have."""
        count = len(self.addresses)
        turns = [(self._next + step) % count for step in range(count)]
        at = next((turn for turn in turns if not _is_recent_failure(self._failed_ms.get(self.addresses[turn]), now_ms)), turns[0])
        self._next = (at + 1) % count
        return self.addresses[at]

    def backoff_ms(self, attempts: int) -> int:
        """Draw a delay. Its limit grows with the number of attempts."""
        bound = min(self._config.backoff_ms_max, self._config.backoff_ms_min * _BACKOFF_FACTOR ** min(attempts, 30))
        return int(self._rng.uniform(0, bound))

    def outage_delay_ms(self, searched_ms: int) -> int:
        """Draw the delay of a client without a lease, which has found no leader for `searched_ms`."""
        if searched_ms < _LONG_OUTAGE_MS:
            return 0
        return int(self._rng.uniform(0, self._config.outage_backoff_ms_max))

    def _next_attempt_delay_ms(self, bound_ms: int) -> int:
        """Draw the delay before an attempt; `bound_ms`: the limit for delays in the first round."""
        round_over = self._attempts - len(self.addresses)
        self._attempts += 1
        return self.backoff_ms(round_over) if round_over >= 0 else int(self._rng.uniform(0, bound_ms))


def leads(welcome: Welcome, address: str) -> bool:
    """Return whether the node at this address reports that it is the leader."""
    own = {member.client_address for member in welcome.members if member.name == welcome.node}
    return bool(welcome.leader) and (welcome.leader == address or welcome.leader in own)


def is_too_old(welcome: Welcome) -> bool:
    """Return whether this client cannot work with the node's release."""
    # A standby of a database reports these versions whatever its release.  It only redirects.
    is_standby = (welcome.machine_version, welcome.known_version) == (FIRST, 0)
    return welcome.known_version < _KNOWN_VERSION_MIN and not is_standby


def _is_recent_failure(failed_ms: int | None, now_ms: int) -> bool:
    return failed_ms is not None and now_ms - failed_ms < _RECENT_FAILURE_MS
