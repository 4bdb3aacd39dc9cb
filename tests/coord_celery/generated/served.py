"""Checks P1: every accepted call is served, or reports that it was not.

A call that has run must have the result of its run.  For a call that has not, the history must have a reason that fits its result.
If the reason is another task, that task must not have been dead when the call was made: revoked, expired, or ended.  Nor may it be
the run that has made the call, a direct call, or a task that is due much later.  Only the options "skip", `max_waiting` and
"replace" give the result None.

A retry is checked like a new call, made when the first attempt's body ends.  Unlike the other checkers, this one also reports calls
that are still in progress, so the player repeats it until it finds nothing.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property

from tests.coord_celery.generated.history import NEVER, READY, Delivery, History, Line, Result, first, position
from tests.coord_celery.generated.scenario import FUNCTION_REQUEUES_MAX, Call, LimitSpec, value_of

SKIPPED = Result("SUCCESS", None)
FAILED = Result("FAILURE", "Failure")
CONFLICT = Result("FAILURE", "SingletonConflict")
LOST = Result("FAILURE", "WorkerLostError")


def check_served(history: History) -> Iterator[str]:
    attempts = [attempt for call in history.scenario.calls if not call.is_scheduled for attempt in _attempts(history, call)]
    for call in history.scenario.calls:
        own = [attempt for attempt in attempts if attempt.call is call]
        if call.is_scheduled:
            violation = _violation_of_scheduled(history, call)
        elif own:
            key = history.scenario.key_of(call.number)
            others = [each for each in attempts if each.call is not call and history.scenario.key_of(each.call.number) == key]
            violation = _AttemptChecker(own[-1], others, [each for each in attempts if each.call is not call]).violation()
        else:
            violation = "has run, although it was never made" if history.runs_of(call) else None
        if violation:
            yield f"P1: call {call.number} {violation}"


def _violation_of_scheduled(history: History, call: Call) -> str | None:
    """No other call is due at its time."""
    lines = history.of(call)
    answer = first(lines, "returned", "raised")
    if answer is None:
        return "has not returned"
    if answer.detail == "CoordUnavailable" and history.scenario.setup.disaster:
        return None
    if not first(lines, "sent"):
        return "was given up for a task that is due at another time"
    return "has started before its time" if first(lines, "prerun") else None


@dataclass(eq=False)
class Attempt:
    """A call, or its retry."""

    history: History
    call: Call
    retries: int
    #: The attempt was made at or after this log line.
    made: Line

    @cached_property
    def lines(self) -> list[Line]:
        return [line for line in self.history.of(self.call) if line.retries == self.retries]

    @cached_property
    def deliveries(self) -> list[Delivery]:
        return [each for each in self.history.deliveries if (each.call, each.retries) == (self.call.number, self.retries)]

    @cached_property
    def runs(self) -> list[Delivery]:
        return [each for each in self.deliveries if each.is_run]

    @cached_property
    def answer(self) -> Line | None:
        """The log line with the outcome of `apply_async`."""
        return first(self.history.of(self.call), "returned", "raised")

    @cached_property
    def task_ids(self) -> set[str]:
        return {line.task_id for line in self.history.of(self.call) if line.event in ("sent", "received", "prerun")}

    @property
    def is_sent(self) -> bool:
        return bool(self.task_ids)

    @property
    def shares_result(self) -> bool:
        """Whether other calls can get its result.  Celery's retry drops `ignore_result`, and with rpc:// coord sends the result."""
        return not self.call.ignores_result or bool(self.retries) or self.history.scenario.setup.backend == "rpc"

    @property
    def is_cut_off(self) -> bool:
        return any(not delivery.is_complete for delivery in self.deliveries)

    @property
    def has_ended_run(self) -> bool:
        return any(run.outcome for run in self.runs)

    @property
    def last_start(self) -> float:
        """The position at which its last run has started; NEVER without a run."""
        return max((run.parts[0].position for run in self.runs), default=NEVER)

    def about_its_id(self, *events: str) -> list[Line]:
        return [line for line in self.history.lines if line.event in events and line.task_id in self.task_ids]

    def is_dead_at(self, moment: Line) -> bool:
        """Whether it was certain at that moment that this attempt would do no more work."""
        before = [line for line in self.history.of(self.call) if line.position < moment.position]
        if first(before, "on_success", "on_failure", "after_return") and self.call.broken != "on_retry":
            return not self.history.has("disaster") or self.last_start < moment.position  # Celery has stored its result
        if self.call.broken == "function" and first(before, "failure"):
            return True
        revokes = [line for line in self.about_its_id("revoke", "terminate") if line.position < moment.position]
        seen = [] if self.history.shares_id(self.call) else self.about_its_id("ready")
        states = {line.detail for line in seen if line.position < moment.position}
        if self.runs:
            run = self.runs[-1]
            is_terminated = first(revokes, "terminate") is not None and run.outcome is None
            has_ended = bool(states - {"REVOKED"}) and self.call.broken != "on_retry"
            return has_ended or is_terminated or (bool(revokes) and run.outcome == "retries" and run.body_end < moment.position)
        if position(self.lines, "before_start") < moment.position and not first(revokes, "terminate"):
            return bool(states - {"REVOKED"})  # it had started, and was killed before its body.  A revoke does not stop a run
        has_expired = self.call.expires is not None and self.answer is not None and self.answer.at + self.call.expires < moment.at
        return bool(revokes or states) or has_expired


def _attempts(history: History, call: Call) -> list[Attempt]:
    """Return the attempts of a call; none if it was rolled back, or follows a task that has not succeeded."""
    made = first(history.of(call), "made")
    earlier = [history.scenario.calls[number] for number in call.after]
    is_due = all(history.results.get(each.number, Result("")).state == "SUCCESS" for each in earlier)
    is_cut_off = any(not each.is_complete for each in history.deliveries if each.call in call.after)
    if made is None or not ((is_due and not is_cut_off) or first(history.of(call), "sent", "received")):
        return []
    for each in earlier:
        end = min((run.body_end for run in history.runs_of(each) if run.outcome == "returns"), default=NEVER)
        made = history.lines[end] if made.position < end < NEVER else made
    attempts = [Attempt(history, call, 0, made)]
    retried = [run for run in history.runs_of(call) if run.outcome == "retries"]
    if any(run.is_complete for run in retried) or any(line.retries for line in history.of(call) if line.event == "received"):
        attempts.append(Attempt(history, call, 1, history.lines[retried[0].body_end]))
    return attempts


class _AttemptChecker:
    """Checks the last attempt of a call.

    `others` are the attempts of the other calls with its key, and `of_all_keys` those of all other calls.
    """

    def __init__(self, attempt: Attempt, others: list[Attempt], of_all_keys: list[Attempt]) -> None:
        self.attempt, self.others, self.of_all_keys = attempt, others, of_all_keys
        self.history, self.call = attempt.history, attempt.call
        self.task, self.setup = self.history.scenario.task, self.history.scenario.setup
        #: What the caller gets from the returned result.
        self.returned = self.history.results.get(self.call.number, Result("PENDING"))
        self.result = self.history.result_of_task(self.call)
        self.has_rpc = self.setup.backend == "rpc"

    def violation(self) -> str | None:
        attempt, answer = self.attempt, self.attempt.answer
        if first(attempt.lines, "dropped"):
            return "was given up before its transaction has committed"
        if answer is None:
            return None if self._is_caller_cut_off() else "has not returned"
        if answer.event == "raised" and answer.detail != "DuplicateTask":
            if answer.detail == "CoordUnavailable" and self.setup.disaster:
                return "has run, although it has raised CoordUnavailable" if attempt.runs else None
            return f"has raised {answer.detail}"
        if self._is_unsent_duplicate():
            return self._violation_of_duplicate(answer) or self._violation_of_own_id()
        if self.call.number in self.history.own_results and not attempt.retries:
            if violation := self._violation_of_duplicate(answer):
                return violation
        elif not attempt.runs and self.call.broken == "function" and (violation := self._violation_of_requeues()):
            return violation
        if self._is_lost():
            return None
        if self.result.state not in READY and not self._is_result_uncertain():
            return f"has the state {self.result.state} for ever"
        if attempt.runs and self._first_id() in {line.task_id for line in attempt.runs[-1].lines}:
            return self._violation_of_run(attempt.runs[-1])
        if self._has_run_as_spare():
            return None
        if self.result in (allowed := self._allowed_without_run()) or (allowed and self._is_result_uncertain()):
            return None
        if self.result == SKIPPED and not self._is_result_uncertain():
            return "was skipped, but no task that its options accept instead could still run"
        what = "has not been retried" if attempt.retries else "has not run"
        return f"{what}, and has no reason for its result {tuple(self.result)}"

    def _is_unsent_duplicate(self) -> bool:
        """The first duplicate of a task that expires still reaches a worker, under a new id."""
        if self.call.after:
            return False
        if self.call.how == "eager" or self.task.on_duplicate == "replace":
            return not self.attempt.is_sent
        return not any(line.event == "sent" and not line.retries for line in self.history.of(self.call))

    def _first_id(self) -> str | None:
        """Return the task id under which the call has its result.  Its spare has another one."""
        if self.call.number in self.history.own_results:
            return first(self.history.of(self.call), "sent").task_id
        return self.attempt.answer.task_id

    def _has_run_as_spare(self) -> bool:
        """Whether the call has run under a new id, because the waiting task has not.  Nobody can wait for that result."""
        if not (self.call.ignores_result or self.has_rpc):
            return False
        runs = self.history.runs_of(self.call)
        if not runs or any(run.lines[0].task_id == self._first_id() for run in runs):
            return False
        return self.result != SKIPPED or self.call.ignores_result

    def _violation_of_requeues(self) -> str | None:
        """For a call whose function always raises.  A copy of its message counts for itself."""
        errors = sum(line.event == "function_error" for line in self.attempt.lines)
        if errors > FUNCTION_REQUEUES_MAX + 1 and not self.history.has("copy", "disaster"):
            return f"was requeued {errors - 1} times for an error of its function"
        if errors <= FUNCTION_REQUEUES_MAX and first(self.attempt.lines, "failure") and self.result == FAILED:
            return f"has failed after only {errors} errors of its function"
        return None

    def _violation_of_own_id(self) -> str | None:
        """For a duplicate that is not sent.  With rpc://, the worker of the other task sends the result under both ids."""
        if self.call.number not in self.history.own_results or self._is_result_uncertain():
            return None
        results = {self.history.result_of_task(each.call) for each in self._attempts_that_could_substitute(NEVER)}
        if self.has_rpc and self.result in results:
            return None
        return f"is a duplicate, and has {tuple(self.result)} under its own id"

    def _violation_of_duplicate(self, answer: Line) -> str | None:
        how = "raise" if answer.event == "raised" else "ignore" if self.returned.state == "IGNORED" else "return"
        if how != self.task.on_duplicate:
            return f"was not sent, and was answered as with on_duplicate={how!r}"
        substitutes = [
            each
            for each in self._attempts_that_could_substitute(answer.position)
            if how == "ignore" or answer.task_id in each.task_ids
        ]
        if not substitutes:
            return "was given up for a task that was revoked, had expired or ended, or was never sent"
        if not self.history.scenario.wants_result(self.call):
            return None
        if not any(each.shares_result for each in substitutes):
            return "wants a result, but was given up for a task that stores none"
        # The result of the task that ran instead is checked together with that task's own call.
        results = {self.history.result_of_task(each.call) for each in substitutes}
        if how == "return" and self.returned.state not in READY and self.returned not in results and not self.setup.disaster:
            return f"is a duplicate, and has the state {self.returned.state} for ever"
        return None

    def _violation_of_run(self, run: Delivery) -> str | None:
        expected = {"returns": Result("SUCCESS", value_of(self.call.number)), "raises": FAILED}
        allowed = self._results_of_interruptions() | ({expected[run.outcome]} if run.outcome in expected else set())
        if self.call.broken not in (None, "function"):
            allowed.add(FAILED)
        if any(not each.is_complete for each in self.attempt.runs):
            allowed |= self._allowed_without_run()  # the broker has delivered it again
        lines = self.attempt.lines
        skipped, ran = position(lines, "success"), position(lines, "body")
        # A worker that is killed may not have sent its last acknowledgements.
        was_killed = skipped < position(self.history.lines, "restart") < ran
        if skipped < ran and (was_killed or first(self.history.of(self.call), "copy")):
            allowed.add(SKIPPED)  # a copy has run after the first delivery was skipped, and Celery never overwrites SUCCESS
        if self.result in allowed or (run.outcome and self._is_result_uncertain()):
            return None
        return f"has run, and {run.outcome or 'has not ended'}, but its result is {tuple(self.result)}"

    def _is_result_uncertain(self) -> bool:
        """Whether Celery itself may have stored something else over the result.

        It stores RETRY after it has sent the retry, so that can come after the retry's own end.
        """
        has_retry_ended = self.attempt.retries and first(self.attempt.lines, "revoked", "postrun")
        is_overwritten = self.result.state == "RETRY" or self.call.broken == "on_retry"
        return self.history.shares_id(self.call) or bool(has_retry_ended and is_overwritten)

    def _is_caller_cut_off(self) -> bool:
        outer = [call.number for call in self.history.scenario.calls if call.inner == self.call.number]
        return bool(self.setup.disaster) and any(not each.is_complete for each in self.history.deliveries if each.call in outer)

    def _is_lost(self) -> bool:
        """Whether a plain task would be lost, too, coord cannot know of that, and its result does not claim success."""
        is_redelivered = self.task.celery_options.get("acks_late") and self.call.how != "eager"
        has_will = self.task.holds_lock and self.call.how != "eager"
        is_killed = self.history.has("disaster") and self.setup.disaster == "kill" and self.attempt.is_cut_off
        is_dropped = self.setup.broker == "rabbitmq" and self._may_have_expired()  # RabbitMQ drops expired messages
        return self.result.state not in READY and ((is_killed and not (is_redelivered or has_will)) or is_dropped)

    def _may_have_expired(self) -> bool:
        made = first(self.history.of(self.call), "made")
        return self.call.expires is not None and made.at + self.call.expires < self.history.now

    def _results_of_interruptions(self) -> set[Result]:
        """Return the results that revokes, expiry and kills justify."""
        allowed = set()
        if self.attempt.about_its_id("revoking") or self._may_have_expired():
            allowed.add(Result("REVOKED"))
        if self.attempt.is_cut_off and (self.setup.disaster or first(self.history.of(self.call), "kill")):
            allowed.add(LOST)
        if self.setup.disaster and self.call.how == "eager" and self.history.scenario.outer_of(self.call):
            allowed.add(Result("FAILURE", "LockLost"))
        return allowed

    def _allowed_without_run(self) -> set[Result]:
        task, options = self.task, self.task.options
        allowed = self._results_of_interruptions()
        if self.call.broken == "function":
            allowed.add(FAILED)
        if self.setup.disaster and (self.call.how == "eager" or options.get("on_unavailable", ("", ""))[1] == "fail"):
            allowed.add(Result("FAILURE", "CoordUnavailable"))
        if (task.on_conflict == "fail" and self._has_conflict()) or "wait_timeout" in options:
            allowed.add(CONFLICT)
        if self._may_be_skipped():
            allowed.add(SKIPPED)
        if self.call.how == "eager":
            return allowed
        return allowed | self._results_of_joined_task() | self._results_of_waiting_task() | self._results_as_stand_in()

    def _results_of_joined_task(self) -> set[Result]:
        """With on_conflict="join", or as a duplicate with a task id of its own, a call takes another task's result."""
        joins_holder = self.task.on_conflict == "join"
        if not joins_holder and self.call.number not in self.history.own_results:
            return set()
        joined = self._attempts_that_could_substitute(NEVER)
        if joins_holder and "cooldown" in self.task.options:  # a call during a cooldown gets the result of the run before it
            joined += [each for each in self.others if each.runs]
        return set().union(*map(_results_of, joined))

    def _results_of_waiting_task(self) -> set[Result]:
        """By default, a call behind a waiting task takes its result.  That task starts after the call, unless it fails before."""
        if not self.task.merges_waiting or self.call.how == "canvas" or self.attempt.retries:
            return set()
        waiting = [each for each in self._attempts_that_could_substitute(NEVER) if each.last_start > self.attempt.made.position]
        results = set().union(*map(_results_of, waiting)) - {SKIPPED}
        # Only rpc:// passes a revocation on.  Otherwise the call runs in that task's place.
        return results if self.has_rpc else results - {Result("REVOKED"), Result("FAILURE", "TaskRevokedError")}

    def _results_as_stand_in(self) -> set[Result]:
        """After a disaster, a duplicate is sent if its holder is silent.  It needs no run if another task then completes one."""
        disaster = first(self.history.lines, "disaster")
        if disaster is None or self.attempt.answer.position < disaster.position or self.attempt.retries:
            return set()
        made, others = self.attempt.made.position, self._attempts_that_could_substitute(self._decision_position())
        served = [each for each in others if any(run.is_complete and run.lines[-1].position > made for run in each.runs)]
        if served and self.task.on_duplicate == "return":
            # A spare has another id, and no result to take over.
            has_spare = any(run.lines[0].task_id != each.answer.task_id for each in served if each.answer for run in each.runs)
            return set().union(*map(_results_of, served), [Result("FAILURE", "DuplicateTask")] * has_spare)
        return {{"raise": Result("FAILURE", "DuplicateTask")}.get(self.task.on_duplicate, SKIPPED)} if served else set()

    def _may_be_skipped(self) -> bool:
        task, made = self.task, self.attempt.made
        if self.call.how == "eager":
            return task.on_conflict == "skip" and self._has_conflict()
        if task.on_duplicate == "replace":
            called = position(self.history.of(self.call), "made")
            # `send_task` replaces nothing, so its retry gives way to an older call that is still queued.
            gives_way = self.call.how == "send_task" and self.attempt.retries
            if gives_way and any(other.runs and other.last_start > made.position for other in self.others):
                return True
            return any(other.is_sent and (other.answer is None or other.answer.position > called) for other in self.others)
        if task.on_conflict == "skip":
            return self._has_conflict()
        if self.attempt.retries:
            return False
        if "max_waiting" in task.options:
            waiting = [other for other in self._competing_attempts(self._decision_position()) if other.last_start > made.position]
            return len(waiting) >= task.options["max_waiting"]
        # A call that stores no result is dropped behind a waiting task, and nobody sees its None.
        if not (task.merges_waiting and self.call.ignores_result):
            return False
        is_withdrawn = bool(self._results_of_interruptions())
        return is_withdrawn or any(
            (each.runs and each.last_start > made.position) or (self.setup.disaster and each.is_cut_off)
            for each in (self.attempt, *self.others)
        )

    def _has_conflict(self) -> bool:
        """Whether other tasks may have held the lock, or all permits, when this one requested it."""
        if "cooldown" in self.task.options and (self.attempt.retries or any(other.runs for other in self.others)):
            return True
        if self.setup.disaster and (self.history.has("disaster") or self.attempt.is_cut_off):
            return True  # a dead worker keeps its locks until its session expires
        # A rate or a pause is no conflict, and a singleton waits for its shared limits.
        limits = [each for each in self.task.limits if each.limit] if self.task.kind == "limited" else []
        return len(self._rivals(self.others)) >= self.task.limit or any(map(self._may_be_full, limits))

    def _may_be_full(self, limit: LimitSpec) -> bool:
        rivals = [call for call in self._rivals(self.of_all_keys) if limit.key_of(call) == limit.key_of(self.call)]
        return sum(map(limit.cost_of, (self.call, *rivals))) > limit.limit

    def _rivals(self, among: list[Attempt]) -> set[Call]:
        """Return the calls that may have run when this one was decided."""
        rivals = self._competing_attempts(self._decision_position(), among)
        if self.task.kind == "singleton" or self.call.how == "eager":  # a message of a limited task needs a permit of its own
            rivals = [each for each in rivals if not self._is_made_by(each)]
        if self.call.after:
            rivals = [each for each in rivals if not each.runs or each.runs[-1].body_end > self.attempt.made.position]
        return {each.call for each in rivals}

    def _decision_position(self) -> float:
        """Return a position by which a worker has decided about this attempt."""
        return max((line.position for line in self.attempt.lines if line.event == "postrun"), default=NEVER)

    def _competing_attempts(self, until: float, among: list[Attempt] | None = None) -> list[Attempt]:
        """Return the attempts, by default of this key, that were queued or running between this attempt's call and `until`."""
        made = self.attempt.made
        # With rpc://, only a task's own caller can see its result.  All other callers consider the task running until its lock is
        # released.  With `ignore_result`, all callers do.
        earlier = [each for each in among or self.others if each.is_sent and each.made.position < until]
        unseen = [each for each in earlier if each.has_ended_run and (self.has_rpc or each.call.ignores_result)]
        return [each for each in earlier if each in unseen or not each.is_dead_at(made)]

    def _is_made_by(self, other: Attempt) -> bool:
        return other.call.inner == self.call.number and not other.retries and not self.attempt.retries

    def _attempts_that_could_substitute(self, until: float) -> list[Attempt]:
        start = self.attempt.made.position if self.task.needs_later_run else -1
        competing = [each for each in self._competing_attempts(until) if not (each.call.in_worker or self._is_made_by(each))]
        return [each for each in competing if each.last_start > start]


def _results_of(attempt: Attempt) -> set[Result]:
    """Return the results that a task can pass on to the tasks that have joined it."""
    if not attempt.shares_result:
        return set()
    calls = attempt.history.scenario.calls
    same_id = [call for call in calls if call is attempt.call or (call.id_label and call.id_label == attempt.call.id_label)]
    results = {attempt.history.result_of_task(call) for call in same_id}
    results |= {Result("FAILURE", "TaskRevokedError")} if attempt.about_its_id("revoking", "revoked") else set()
    results |= {FAILED} if attempt.call.broken else set()
    results |= {Result("SUCCESS", value_of(attempt.call.number))} if attempt.runs else set()
    return {result for result in results if result and result.state in READY}
