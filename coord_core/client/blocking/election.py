"""The blocking forms of the classes in `resources.election`.

Written by `scripts/blocking.py`: change the async classes instead.
"""

from collections.abc import Callable

from coord_core.client.arguments import IntLike, Seconds
from coord_core.client.blocking import by_hand
from coord_core.client.blocking.bridge import Blocking
from coord_core.client.blocking.candidacy import Candidacy
from coord_core.client.blocking.leadership import Leadership
from coord_core.client.blocking.watch import Watch
from coord_core.client.resources.candidacy import AsyncCandidacy
from coord_core.client.resources.election import AsyncDistributedLeaderElection
from coord_core.client.resources.listed import ResultTuple
from coord_core.client.resources.listeners import Listener
from coord_core.client.runtime.work import GRACE_S
from coord_core.protocol.elections import Candidate
from coord_core.types import Epoch


class DistributedLeaderElection(Blocking[AsyncDistributedLeaderElection]):
    """A leader election: one of the candidates leads, and the next one if it resigns or dies.

        with client.election("/scheduler", label="host 1").lead() as leadership:
            print("this process leads, epoch", leadership.epoch)

    The candidates queue in order of arrival. Every leader has an *epoch* that is higher
    than all earlier ones; use it as a fencing token.

    Made by `Client.election`.
    """

    def enter(self, *, reports_end: bool = False) -> Candidacy:
        """Become a candidate; return when this process can be elected.

            candidacy = client.election("/scheduler").enter()
            print("elected in epoch", candidacy.wait_elected())
            candidacy.resign()

        Prefer `lead` or `on_election`, unless you need each step.

        Args:
            reports_end: After a transfer of the leadership, the next candidate leads only when
                this process has called `stopped` or `resign`, or when its present lease ends.
                False: as soon as this process knows that it does not lead any more. The
                client's `close` waits for the same calls.

        Raises:
            Unavailable, DiskFull, Busy: This process is not a candidate; try again.
            SessionExpired: The session was lost. This process is not a candidate; enter again.
            OutcomeUnknown: Sent, but not confirmed in time.
            WrongType: The path belongs to a resource of another type.
            LimitExceeded: There are too many candidates.
        """
        return self._client.acquire(
            lambda: self._inner.enter(reports_end=reports_end), AsyncCandidacy.resign, lambda inner: Candidacy(self._client, inner)
        )

    def lead(self, timeout: Seconds | None = None) -> Leadership:
        """Return a context manager whose body runs when this process leads.

            with client.election("/scheduler").lead(timeout=30) as leadership:
                for step in range(3):
                    if not leadership.is_leader_locally():
                        break
                    print("step", step, "in epoch", leadership.epoch)

        A thread cannot be interrupted when leadership is lost: check `is_leader_locally`
        between the steps of the body. From then on, each write to coord inside the body raises
        `LockLost`. If an outage ends a session that holds nothing, the wait goes on in the next one.

        Args:
            timeout: Seconds to wait for the election; None waits without limit.

        Raises:
            TimedOut: On entering: not elected in time, or `resign` has ended the wait. This
                process is not a candidate any more.
            CoordError: On entering: as `enter` does.
            LeadershipLost: On leaving: this process stopped leading while the body ran. Not
                raised if the body raised an exception itself.
        """
        return by_hand.lead(self, timeout)

    def run[**P, T](self, work: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Wait to be elected, call a function, and resign when it returns or raises.

            def schedule(interval):
                print("this process leads, and schedules every", interval, "seconds")

            client.election("/scheduler").run(schedule, 60)

        The function is not interrupted when leadership is lost. Use `lead` if it must notice
        that, or if you need the epoch or a timeout.

        Args:
            work: Function; it runs on the calling thread.
            args, kwargs: Its arguments.

        Returns:
            The result of the function.

        Raises:
            LeadershipLost: This process stopped leading while the function ran. Not raised if the
                function raised an exception itself.
            CoordError: As `enter` does.
        """
        return by_hand.run(self, work, *args, **kwargs)

    def on_election(self, listener: Listener[Epoch], on_lost: Listener[Epoch] | None = None, *, wait: bool = True) -> None:
        """Be a candidate until `resign`; call `listener(epoch)` whenever this process is elected.

            election = client.election("/scheduler")
            election.on_election(lambda epoch: print("leads, epoch", epoch))
            election.resign()

        Returns when this process can be elected. After a lost session it becomes a candidate
        again, when the listener has ended. If the listener raises, this process gives up
        leadership, and becomes a candidate again after 5 seconds.

        Args:
            listener: Function or coroutine function. A coroutine is interrupted when leadership
                is lost; a plain function runs on the client's callback thread, where other
                callbacks wait for it. Start a thread for work that lasts.
            on_lost: Called with the same epoch when this process does not lead any more, except
                after `resign`.
            wait: False returns at once, even while the cluster is down. The client then enters
                in the background, and tries until it succeeds. Errors are logged, not raised.

        Raises:
            InvalidRequest: This handle is a candidate already.
            CoordError: As `enter` does.
        """
        by_hand.on_election(self, listener, on_lost, wait=wait)

    def resign(self, *, grace: Seconds = GRACE_S) -> None:
        """End all candidacies of this handle; the next candidate leads when their work has ended.

        Work is a listener of `on_election`, or the body of `lead` or `run`: for it, the
        leadership is lost. A body that calls this itself gets no error, and the call returns at
        once. Calls of `lead` and `run` that still wait raise `TimedOut`. `on_lost` is not called.
        If `on_election` has not returned yet, it returns first.

        Args:
            grace: Seconds to wait for the work. Then this logs a warning and returns. This
                process keeps the leadership until the work ends, for at most one TTL more.

        Raises:
            OutcomeUnknown: Not confirmed in time. The client keeps sending it; do not repeat
                it.
        """
        self._client.end(lambda: self._inner.resign(grace=grace))

    def is_leader(self, epoch: IntLike) -> bool:
        """Return whether anyone leads in epoch `epoch`, as the cluster knows it now.

        It is false as soon as an operator transfers the leadership, or ends the leader's session.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.is_leader(epoch))

    def leader(self) -> Candidate | None:
        """Return who leads now: session, host, process id, label and epoch. None: nobody.

        While an operator replaces the leader, and it has not stopped yet, its `candidate` is 0.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(self._inner.leader)

    def candidates(self, limit: IntLike | None = None) -> ResultTuple[Candidate]:
        """Return who waits to lead, the next leader first.

        Args:
            limit: Number of candidates to return at most. None: all.

        Raises:
            Unavailable: The cluster did not answer; try again.
        """
        return self._client.run(lambda: self._inner.candidates(limit))

    def observe(self) -> Watch[Candidate | None]:
        """Iterate over the leaders, starting with the current one.

            with client.election("/scheduler").observe() as leaders:
                for leader in leaders:
                    print("nobody leads" if leader is None else leader.owner.host)
                    break

        Iteration continues after lost connections and sessions, until the watch or the client
        is closed. If it falls behind, or after a lost session, it continues with the current
        leader.
        """
        return Watch(self._client, self._inner.observe())

    def transfer(self, candidate: IntLike = 0, *, epoch: IntLike | None = None, force: bool = False) -> None:
        """Make a waiting candidate the leader; the old leader goes to the end of the queue.

        The cluster asks the old leader to stop. It elects the new one when the work of the old
        one has ended (the body of `lead`, or the listeners of `on_election`), or when its present
        lease ends. Returns when the new one leads.

        If the leader's own client calls this, the new one leads at once: end your work before.

        Args:
            candidate: Number of the candidate, from `candidates()`. 0: the next one.
            epoch: Transfer only if the election is led in this epoch. None: whoever leads.
            force: Elect the new leader at once. The old one learns of it a moment later, so
                for this time two processes may work. Only the epoch keeps its late writes out.

        Raises:
            NotHolder: The election is not led in `epoch`. Look up the leader again.
            InvalidRequest: There is no such candidate.
            OutcomeUnknown: The old leader was asked to stop, but no node says whether the new
                one leads.
            CoordError: As `enter` does.
        """
        self._client.run(lambda: self._inner.transfer(candidate, epoch=epoch, force=force))
