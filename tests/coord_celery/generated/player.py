"""Plays scenarios on real workers, many at once, and checks their histories."""

import contextlib
import os
import signal
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

import celery.exceptions
from celery.result import AsyncResult, EagerResult
from coord_celery import CoordUnavailable, Limit

from tests.coord_celery.generated.calls import Subject, context, result_of, transaction
from tests.coord_celery.generated.duplicates import check_duplicates
from tests.coord_celery.generated.history import READY, History, Line, Result, first
from tests.coord_celery.generated.limits import check_limits
from tests.coord_celery.generated.locked import check_locked
from tests.coord_celery.generated.order import check_order
from tests.coord_celery.generated.plain import check_plain
from tests.coord_celery.generated.revoked import check_revoked
from tests.coord_celery.generated.scenario import VISIBILITY_TIMEOUT_S, Call, Scenario
from tests.coord_celery.generated.served import check_served
from tests.coord_celery.generated.stage import POOL_SIZE, Servers, Stage, close_gate
from tests.coord_celery.generated.tasks import limit_of
from tests.coord_celery.generated.waiting import check_waiting
from tests.support.dev_cluster import is_running

#: Number of scenarios that run at a time.  Most keep one process of the pool blocked.
CONCURRENT_SCENARIOS = POOL_SIZE - 4

#: A step waits this long for the interleaving that it aims at, in seconds.  Then the scenario continues without it.
STEP_TIMEOUT_S = 3.0
#: Like `STEP_TIMEOUT_S`, for a call, which may be waiting for a run that the scenario has blocked.
CALL_TIMEOUT_S = 0.5
#: A call that is not served counts as lost when nothing has happened for this long, in seconds.
TIMEOUT_S = 60.0
SETTLE_POLL_S = 0.3

#: The checkers that look at a scenario once, when it has ended.
_FINAL_CHECKERS = (check_locked, check_order, check_revoked, check_duplicates, check_limits, check_waiting)


@dataclass
class Failure:
    scenario: Scenario
    violations: list[str]
    lines: list[Line]

    def __str__(self) -> str:
        replay = f"replay: python -m tests.coord_celery.generated --seed {self.scenario.seed} --log"
        return "\n".join((f"seed {self.scenario.seed}", *self.violations, str(self.scenario), replay))


def play(seeds: list[int], servers: Servers, directory: Path, timeout_s: float = TIMEOUT_S) -> list[Failure]:
    """Play seeds of one setup, and return those that break a promise."""
    stage = Stage(seeds, servers, directory)
    players = {name: Player(stage, subject, timeout_s) for name, subject in stage.app.subjects.items()}
    with contextlib.ExitStack() as stack:
        for player in players.values():
            stack.callback(player.close)
        stack.enter_context(stage.running())
        _play_all(stage, list(players.values()))
        pairs = {seed: (players[f"guarded{seed}"], players.get(f"plain{seed}")) for seed in seeds}
        unsettled = _wait_until_settled(pairs, timeout_s)
        failures = []
        for seed, (player, _) in pairs.items():
            history = player.history()
            if violations := [*unsettled.get(seed, ()), *(each for check in _FINAL_CHECKERS for each in check(history))]:
                failures.append(Failure(player.scenario, list(dict.fromkeys(violations)), history.lines))
        return failures


def _play_all(stage: Stage, players: list[Player]) -> None:
    """Play in batches that synchronize at the start and end of a disaster or deploy, because it hits all running scenarios."""
    size = CONCURRENT_SCENARIOS if stage.setup.disaster or stage.setup.has_deploy else len(players)
    actions = (stage.stop_workers, stage.replace_workers) if stage.setup.has_deploy else (stage.start_disaster, stage.end_disaster)
    with ThreadPoolExecutor(CONCURRENT_SCENARIOS) as executor:
        for start in range(0, len(players), size):
            wave = players[start : start + size]
            barriers = [threading.Barrier(len(wave), action, 200) for action in actions]
            for future in [executor.submit(player.play, *barriers) for player in wave]:
                future.result()


def _wait_until_settled(pairs: dict[int, tuple[Player, Player | None]], timeout_s: float) -> dict[int, list[str]]:
    """Wait until P1 and P3 hold for each seed, and its tasks have ended.  Return the violations that are left at the timeout."""
    violations: dict[int, list[str]] = {seed: [] for seed in pairs}
    # Count rounds instead of seconds, so that a stalled machine does not use up the timeout.
    rounds_max = int(timeout_s / SETTLE_POLL_S)
    quiet_rounds, known = 0, -1
    for _ in range(3 * rounds_max):
        for seed in list(violations):
            player, twin = pairs[seed]
            history = player.history()
            violations[seed] = [*check_served(history), *(check_plain(history, twin.history()) if twin else ())]
            if not _is_idle(history):
                violations[seed].append("P1: a message has not come to an end")
            if not violations[seed]:
                del violations[seed]
        lines = sum(len(player.lines()) for player, _ in pairs.values())
        quiet_rounds, known = quiet_rounds + 1 if lines == known else 0, lines
        if not violations or quiet_rounds > rounds_max:
            break
        time.sleep(SETTLE_POLL_S)
    return violations


def _is_idle(history: History) -> bool:
    """Whether no process works on the task, and its copies have had their turn."""
    if any(not first(each.lines, "postrun") and is_running(each.lines[0].pid) for each in history.deliveries):
        return False
    events = [line.event for line in history.lines if history.scenario.calls[line.call or 0].how != "eager"]
    return "copy" not in events or events.count("received") <= events.count("prerun") + events.count("revoked")


def _logged_result(lines: list[Line]) -> Result:
    """Return what a call with `ignore_result` would have stored.  A call that is dropped may run later as a spare."""
    line = first(reversed(lines), "success", "failure", "revoked", "retry")
    if line is None or line.event == "retry":
        return Result("PENDING")
    if line.event == "revoked":
        return Result("REVOKED")
    return Result(line.event.upper(), line.detail)


def _wait_up_to(seconds: float, condition: Callable[[], Any], pause_s: float = 0.015) -> Any:
    deadline_s = time.monotonic() + seconds
    while not (value := condition()) and time.monotonic() < deadline_s:
        time.sleep(pause_s)
    return value


class Player:
    """Plays the steps of one scenario on one task.  Each step is a method."""

    def __init__(self, stage: Stage, subject: Subject, timeout_s: float) -> None:
        self.scenario = subject.scenario
        self._stage, self._subject, self._log, self._timeout_s = stage, subject, subject.log, timeout_s
        self._has_rpc = self.scenario.setup.backend == "rpc"
        #: The threads that make the calls.  With rpc://, each call has its own, which then waits for the reply.
        self._callers: dict[int, ThreadPoolExecutor] = defaultdict(lambda: ThreadPoolExecutor(1))
        #: With rpc://, the results by the number of the call and the task id.
        self._replies: dict[tuple[int, str], Result] = {}
        self._is_closed = False
        self._gates: dict[int, IO[str]] = {}
        self._backlogs: list[IO[str]] = []
        self._transactions: dict[int, list[Callable[[], Any]]] = {}
        self._terminated: set[int] = set()

    def play(self, *barriers: threading.Barrier) -> None:
        self._barriers = barriers
        try:
            self._gates = {call.number: close_gate(self._subject.gate(call.number)) for call in self.scenario.calls if call.hold}
            for step in self.scenario.steps:
                getattr(self, step.action)(*(self.scenario.calls[number] for number in step.calls), *step.arguments)
        except BaseException:
            for barrier in barriers:
                barrier.abort()
            raise
        finally:
            for gate in (*self._gates.values(), *self._backlogs):
                gate.close()

    def close(self) -> None:
        self._is_closed = True
        for caller in self._callers.values():
            caller.shutdown(wait=False, cancel_futures=True)

    def lines(self, call: Call | None = None) -> list[Line]:
        return [line for line in self._log.read() if call is None or line.call == call.number]

    def history(self) -> History:
        results = {call.number: result for call in self.scenario.calls if (result := self._result(call))}
        own_results = {call.number: result for call in self.scenario.calls if (result := self._own_result(call))}
        return History(self.scenario, self.lines(), results, own_results=own_results)

    def _result(self, call: Call) -> Result | None:
        answer = first(self.lines(call), "returned")
        if answer is None or answer.detail is not None:
            return answer and Result(*answer.detail)
        if call.ignores_result:
            return _logged_result(self.lines(call))
        return self._stored_result(call, answer.task_id)

    def _own_result(self, call: Call) -> Result | None:
        answer = first(self.lines(call), "returned")
        if answer is None or not self._is_duplicate_with_id(call, answer.task_id, is_ignored=answer.detail is not None):
            return None
        return self._stored_result(call, self._subject.given_id(call))

    def _is_duplicate_with_id(self, call: Call, returned_id: str, *, is_ignored: bool) -> bool:
        own_id = self._subject.given_id(call)
        return own_id is not None and (is_ignored or returned_id != own_id)

    def _stored_result(self, call: Call, task_id: str) -> Result:
        if self._has_rpc:
            return self._replies.get((call.number, task_id), Result("PENDING"))
        meta = self._stage.app.backend.get_task_meta(task_id, cache=False)
        return result_of(meta["status"], meta["result"])

    def _make_calls(self, calls: Sequence[Call], send: Callable[[], Any]) -> None:
        self._run_in_caller_thread(calls[0], lambda: self._subject.make(calls, send))

    def _run_in_caller_thread(self, call: Call, function: Callable[[], AsyncResult | None]) -> None:
        def in_context() -> AsyncResult | None:
            context.set(True)
            return function()

        if call.how == "eager":  # an eager call may block for ever
            thread = threading.Thread(target=in_context, daemon=True)
            thread.start()
            thread.join(CALL_TIMEOUT_S / 5)
            return
        caller = self._callers[call.number if self._has_rpc else call.caller]
        future = caller.submit(in_context)
        if self._has_rpc and not call.ignores_result:
            caller.submit(lambda: self._wait_for_replies(call, future.result()))
        is_holding = any(not gate.closed for gate in (*self._gates.values(), *self._backlogs))
        wait([future], CALL_TIMEOUT_S if is_holding and not self.scenario.is_compared else self._timeout_s)

    def _wait_for_replies(self, call: Call, result: AsyncResult | None) -> None:
        if result is None:
            return
        is_ignored = isinstance(result, EagerResult)
        if not is_ignored:
            self._wait_for_reply(call, result)
        if self._is_duplicate_with_id(call, result.id, is_ignored=is_ignored):
            self._wait_for_reply(call, self._subject.task.AsyncResult(self._subject.given_id(call)))

    def _wait_for_reply(self, call: Call, result: AsyncResult) -> None:
        while not self._is_closed and (call.number, result.id) not in self._replies:
            with contextlib.suppress(celery.exceptions.TimeoutError):
                value = result.get(timeout=1, propagate=False)
                self._replies[call.number, result.id] = result_of(result.state, value)

    def call(self, call: Call) -> None:
        def defer() -> None:
            token = transaction.set(self._transactions.setdefault(call.number, []))
            try:
                self._subject.send(call)
            except Exception as error:  # noqa: BLE001 - the checkers judge it
                self._log.write("made", call.number)
                self._subject.log_error([call], error)
            finally:
                transaction.reset(token)

        if call.in_transaction:
            self._run_in_caller_thread(call, defer)
        elif call.in_worker:
            self._log.write("made", call.number)
            self._stage.app.tasks["caller"].delay(self._subject.name, call.number)
        else:
            self._make_calls([call], lambda: self._subject.send(call))

    def commit(self, call: Call) -> None:
        def commit() -> AsyncResult | None:
            if deferred := self._transactions.pop(call.number):
                return self._subject.make([call], *deferred)
            if not first(self._subject.history().of(call), "raised"):
                self._log.write("made", call.number)
                self._log.write("dropped", call.number)
            return None

        self._run_in_caller_thread(call, commit)

    def roll_back(self, call: Call) -> None:
        self._run_in_caller_thread(call, lambda: self._transactions.pop(call.number).clear())

    def chain(self, *calls: Call) -> None:
        self._make_calls(calls, lambda: self._subject.send_canvas("chain", calls))

    def group(self, *calls: Call) -> None:
        self._make_calls(calls, lambda: self._subject.send_canvas("group", calls))

    def chord(self, *calls: Call) -> None:
        self._make_calls(calls, lambda: self._subject.send_canvas("chord", calls))

    def link(self, call: Call, callback: Call) -> None:
        self._log.write("made", callback.number)
        self._log.write("returned", callback.number, task_id=self._subject.given_id(callback))
        self._make_calls([call], lambda: self._subject.send_canvas("link", [call, callback]))

    def wait_seen(self, call: Call) -> None:
        """Wait until a worker has decided what to do with the call, unless it was not sent or waits for a task that is held."""

        def is_seen() -> bool:
            lines = self.lines(call)
            is_unsent = first(lines, "returned", "raised") and not first(lines, "sent") and not call.after
            return bool(is_unsent or first(lines, "held", "postrun", "revoked"))

        _wait_up_to(CALL_TIMEOUT_S if call.after else STEP_TIMEOUT_S, is_seen)

    def wait_running(self, call: Call) -> None:
        """Like `wait_held`, for a call that may not run."""
        _wait_up_to(STEP_TIMEOUT_S, lambda: first(self.lines(call), "held", "success", "failure", "revoked"))

    def wait_held(self, call: Call) -> None:
        _wait_up_to(self._timeout_s, lambda: first(self.lines(call), "held", "raised") or self._has_result(call))

    def _has_result(self, call: Call) -> bool:
        return (self._result(call) or Result("PENDING")).state in READY

    def wait_result(self, call: Call) -> None:
        def is_ready() -> bool:
            answer, result = first(self.lines(call), "returned", "raised"), self._result(call)
            if result and result.state in READY:
                self._log.write("ready", call.number, task_id=answer.task_id, detail=result.state)
            return bool(answer and (answer.event == "raised" or (result and result.state in (*READY, "IGNORED"))))

        _wait_up_to(STEP_TIMEOUT_S, is_ready, 0.03)

    def wait_served(self) -> None:
        """Wait until all calls so far have ended, so that the next one meets no conflict."""

        def is_served() -> bool:
            history = self.history()
            made = [call for call in self.scenario.calls if first(history.of(call), "sent")]
            are_seen = all(first(history.of(call), "prerun", "revoked") for call in made)
            return are_seen and _is_idle(history) and not any(check_served(history))

        _wait_up_to(self._timeout_s, is_served, 0.06)

    def wait_expired(self, call: Call) -> None:
        if answer := first(self.lines(call), "returned"):
            time.sleep(max(0.0, answer.at + call.expires + 0.01 - time.time()))

    def revoke(self, call: Call) -> None:
        if answer := first(self.lines(call), "returned"):
            self._revoke(call, answer.task_id)

    def revoke_ahead(self, call: Call) -> None:
        """Revoke the id that a call will be given."""
        self._revoke(call, self._subject.given_id(call))
        self._stage.wait_for_commands()

    def _revoke(self, call: Call, task_id: str, *, terminate: bool = False) -> None:
        self._log.write("revoking", call.number, task_id=task_id)
        self._subject.task.AsyncResult(task_id).revoke(terminate=terminate)
        self._log.write("terminate" if terminate else "revoke", call.number, task_id=task_id)

    def _line_of_held_run(self, call: Call) -> Line | None:
        """Return the line of the run that waits at the call's gate, if its body has not ended.  No other task is in its process."""
        held = [line for line in self.lines(call) if line.event == "held" and line.detail in ("before_start", "body")]
        return held[-1] if held and not self._gates[call.number].closed and is_running(held[-1].pid) else None

    def terminate(self, call: Call) -> None:
        if held := self._line_of_held_run(call):
            self._terminated.add(call.number)
            self._revoke(call, held.task_id, terminate=True)

    def kill(self, call: Call) -> None:
        if held := self._line_of_held_run(call):
            self._log.write("kill", call.number, task_id=held.task_id)
            with contextlib.suppress(ProcessLookupError):
                os.kill(held.pid, signal.SIGKILL)

    def open_gate(self, call: Call) -> None:
        if call.number in self._terminated:  # otherwise the signal could hit the next task of that process
            self._stage.wait_for_commands()
            _wait_up_to(STEP_TIMEOUT_S, lambda: not self._line_of_held_run(call))
        self._gates[call.number].close()

    def pause(self, name: str, key: str | None, seconds: float) -> None:
        self._log.write("pausing", detail=(name, key, seconds))
        with contextlib.suppress(*([CoordUnavailable] if self.scenario.setup.disaster else [])):
            self._limit(name).pause(seconds, key, self._stage.app)
            self._log.write("paused", detail=(name, key, seconds))

    def resume(self, name: str, key: str | None) -> None:
        self._log.write("resuming", detail=(name, key))
        self._limit(name).resume(key, self._stage.app)

    def _limit(self, name: str) -> Limit:
        return limit_of(self.scenario, next(each for each in self.scenario.task.limits if each.name == name))

    def start_backlog(self) -> None:
        self._backlogs.append(self._stage.start_backlog())

    def end_backlog(self) -> None:
        self._backlogs.pop(0).close()

    def redeliver(self) -> None:
        """Let the visibility timeout pass, and deliver the messages again that the worker has kept all the time."""
        _wait_up_to(CALL_TIMEOUT_S, lambda: self.lines()[-1].event not in ("sent", "returned"))
        received = [line for line in self.lines() if line.event == "received"]
        time.sleep(VISIBILITY_TIMEOUT_S)
        ends = ("revoked", "postrun") if self.scenario.task.celery_options.get("acks_late") else ("revoked", "prerun")
        later = self.lines()
        kept = [
            line for line in received if not any(each.call == line.call and each.event in ends for each in later[line.position :])
        ]
        for line in kept:
            self._log.write("copy", line.call, task_id=line.task_id)
        self._stage.redeliver([line.detail for line in kept])

    def stop_workers(self) -> None:
        self._barriers[0].wait()

    def replace_workers(self) -> None:
        self._barriers[1].wait()

    def start_disaster(self) -> None:
        self._barriers[0].wait()

    def end_disaster(self) -> None:
        if self.scenario.setup.disaster == "outage":
            time.sleep(1.5)  # longer than the timeout of the cluster's clients
        self._barriers[1].wait()
