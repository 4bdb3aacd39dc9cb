"""Generates a *shape* from a seed: the source of a random DAG, and the actions of users on its runs.

The generator records which locks it has put around each task, and which tasks it has put after a `LeaderSensor`.  The tests compare
the provider with that record.  So this file must not use the provider's own logic.

`COORD_SHAPE_SEEDS=7` or `=7,100-199` replaces the seeds of a test.  `COORD_SHAPE_OPERATORS=1` writes no `locked_section`.
"""

import contextlib
import os
import random
import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from airflow.sdk import TriggerRule

#: The `ttl` of all locks, in seconds.
TTL_S = 15

#: The top-level structure of a generated DAG, selected by `seed % len(PLANS)`.  So that many seeds in a row cover every plan.
#: The rest of a DAG is random.
PLANS = (
    "section group staged",
    "slots mapped_group section task",
    "past section",
    "items",
    "fork section task",
    "keeper section task",
    "standby chain",
    "stranded task",
    "elected chain",
    "deposed chain section",
    "branch section",
    "section section",
    "twins task",
    "any",
    "added section chain",
    "removed section chain",
    "moved task",
    "interrupted chain",
    "copied section chain",
)
#: The scenarios for which Airflow deployment is the leader.  In "standby", another deployment leads.  In "stranded", another
#: deployment leads and does not have the DAG run.  In "elected", this deployment takes over from another.  In "deposed", another
#: deployment takes over from this one.  "twins" is like "deposed", but a copy of the DAG represents the other deployment, whose
#: scheduler starts after the takeover.  "interrupted" is like "twins", but the takeover happens while a task works, as if the
#: leader had died.  "moved" is like "twins", but this deployment has run the DAG without a sensor.  In "copied", this deployment
#: leads, and a standby starts with a snapshot of its database.
LEADERSHIPS = ("standby", "stranded", "elected", "deposed", "twins", "interrupted", "moved", "copied")
#: The scenarios with a copy of the DAG, the *twin*.
WITH_TWIN = ("twins", "interrupted", "moved")
#: A deploy adds or removes the DAG's first section while a task of another section works.  That shifts the ids of lock tasks.
DEPLOYS = ("added", "removed")
#: User actions on the first run while one of its tasks works; "clear ended" happens after the run's end.
ACTIONS = ("none", "clear", "clear run", "clear ended", "mark success", "mark failed", "mark run", "mark releases", "pause")

_PART_KINDS = ("task", "task", "chain", "chain", "fork", "branch", "group", "mapped_group", "staged", "section", "section")
_SEMAPHORE_LIMITS = (None, None, None, 1, 2)
#: Schedules whose second interval does not start during a test.
_SCHEDULES = ("timedelta(days=3650)", "'0 0 29 2 *'", "'@once'")
_TRIGGER_RULES = sorted(rule.value for rule in TriggerRule if rule != TriggerRule.ALL_DONE_SETUP_SUCCESS)
_IMPORTS = """\
from datetime import datetime, timedelta
from airflow.sdk import DAG, TaskGroup, task_group
from coord_airflow.operators.lock import AcquireLockOperator, LockKeeperOperator, ReleaseLockOperator
from coord_airflow.operators.semaphore import AcquireSemaphoreOperator, ReleaseSemaphoreOperator, SemaphoreKeeperOperator
from coord_airflow.sensors.leader import LeaderSensor
from tests.coord_airflow.generated.work import Branch, Work
"""
WRAPPER_IMPORT = "from coord_airflow.sections import locked_section\n"


@dataclass(frozen=True)
class Section:
    name: str
    paths: tuple[str, ...]
    #: The number of permits; None for locks.
    limit: int | None
    #: Whether each item of a mapped group takes the lock for itself.
    is_mapped: bool


@dataclass
class Shape:
    seed: int
    source: str = ""
    #: The source without the section that a deploy adds or removes.
    short_source: str = ""
    #: The sections around each `Work` task.  The key is the last part of the task's id.
    tasks: dict[str, tuple[Section, ...]] = field(default_factory=dict)
    after_sensor: list[str] = field(default_factory=list)
    #: The tasks that fail in their first try.
    failing: set[str] = field(default_factory=set)
    leadership: str | None = None
    depends_on_past: bool = False
    #: Whether sections can wait for each other in a cycle.  Then coord may fail a task.
    may_deadlock: bool = False
    runs: int = 2
    action: str = "none"
    #: The user's action, such as a clear, happens when the first of these tasks is running.
    targets: list[str] = field(default_factory=list)

    @property
    def dag_id(self) -> str:
        return f"s{self.seed}"

    @property
    def versions(self) -> list[str]:
        """The sources of the DAG's file, in the order in which they are deployed."""
        both = [self.short_source, self.source]
        return {"added": both, "removed": both[::-1]}.get(self.action, [self.source])

    @property
    def election(self) -> str:
        return f"/{self.dag_id}/leader"

    @property
    def sections(self) -> set[Section]:
        return {section for sections in self.tasks.values() for section in sections}

    def report(self, violations: list[str]) -> str:
        """Return the text of a failure, with the command that repeats it."""
        test = os.environ.get("PYTEST_CURRENT_TEST", "").partition(" ")[0].partition("[")[0]
        settings = f"COORD_SHAPE_SEEDS={self.seed}" + " COORD_SHAPE_OPERATORS=1" * _is_limited_to_operators()
        story = f"seed {self.seed}: {self.runs} runs, leadership: {self.leadership}, action: {self.action} at {self.targets}"
        source = self.source[self.source.index("with DAG") :]
        return "\n".join([story, *violations, "", source, f"{settings} .venv-airflow/bin/python -m pytest {test}", ""])


def chosen_seeds(default: range) -> list[int]:
    spans = [span.split("-") for span in os.environ.get("COORD_SHAPE_SEEDS", "").split(",") if span]
    return [seed for span in spans for seed in range(int(span[0]), int(span[-1]) + 1)] or list(default)


def generate_shape(seed: int, size: int, *, plan: str | None = None, timeout_s: int | None = None) -> Shape:
    """Generate a shape.  `size`: about how many tasks it has.  `timeout_s`: of the tasks that take locks."""
    return _DagWriter(seed, size, plan, timeout_s).write()


def _is_limited_to_operators() -> bool:
    return bool(os.environ.get("COORD_SHAPE_OPERATORS"))


@dataclass(frozen=True)
class _DagFragmentContext:
    """The context in which a part of the DAG is generated."""

    plan: tuple[str, ...]
    size: int
    sections: tuple[Section, ...] = ()
    is_mapped: bool = False
    #: Airflow allows only the rule all_success directly after a setup.
    follows_setup: bool = False
    #: The start of the names of the locks.
    lock_prefix: str = ""


@dataclass(frozen=True)
class _DagFragmentEndpoints:
    """The variables with which a part is linked to others, and the tasks that a branch names to run it."""

    first: list[str]
    last: list[str]
    roots: list[str]


class _DagWriter:
    """Generates a DAG's source.  It has a method for each kind of part, which writes that part's lines."""

    def __init__(self, seed: int, size: int, plan: str | None, timeout_s: int | None) -> None:
        self.random, self.shape, self.size, self.timeout_s = random.Random(seed), Shape(seed), size, timeout_s
        self.words = (plan or PLANS[seed % len(PLANS)]).split()
        if self.words == ["any"]:
            self.words = [*self.random.choices(["after_task", *_PART_KINDS[3:]], k=self.random.randint(1, 3)), "section"]
        self.lines: list[str] = []
        self.depth = self.names = 0
        #: The tasks that may get further dependencies.
        self.plain: list[str] = []
        self.has_operators = self.has_keeper = False
        #: Most sections of a DAG take the same lock or semaphore, so that they compete.
        self.limit = self.random.choice(_SEMAPHORE_LIMITS[:-1] if "fork" in self.words else _SEMAPHORE_LIMITS)

    def write(self) -> Shape:
        shape, words = self.shape, self.words
        shape.leadership = words[0] if words[0] in LEADERSHIPS else None
        shape.depends_on_past = "past" in words
        shape.runs = 1 if shape.leadership or "slots" in words or "keeper" in words else 2
        slots = self.random.choice([1, 2] if "slots" in words else [2, 4, 4])
        # Airflow can fail a task whose trigger fires very soon: see states.md.
        defaults = '"retries": 2, "retry_delay": timedelta(seconds=1)'
        if shape.depends_on_past and self.chance(0.5):
            defaults += ', "depends_on_past": True'
        schedule = _SCHEDULES[shape.seed // len(PLANS) % len(_SCHEDULES)] if shape.leadership in WITH_TWIN else None
        settings = f"start_date=datetime(2020, 1, 1), max_active_tasks={slots}, default_args={{{defaults}}}"
        with self.block(f"with DAG({shape.dag_id!r}, schedule={schedule}, {settings}) as dag:"):
            deployed = self.deployed_section() if words[0] in DEPLOYS else ""
            place = _DagFragmentContext(tuple(word for word in words if hasattr(self, word)), self.size)
            (self.sensor if shape.leadership else self.part)(place)
            self.cross()
        text = "\n".join(self.lines) + "\n"
        if shape.leadership in WITH_TWIN:
            twin = text.replace(f"DAG({shape.dag_id!r}", f"DAG('{shape.dag_id}_twin', is_paused_upon_creation=True")
            twin = twin.replace("task_id='leads'", "task_id='leads', member='elsewhere'")
            text = re.sub(r"(?m)^ +leads .*\n| >> leads$", "", text) + twin if shape.leadership == "moved" else twin + text
        shape.source = _IMPORTS + WRAPPER_IMPORT * ("locked_section" in text) + text
        shape.short_source = shape.source.replace(deployed, "")
        self.choose_action()
        return shape

    def choose_action(self) -> None:
        shape = self.shape
        members = [name for name, sections in shape.tasks.items() if sections] or list(shape.tasks)
        if shape.leadership == "deposed":
            shape.action, shape.targets = "take-over", shape.after_sensor[:1]
        elif shape.leadership == "interrupted":
            shape.targets = shape.after_sensor[:1]
        elif shape.leadership == "copied":
            shape.action, shape.targets = "copy", members
        elif self.words[0] in DEPLOYS:
            shape.action, shape.targets = self.words[0], members[1:]
        elif "keeper" in self.words:
            shape.action, shape.targets = "stop triggerer", members
        elif not shape.leadership and not shape.depends_on_past:
            shape.action, shape.targets = self.random.choice(ACTIONS), members[self.random.randrange(len(members)) :]

    def part(self, place: _DagFragmentContext) -> _DagFragmentEndpoints:
        kind = self.random.choice(_PART_KINDS[2:] if place.size > 2 else _PART_KINDS) if place.size > 1 else "task"
        if place.plan:
            kind, place = place.plan[0], replace(place, plan=place.plan[1:])
        elif kind not in ("chain", "fork"):
            place = replace(place, size=place.size - 1)
        if place.is_mapped and kind in ("mapped_group", "branch"):
            kind = "chain"
        elif kind == "section" and (len(place.sections) > 1 or (place.sections and self.shape.depends_on_past)):
            kind = "fork"
        return getattr(self, kind)(place)

    def task(self, place: _DagFragmentContext) -> _DagFragmentEndpoints:
        options: dict[str, object] = {}
        is_past = self.shape.depends_on_past
        if self.shape.leadership == "standby" and len(self.shape.tasks) == 1 and not place.follows_setup and not place.is_mapped:
            options["trigger_rule"] = self.random.choice(["all_done", "all_done", "none_failed", "always"])
        elif not place.follows_setup and self.chance(0.4):
            # With other trigger rules, a task can stay upstream_failed forever.  With `depends_on_past`, the same task of the next
            # run would then wait even without coord.
            rules = ["none_failed", "all_done"] if is_past or self.chance(0.4) else _TRIGGER_RULES
            options["trigger_rule"] = self.random.choice([rule for rule in rules if rule != "always" or not place.is_mapped])
        if is_past:
            options["depends_on_past"] = True
        if self.chance(0.5 if self.shape.leadership in WITH_TWIN else 0.1) or (is_past and not self.shape.failing):
            options["fails"] = True
        elif self.chance(0.2) and not self.has_keeper:
            # Not in DAGs with a lock keeper: their tests may stop the triggerer, which renews a deferred task's lock.
            options["defers"] = True
        is_mapped = not place.is_mapped and self.chance(0.15)
        name = self.work(place, is_mapped=is_mapped, **options)
        if not place.is_mapped:
            self.plain.append(name)
        return _DagFragmentEndpoints([name], [name], [name])

    def chain(self, place: _DagFragmentContext) -> _DagFragmentEndpoints:
        before = self.part(replace(place, size=place.size // 2))
        after = self.part(replace(place, plan=(), size=place.size - place.size // 2, follows_setup=False))
        self.link(before.last, after.first)
        return replace(before, last=after.last)

    def after_task(self, place: _DagFragmentContext) -> _DagFragmentEndpoints:
        before, after = self.task(place), self.part(replace(place, follows_setup=False))
        self.link(before.last, after.first)
        return replace(before, last=after.last)

    def fork(self, place: _DagFragmentContext) -> _DagFragmentEndpoints:
        left, right = (self.part(replace(place, size=place.size // 2)) for _ in range(2))
        return _DagFragmentEndpoints(left.first + right.first, left.last + right.last, left.roots + right.roots)

    def branch(self, place: _DagFragmentContext) -> _DagFragmentEndpoints:
        arm = replace(place, size=place.size // 2, follows_setup=False)
        arms = [self.part(arm), self.part(replace(arm, plan=()))]
        name = self.work(place, "Branch", follow=self.random.choice(arms).roots)
        self.link([name], arms[0].first + arms[1].first)
        return _DagFragmentEndpoints([name], arms[0].last + arms[1].last, [name])

    def group(self, place: _DagFragmentContext) -> _DagFragmentEndpoints:
        name = self.name("g")
        with self.block(f"with TaskGroup({name!r}) as {name}:"):
            inner = self.part(place)
        return _DagFragmentEndpoints([name], [name], inner.roots)

    def mapped_group(self, place: _DagFragmentContext) -> _DagFragmentEndpoints:
        name = self.name("g")
        self.line("@task_group")
        with self.block(f"def {name}(item):"):
            inner = self.part(replace(place, is_mapped=True))
        self.line(f"{name} = {name}.expand(item={[0, 1, 2] if 'slots' in self.words else [0, 1]})")
        return _DagFragmentEndpoints([name], [name], inner.roots)

    def staged(self, place: _DagFragmentContext) -> _DagFragmentEndpoints:
        """A setup and a teardown of the user's own.  The teardown is slow, so that a release can overtake it."""
        setup = self.work(place)
        inner = self.part(replace(place, size=place.size - 1, follows_setup=True))
        teardown = self.work(place, seconds=5)
        self.link([setup], inner.first)
        self.link(inner.last, [f"{teardown}.as_teardown(setups={setup})"])
        return _DagFragmentEndpoints([setup], [teardown], [setup])

    def section(self, place: _DagFragmentContext) -> _DagFragmentEndpoints:
        is_wrapper = self.chance(1 if self.words[0] in DEPLOYS else 0.6)
        is_wrapper &= not _is_limited_to_operators() and "keeper" not in self.words
        limit = self.random.choice(_SEMAPHORE_LIMITS) if self.chance(0.3) and "fork" not in self.words else self.limit
        taken = {path for section in place.sections for path in section.paths}
        names = ["a", "b", "c"] if limit is None else [f"permits{limit}"]
        free = [path for name in names if (path := f"/{self.shape.dag_id}/{place.lock_prefix}{name}") not in taken]
        if not free:
            return self.part(place)
        paths = self.random.sample(free, 2) if is_wrapper and len(free) > 1 and self.chance(0.4) else free[:1]
        section = Section(self.name("section"), tuple(paths), limit, place.is_mapped)
        self.shape.may_deadlock |= bool(place.sections)
        inside = replace(place, sections=(*place.sections, section))
        deferrable = self.chance(0.5) and "slots" not in self.words
        waiting = f"ttl={TTL_S}, deferrable={deferrable}" + f", timeout={self.timeout_s}" * bool(self.timeout_s)
        if not is_wrapper:
            return self.operators(inside, waiting)
        arguments = ", ".join(map(repr, paths)) + f", limit={limit}" * bool(limit)
        with self.block(f"with locked_section({arguments}, {waiting}) as {section.name}:"):
            inner = self.part(inside)
        return _DagFragmentEndpoints([section.name], [section.name], inner.roots) if self.chance(0.6) else inner

    def deployed_section(self) -> str:
        """A section with one task and no dependencies.  Return its source.

        It shares no path with another section.  That is a limit in states.md: if a deploy shifts the ids of two sections with one
        path, they can work at the same time, or the run can wait for itself.
        """
        start = len(self.lines)
        self.section(_DagFragmentContext(("task",), 1, lock_prefix="other_"))
        self.plain.clear()
        return "\n".join(self.lines[start:]) + "\n"

    def operators(self, place: _DagFragmentContext, waiting: str) -> _DagFragmentEndpoints:
        self.has_operators = True
        section, lock, unlock = place.sections[-1], self.name("lock"), self.name("unlock")
        kind = "Semaphore" if section.limit else "Lock"
        what = f"{kind.lower()}={section.paths[0]!r}" + f", limit={section.limit}" * bool(section.limit)
        self.line(f"{lock} = Acquire{kind}Operator(task_id={lock!r}, {what}, {waiting})")
        self.line(f"{unlock} = Release{kind}Operator(task_id={unlock!r}, held={lock}.output).as_teardown(setups={lock})")
        if "keeper" in self.words or self.chance(0.1):
            self.has_keeper = True
            self.line(f"{kind}KeeperOperator(task_id={self.name('keep')!r}, held={lock}.output, ttl={TTL_S})")
        inner = self.part(replace(place, follows_setup=True))
        self.link([lock], inner.first)
        self.link(inner.last, [unlock])
        return _DagFragmentEndpoints([lock], [unlock], [lock])

    def items(self, place: _DagFragmentContext) -> _DagFragmentEndpoints:
        """One task needs the locks of all items of a mapped group.  Each run requests them in another order."""
        self.has_operators = self.shape.may_deadlock = True
        paths = [f"/{self.shape.dag_id}/{name}" for name in "ab"]
        section = Section(self.name("section"), tuple(paths), None, False)
        inner = self.part(replace(place, plan=("task",), sections=(section,), follows_setup=True))
        self.line("@task_group")
        with self.block("def one(item):"):
            path = self.work(place, paths=paths)
            self.line(f"lock = AcquireLockOperator(task_id='lock', lock={path}.output, ttl={TTL_S}, deferrable={self.chance(0.5)})")
            self.line("unlock = ReleaseLockOperator(task_id='unlock', held=lock.output).as_teardown(setups=lock)")
            self.line(f"lock >> {inner.first[0]} >> unlock")
        self.line("one.expand(item=[0, 1])")
        return inner

    def sensor(self, place: _DagFragmentContext) -> None:
        shape = self.shape
        options = {"on_not_leader": self.random.choice(["skip", "skip", "fail"])} if shape.leadership == "standby" else {}
        if shape.leadership in ("stranded", "copied", *WITH_TWIN) or (shape.leadership != "elected" and self.chance(0.5)):
            options["claim"] = shape.dag_id + "/{{ run_id }}"
        words = _format_keywords(election=shape.election, poke_interval=3, deferrable=self.chance(0.5), **options)
        self.line(f"leads = LeaderSensor(task_id='leads', {words})")
        first = self.work(place)
        self.link(["leads"], [first])
        self.link([first], self.part(place).first)
        shape.after_sensor = list(shape.tasks)
        if self.chance(0.3):
            self.link([self.work(place)], self.random.choice([["leads"], [first]]))

    def cross(self) -> None:
        """Add a dependency across the borders of sections.  With the operators, that would change which tasks are in them."""
        if len(self.plain) > 1 and not self.has_operators and not self.shape.depends_on_past and self.chance(0.3):
            before, after = sorted(self.random.sample(self.plain, 2), key=self.plain.index)
            self.link([before], [after])
            self.shape.may_deadlock |= len(self.shape.sections) > 1

    def work(self, place: _DagFragmentContext, kind: str = "Work", *, is_mapped: bool = False, **options: object) -> str:
        name = self.name("t")
        self.shape.tasks[name] = place.sections
        if options.get("fails"):
            self.shape.failing.add(name)
        words = _format_keywords(task_id=name, **options)
        self.line(f"{name} = {kind}.partial({words}).expand(item=[0, 1])" if is_mapped else f"{name} = {kind}({words})")
        return name

    def link(self, before: list[str], after: list[str]) -> None:
        for each in before:
            for other in after:
                self.line(f"{each} >> {other}")

    def name(self, prefix: str) -> str:
        self.names += 1
        return f"{prefix}{self.names}"

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def line(self, text: str) -> None:
        self.lines.append("    " * self.depth + text)

    @contextlib.contextmanager
    def block(self, head: str) -> Iterator[None]:
        self.line(head)
        self.depth += 1
        yield
        self.depth -= 1


def _format_keywords(**arguments: object) -> str:
    return ", ".join(f"{name}={value!r}" for name, value in arguments.items())
