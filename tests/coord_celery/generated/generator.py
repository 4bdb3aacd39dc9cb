"""Generates the scenario of a seed.  Each thousand seeds have one setup, so that neighbouring seeds can share a worker."""

import random
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tests.coord_celery.generated.scenario import (
    COUNTDOWN_S,
    DEPLOY_COUNTDOWN_S,
    EXPIRES_S,
    FUNCTION_REQUEUES_MAX,
    HOOKS,
    LONG_PAUSE_S,
    SCHEDULED_COUNTDOWN_S,
    SHORT_PAUSE_S,
    Call,
    LimitSpec,
    Scenario,
    Setup,
    Step,
    TaskSpec,
)

SEEDS_PER_SETUP = 1000
SETUPS = (
    Setup("prefork"),
    Setup("threads", pool="threads"),
    Setup("copies", has_copies=True),
    Setup("killed-worker", disaster="kill"),
    Setup("outage", disaster="outage"),
    Setup("rpc", backend="rpc"),
    Setup("rabbitmq", broker="rabbitmq", workers=2),
    Setup("rabbitmq-killed-worker", broker="rabbitmq", disaster="kill"),
    Setup("deploy", has_deploy=True),
    Setup("rabbitmq-deploy", broker="rabbitmq", has_deploy=True),
)

KEY_TYPES = ("str", "str", "int", "tuple", "dict", "datetime", "uuid", "decimal")

#: Limits that never make a task wait.
_WIDE_LIMITS = (LimitSpec("all", 1000), LimitSpec("wide", 100, rate=1000, burst=1000, per="call", is_weighted=True))

#: The hooks that Celery calls after each outcome of the body.
_HOOKS_AFTER = {"returns": ("on_success", "after_return"), "raises": ("on_failure", "after_return"), "retries": ("on_retry",)}


def setup_of(seed: int) -> Setup:
    return SETUPS[seed // SEEDS_PER_SETUP % len(SETUPS)]


def generate(seed: int) -> Scenario:
    setup = setup_of(seed)
    is_compared = seed % 4 == 3 and not (setup.disaster or setup.has_copies or setup.has_deploy)
    kind = _ConflictFreeScenarioBuilder if is_compared else _LimitsScenarioBuilder if seed % 4 == 2 else _ConflictScenarioBuilder
    if seed % 8 == 5:
        kind = _CrowdScenarioBuilder
    builder = kind(random.Random(seed), setup)
    builder.write()
    task = builder.task if builder.task.limits else _with_shared_limits(seed, builder.task)
    return Scenario(seed, setup, task, tuple(builder.calls), tuple(builder.steps), is_compared)


def _with_shared_limits(seed: int, task: TaskSpec) -> TaskSpec:
    """Give some tasks shared limits that must not change their behaviour."""
    if task.kind == "limited" and seed % 2 and task.key_form in ("format", "function") and not task.has_limit_function:
        return replace(task, shares_own_limit=True)
    return replace(task, limits=_WIDE_LIMITS) if seed % 3 == 1 else task


class _ScenarioBuilder:
    """Builds a random scenario."""

    KINDS: Mapping[str, float] = {"singleton": 4, "limited": 1}

    def __init__(self, rng: random.Random, setup: Setup) -> None:
        self.rng, self.setup = rng, setup
        self.task = self._task()
        self.calls: list[Call] = []
        self.steps: list[Step] = []
        #: If messages are delivered twice, Celery may terminate the wrong copy.
        self.can_kill = setup.pool == "prefork" and not setup.has_copies
        #: With rpc://, there are no chords, and the test cannot read the results of calls that a worker makes.
        self.can_nest = setup.backend != "rpc"

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def pick(self, **weights: float) -> str:
        return self.rng.choices(list(weights), list(weights.values()))[0]

    def step(self, action: str, *calls: int) -> None:
        self.steps.append(Step(action, calls))

    def _task(self) -> TaskSpec:
        kind = self.pick(**self.KINDS)
        celery_options = {name: True for name in ("acks_late", "track_started") if self.chance(0.4)}
        if "acks_late" in celery_options and self.chance(0.4):
            celery_options["reject_on_worker_lost"] = True
        return TaskSpec(
            kind,
            self._options(kind),
            celery_options,
            key_form=self.pick(unique_on=4, format=2, function=3, none=1),
            key_type=self.rng.choice(KEY_TYPES),
            has_limit_function=kind == "limited" and self.chance(0.5),
            bind=self.chance(0.6),
            has_autoretry=self.chance(0.3),
            decorator=self.rng.choice(("adds", "takes")) if self.chance(0.12) else None,
            inherits=self.pick(base=3, app=3, subclass=1),
            context=self.rng.choice(("run", "super")) if self.chance(0.25) else None,
            sends_at_commit=self.chance(0.2),
        )

    def _options(self, kind: str) -> dict[str, Any]:
        if kind == "singleton" and self.chance(0.25):
            return {}  # the defaults promise the most
        if kind == "limited":
            options = {"limit": self.rng.choice((1, 1, 2)), "on_full": self.pick(wait=4, skip=1, fail=1)}
        else:
            options = self._singleton_options()
        waits = options.get("on_conflict", options.get("on_full")) == "wait" and options.get("scope") != "queued"
        if waits and options.get("on_duplicate") != "replace" and self.chance(0.2):
            options["max_waiting"] = self.rng.choice((1, 2))
        if waits and self.chance(0.15):
            options["wait_timeout"] = 0.4
        if self.setup.disaster == "outage":
            options["on_unavailable"] = self.rng.choice(("raise", "send")), self.pick(retry=3, fail=1)
        if options.get("scope") == "running" and options.get("on_unavailable") == ("raise", "retry"):
            del options["on_unavailable"]
        return options

    def _singleton_options(self) -> dict[str, Any]:
        scope = self.pick(both=6, running=4, queued=1)
        options: dict[str, Any] = {"scope": scope, "on_conflict": self.pick(wait=5, skip=2, join=1, fail=1)}
        if scope != "running":
            options["on_duplicate"] = self.rng.choice(("return", "return", "return", "raise", "ignore", "replace"))
            if self.setup.has_deploy and self.chance(0.5):
                options["on_duplicate"] = "replace"
        if options.get("on_duplicate") == "replace":
            options["on_conflict"] = "wait"
        if (scope, options["on_conflict"]) == ("both", "wait") and self.chance(0.45):
            options["rerun_if_dirty"] = True
        if scope != "queued" and self.chance(0.08):
            options["until"] = "start"
        if scope != "queued" and self.chance(0.5 if "until" in options else 0.08):
            options["cooldown"] = 0.2

        # The plugin refuses these options where they have no effect.
        if scope == "queued":
            del options["on_conflict"]
        if "until" in options or options.get("on_duplicate") == "replace":
            options.pop("rerun_if_dirty", None)
        return options

    def new_call(self, **given: Any) -> int:
        """Add a call and return its number.  Draws the fields that are not given."""
        call = Call(len(self.calls), int(self.chance(0.12)), by_keyword=self.chance(0.3), caller=self.rng.randrange(2))
        call = replace(call, how=self.pick(apply_async=3, send_task=1), body=self.pick(returns=7, raises=1.5, retries=1.5))
        call = replace(call, **given)
        if call.how in ("apply_async", "send_task") and "broken" not in given and self.chance(0.12):
            call = replace(call, broken=self.rng.choice(("before_start", *_HOOKS_AFTER[call.body])))
        self.calls.append(call)
        return call.number

    def change(self, number: int, **fields: Any) -> None:
        self.calls[number] = replace(self.calls[number], **fields)

    def call(self, **given: Any) -> int:
        number = self.new_call(**given)
        self.step("call", number)
        return number

    def canvas(self, kind: str, keys: list[int]) -> list[int]:
        numbers: list[int] = []
        for place, key in enumerate(keys):
            is_chord_body = kind == "chord" and place == len(keys) - 1
            after = numbers[-1:] if kind in ("chain", "link") else numbers if is_chord_body else []
            numbers.append(self.new_call(how="canvas", key=key, after=tuple(after)))
        self.step(kind, *numbers)
        return numbers


class _ConflictScenarioBuilder(_ScenarioBuilder):
    """Builds a scenario in which most calls have one key, and conflict with a run that is held at a gate."""

    def write(self) -> None:
        #: The calls whose runs are blocked until the scenario lets them continue.
        self.held: list[int] = []
        self.has_backlog = False
        if self.setup.has_deploy:
            self.deploy()
        elif self.task.on_duplicate == "replace" and not self.setup.disaster and self.chance(0.45):
            self.steady_calls()
        if self.chance(0.75) or self.setup.disaster:
            for _ in range(self.task.options.get("limit", 1)):
                self.hold()
        moves = self.rng.randint(2, 4)
        special = self.rng.randrange(moves)
        for move in range(moves):
            self.move()
            if move == special and self.setup.disaster:
                self.disaster()
            if move == special and self.setup.has_copies:
                self.copies()

    def move(self) -> None:
        is_free = not self.has_backlog
        waits_alone = (self.task.scope, self.task.on_conflict) == ("both", "wait")
        weights = {"single": 5, "burst": 2, "eager": 0.7, "release": 2}
        weights |= {"dead_call": 14 if waits_alone else 4, "same_id": 3 if self.task.scope == "running" else 1}
        weights |= {"any_canvas": 2.5 * self.can_nest, "self_call": 2 * self.can_nest}
        weights |= {"transaction": 8 * self.task.sends_at_commit, "broken_function": 2 * self.task.has_function}
        weights |= {"crowd": 8 * self.task.merges_waiting, "own_id": 2, "call_in_worker": 2 * (not self.setup.disaster)}
        if self.task.on_duplicate not in (None, "replace"):
            has_scheduled = any(call.is_scheduled for call in self.calls)
            weights |= {"ignored_result": 3, "scheduled": 1.5 * (not has_scheduled and not self.setup.has_copies)}
        weights |= {"hold": 1.5 * is_free * (len(self.held) < 2), "backlog": 1.2 * is_free, "call_after_result": 1.5 * is_free}
        weights |= {"kill": 3 * (is_free and self.can_kill and bool(self.held))}
        getattr(self, self.pick(**weights))()

    def seen(self, number: int, probability: float = 0.7) -> None:
        if not self.has_backlog and self.chance(probability):
            self.step("wait_seen", number)

    def hold(self) -> None:
        number = self.call(key=0, broken=None)
        self.hold_at(number, self.pick(body=6, before_start=1, later=2))
        self.seen(number, 1)

    def hold_at(self, number: int, place: str) -> None:
        self.change(number, hold=self.rng.choice(_HOOKS_AFTER[self.calls[number].body]) if place == "later" else place)
        self.held.append(number)

    def release(self) -> None:
        while self.held:
            self.step("open_gate", self.held.pop(0))

    def single(self) -> None:
        countdown, expires = COUNTDOWN_S if self.chance(0.2) else None, EXPIRES_S if self.chance(0.15) else None
        self.seen(self.call(countdown=countdown, expires=expires, id_label=f"id{len(self.calls)}" if self.chance(0.2) else None))

    def burst(self) -> None:
        for _ in range(self.rng.randint(3, 5)):
            self.call(key=0, caller=0, body="returns")

    def steady_calls(self) -> None:
        """The worker gets each message only after the next call."""
        for number in range(5):
            self.step("start_backlog")
            self.call(key=0, how="apply_async", body="returns", broken=None)
            if number:
                self.step("end_backlog")
                self.step("wait_seen", number - 1)
        self.step("end_backlog")

    def dead_call(self) -> None:
        """A call is revoked or expires, and other calls are made before and after that."""
        end = self.pick(revoke=3, wait_expired=2)
        countdown = 2 * EXPIRES_S if self.chance(0.1 if self.held else 0.6) else None
        # During a run, `apply_async` may drop the call as a duplicate.  Only `send_task` makes sure that a worker gets the message.
        given = {"key": 0, "how": self.pick(apply_async=1, send_task=1.5 if self.held else 0.3)}
        number = self.call(**given, countdown=countdown, expires=EXPIRES_S if end == "wait_expired" else None)
        self.seen(number, 0 if countdown else 0.85)
        is_before = self.chance(0.4)
        if is_before:
            self.seen(self.call(**given))
        self.step(end, number)
        if not is_before or self.chance(0.4):
            self.seen(self.call(**given))

    def same_id(self) -> None:
        label = f"id{len(self.calls)}"
        for _ in range(self.rng.randint(2, 3)):
            self.seen(self.call(id_label=label, body="returns", broken=None))

    def eager(self) -> None:
        self.call(how="eager")

    def call_in_worker(self) -> None:
        """A plain task calls the task.  Sometimes that call keeps the lock while the next one is made."""
        in_worker, body = self.pick(apply=1, direct=1), self.pick(returns=3, raises=1)
        number = self.call(how="eager", in_worker=in_worker, key=0, body=body)
        if not (self.held or self.has_backlog) and self.chance(0.7):
            self.hold_at(number, "body")
            self.seen(number, 1)
            self.single()

    def crowd(self) -> None:
        """Several messages reach a worker, so that one waits, and the others come behind it."""
        for _ in range(self.rng.randint(2, 4)):
            self.seen(self.call(key=0, how="send_task", ignores_result=self.chance(0.15)))

    def own_id(self) -> None:
        self.call(key=0)
        self.seen(self.call(key=0, how="apply_async", id_label=f"id{len(self.calls)}"))

    def ignored_result(self) -> None:
        """A call that wants a result follows a queued, waiting or running one that stores none."""
        if self.chance(0.6):
            self.release()
        number = self.call(key=0, ignores_result=True, broken=None)
        if not (self.held or self.has_backlog) and self.chance(0.7):
            self.hold_at(number, "body")
        self.seen(number)
        for _ in range(self.rng.randint(1, 2)):
            self.seen(self.call(key=0, how="apply_async", ignores_result=self.chance(0.2)))

    def scheduled(self) -> None:
        self.call(key=0, how="apply_async", countdown=SCHEDULED_COUNTDOWN_S)
        self.single()

    def self_call(self) -> None:
        inner = self.new_call(how=self.pick(eager=1, apply_async=2), key=0, body="returns", broken=None)
        self.release()  # otherwise the outer call is often a duplicate, and never runs
        self.seen(self.call(key=0, inner=inner, how="send_task"))

    def any_canvas(self) -> None:
        kind = self.pick(chain=3, link=1, group=1, chord=1.5)
        if self.chance(0.5):
            self.release()
        first, second, *_ = self.canvas(kind, [0] * (2 if kind == "link" else self.rng.randint(2, 3)))
        if kind in ("chain", "link") and not self.held and self.chance(0.7):
            # Celery sends the next step before it calls the hooks of this one.
            self.change(first, body="returns")
            self.hold_at(first, "later")
            self.seen(second, 1)
            self.release()

    def transaction(self) -> None:
        number = self.call(how="apply_async", key=0, in_transaction=True)
        if self.chance(0.5):
            self.seen(self.call(how="apply_async", key=0))
        if self.chance(0.3):
            self.release()
        self.step(self.pick(commit=1, roll_back=1), number)
        if self.chance(0.7):
            self.seen(self.call(how="apply_async", key=0))

    def broken_function(self) -> None:
        if self.chance(0.3):
            number = self.call(key=0, broken="function")
        else:
            number = self.call(key=0, function_errors=self.rng.choice((1, 1, 2, FUNCTION_REQUEUES_MAX)))
        if not self.has_backlog:
            self.step("wait_seen", number)
            self.call(key=0)

    def call_after_result(self) -> None:
        self.release()
        number = self.call(key=0, body=self.pick(returns=3, raises=1), broken=None)
        if self.chance(0.5):
            self.hold_at(number, "later")
        self.step("wait_result", number)
        self.seen(self.call(key=0), 1)
        self.release()

    def backlog(self) -> None:
        self.step("start_backlog")
        self.has_backlog = True
        for _ in range(self.rng.randint(1, 2)):
            self.move()
        self.has_backlog = False
        self.step("end_backlog")

    def kill(self) -> None:
        number = self.held.pop(0)
        self.step(self.pick(kill=1, terminate=1), number)
        if self.chance(0.7):
            self.call(key=0)
        self.step("open_gate", number)

    def copies(self) -> None:
        """Redis delivers the messages again that the worker keeps: for their ETA, behind a backlog, or with `acks_late`."""
        number = self.call(key=0, countdown=self.rng.choice((None, 1.6)), body=self.pick(returns=2, raises=2, retries=1))
        if self.held and self.chance(0.5):  # the copies arrive after the runs
            held = self.held[0]
            self.step("start_backlog")
            self.step("redeliver")
            self.release()
            self.step("wait_result", held)
            self.step("end_backlog")
        else:
            self.step("redeliver")
        self.seen(number)

    def deploy(self) -> None:
        """The worker is replaced while it keeps messages whose calls are revoked or have newer ones."""
        for _ in range(self.rng.randint(1, 3)):
            number = self.call(key=0, countdown=DEPLOY_COUNTDOWN_S)
            if self.chance(0.4):
                self.step("revoke", number)
        getattr(self, self.pick(single=3, hold=2, burst=1))()
        self.step("stop_workers")
        if self.chance(0.3):
            self.call(key=0)
        self.release()  # a warm shutdown waits for the runs
        self.step("replace_workers")
        self.step("wait_seen", number)

    def disaster(self) -> None:
        self.step("start_disaster")
        for _ in range(self.rng.randint(0, 2)):
            self.call(key=0)
        if self.chance(0.6):
            self.release()
        self.step("end_disaster")


class _CrowdScenarioBuilder(_ConflictScenarioBuilder):
    """One task waits for its key, further calls rely on it, and it ends in any way."""

    KINDS: Mapping[str, float] = {"singleton": 1}

    def _options(self, kind: str) -> dict[str, Any]:
        others = ({"rerun_if_dirty": True}, {"on_conflict": "join"}, {"on_duplicate": "ignore"}, {"cooldown": 0.2})
        return dict(self.rng.choice(others)) if self.chance(0.5) else {}

    def move(self) -> None:
        if self.has_backlog or self.chance(0.4):
            super().move()
            return
        if not self.held:
            self.hold()
        fate = self.pick(runs=3, revoke=2, wait_expired=1, starts=3)
        waiting = self._waiting_task(expires=2 * EXPIRES_S if fate == "wait_expired" else None)
        self.crowd()
        if self.chance(0.5):
            self.own_id()
        if fate == "starts":
            self._start(waiting)
        elif fate != "runs":
            self.step(fate, waiting)
        if self.chance(0.5):
            self.release()

    def _waiting_task(self, expires: float | None) -> int:
        id_label = f"id{len(self.calls)}" if self.chance(0.2) else None
        number = self.call(key=0, how="send_task", expires=expires, id_label=id_label, ignores_result=self.chance(0.15))
        self.seen(number, 1)
        return number

    def _start(self, waiting: int) -> None:
        """The waiting task starts, and is killed or gets further duplicates."""
        self.release()
        self.hold_at(waiting, "body")
        self.step("wait_running", waiting)
        if self.can_kill and self.chance(0.6):
            self.kill()
        else:
            self.crowd()


class _LimitsScenarioBuilder(_ConflictScenarioBuilder):
    """Adds narrow limits and rates, calls of several keys and weights that compete for them, and pauses."""

    KINDS: Mapping[str, float] = {"singleton": 1, "limited": 1}

    def write(self) -> None:
        self.task = replace(self.task, limits=tuple(self._limit(f"limit{number}") for number in range(self.rng.randint(1, 3))))
        if self.task.kind == "limited" and self.chance(0.4):
            options = {name: value for name, value in self.task.options.items() if name not in ("limit", "max_waiting")}
            if all(each.limit is None for each in self.task.limits):  # a rate is never full
                del options["on_full"]
            self.task = replace(self.task, options=options, key_form="none", has_limit_function=False)
        elif self.task.kind == "limited" and self.chance(0.4):
            self.task = replace(self.task, options=self.task.options | {"rate_limit": 5, "burst": self.rng.choice((1, 2))})
        super().write()

    def _limit(self, name: str) -> LimitSpec:
        kind = self.pick(limit=3, rate=3, both=1)
        limit = None if kind == "rate" else self.rng.choice((1, 2, 3, 4))
        rate, burst = (None, 1) if kind == "limit" else (self.rng.choice((3, 6, 20)), self.rng.choice((1, 2, 4)))
        return LimitSpec(name, limit, rate, burst, self.rng.choice((None, "tenant")), self.chance(0.6))

    def new_call(self, **given: Any) -> int:
        return super().new_call(**{"key": self.rng.randrange(4), "cost": self.rng.choice((1, 1, 2, 3)), **given})

    def move(self) -> None:
        getattr(self, self.pick(many_keys=3, pause=2, conflict=3))()

    def conflict(self) -> None:
        super().move()

    def many_keys(self) -> None:
        for _ in range(self.rng.randint(3, 6)):
            number = self.call()
        self.seen(number)

    def pause(self) -> None:
        """After a disaster, a request can take effect late.  So these scenarios have only pauses that end by themselves."""
        limit, is_long = self.rng.choice(self.task.limits), self.chance(0.5) and not self.setup.disaster
        key = limit.key_of(Call(0, self.rng.randrange(2))) if self.chance(0.6) else None
        self.steps.append(Step("pause", (), (limit.name, key, LONG_PAUSE_S if is_long else SHORT_PAUSE_S)))
        if self.chance(0.5):
            self.release()
        getattr(self, self.pick(many_keys=4, single=2, dead_call=2, eager=1))()
        if is_long:
            self.steps.append(Step("resume", (), (limit.name, key)))


class _ConflictFreeScenarioBuilder(_ScenarioBuilder):
    """Calls with the same key follow each other, and each has ended before the next one is made."""

    def write(self) -> None:
        options = {name: value for name, value in self.task.options.items() if name not in ("cooldown", "wait_timeout")}
        self.task = replace(self.task, options=options, key_form="all" if self.chance(0.15) else self.task.key_form)
        for _ in range(self.rng.randint(2, 3)):
            weights = {"single": 5, "broken_hook": 2, "eager": 1.5, "revoked": 1, "kill": 0.7 * self.can_kill}
            weights |= {"any_canvas": 2.5 * self.can_nest, "transaction": 5 * self.task.sends_at_commit}
            # RabbitMQ silently drops an expired message, unless a consumer takes it at once.
            weights |= {"expired": self.setup.broker == "redis", "same_id": self.setup.backend == "redis"}
            getattr(self, self.pick(**weights))()
            self.step("wait_served")

    def single(self) -> None:
        self.call(countdown=COUNTDOWN_S if self.chance(0.3) else None, expires=3600 if self.chance(0.3) else None)

    def broken_hook(self) -> None:
        hook = self.rng.choice(HOOKS)
        self.call(broken=hook, body={"on_failure": "raises", "on_retry": "retries"}.get(hook, "returns"))

    def eager(self) -> None:
        self.call(how="eager")

    def revoked(self) -> None:
        number = self.new_call(id_label=f"id{len(self.calls)}")
        self.step("revoke_ahead", number)
        self.step("call", number)

    def expired(self) -> None:
        self.call(expires=-1)

    def same_id(self) -> None:
        label = f"id{len(self.calls)}"
        self.call(id_label=label, body="returns", broken=None)
        self.step("wait_served")
        self.call(id_label=label, broken=None)

    def kill(self) -> None:
        number = self.call(hold="body", body="returns", broken=None)
        self.step("wait_held", number)
        self.step(self.pick(kill=1, terminate=1), number)
        self.step("open_gate", number)

    def any_canvas(self) -> None:
        kind = self.pick(chain=2, link=1) if self.task.key_form == "none" else self.pick(chain=2, link=1, group=1, chord=2)
        self.canvas(kind, {"chain": [0, 0, 0], "link": [0, 0], "group": [0, 1], "chord": [0, 1, 0]}[kind])

    def transaction(self) -> None:
        self.step(self.pick(commit=1, roll_back=1), self.call(how="apply_async", in_transaction=True))
