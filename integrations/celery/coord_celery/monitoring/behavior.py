"""Compares the latest runs of a kind of task with its earlier ones.  It knows no causes, so it also finds those without a check.

One rule serves all properties of a run, such as its duration or its result.  Take what is typical of the latest runs, and look for
the point before which almost no run was like that.  It is a change if it has lasted, and is unlikely to be chance.
"""

import math
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import accumulate, compress
from operator import attrgetter
from random import Random
from statistics import median
from typing import Any, NamedTuple

import msgspec

from coord_celery.monitoring.history import Delivery, TaskRecord
from coord_celery.monitoring.problem import BRIEF_S, LONG_S, quoted
from coord_core.text import show_duration

#: A change needs this many runs on each side, which must span `LASTING_S` seconds.
RUNS_MIN, LASTING_S = 5, 20.0
#: A number has changed if it is this many times larger or smaller.
FACTOR = 4
#: A fall by less than this factor is taken for an improvement.  Numbers that differ by less than `_NOISE` are alike.
_HARMFUL_FALL, _NOISE = 20, 0.005
#: `_SEVERAL` runs within `_SPELL_S` seconds are a change, too, if they are `_FAR` times above
#: each of the first `_EARLIER_MIN` or more.
_SEVERAL, _SPELL_S, _FAR, _EARLIER_MIN = 3, 60.0, 10, 8
#: The logarithm of how much better a change explains the runs than chance does.
_EVIDENCE_MIN = 9.0
#: The new value has at most this share of the earlier runs, and at least that share of the `_LATEST`.
_EARLIER_SHARE_MAX, _LATEST_SHARE_MIN, _LATEST = 0.05, 0.25, 12
#: The sample has this many runs from the whole history, and more from its end.
_SPREAD = 100
#: Calls that repeat within this many seconds are found even if later repeats are usual.
_PAIR_S = 2.0

_ENDS = ("task-succeeded", "task-failed", "task-retried")
_DATE = r"datetime\.\w+\([^)]*|\b(Mon|Tue|Wed|Thu|Fri|Sat|Sun|Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)[a-z]*"
_NUMBER = re.compile(_DATE + r"|\b(?!0\b(?!\.))(?=[\w.-]*\d)[\w.-]+")
_EMPTY = re.compile(r"\b(None|False|0)\b|''|\[]|\{}")
_VALUE = re.compile(r"""('[^']*'|"[^"]*")(:?)|\d[\d.]*""")
_WORD = re.compile(r"'[^']*'|[\w.-]+")
_REPEATED_ITEM = re.compile(r"(#|'…')(, \1)+")


class Difference(NamedTuple):
    since: float
    #: It follows the name of the task.
    text: str
    #: "" for a difference that does no harm by itself.
    advice: str
    #: Whether a call has the new value.
    is_like: Callable[["Call"], bool] = bool


class Call(msgspec.Struct, gc=False):
    """A call that has run."""

    arguments: str
    run: Delivery
    #: The run before it with the same arguments, and the average time between the last few starts.
    twin: Delivery | None
    interval: float | None
    is_periodic: bool
    #: Whether it has started during the previous run with the same first argument, which as a rule says what it works on.
    overlaps: bool

    @property
    def after_twin_s(self) -> float:
        return self.run.started - self.twin.started if self.twin else math.inf


_Find = Callable[[Sequence[Call], Sequence[bool]], int]


@dataclass(frozen=True, slots=True)
class _Number:
    value_of: Callable[[Call], float | None]
    text: str
    #: The larger of the two values must be at least this: for a rise, and for a fall.
    least: tuple[float, float]
    advice: tuple[str, str] = "", ""
    show: Callable[[float], str] = lambda seconds: show_duration(seconds) if seconds >= 1 else f"{seconds * 1000:.0f} ms"

    def compare(self, calls: Sequence[Call]) -> Iterator[Difference]:
        calls, values = _known(calls, self.value_of)
        if not (latest := sorted(values[-_LATEST:])):
            return
        compare = partial(self._compare_with, calls, values)
        far_above = max(self.least[0], _FAR * max(values[: max(_EARLIER_MIN, len(values) // 3)]))
        rises = list(compare(latest[len(latest) * 3 // 4] / 2, change_point))
        yield from rises or (compare(far_above, _first_of_several) if self.advice[0] else ())
        yield from compare(latest[len(latest) // 4] * 2 + _NOISE, change_point, has_fallen=True)

    def _compare_with(
        self, calls: Sequence[Call], values: Sequence[float], bound: float, find: _Find, *, has_fallen: bool = False
    ) -> Iterator[Difference]:
        def is_like(call: Call) -> bool:
            return (value := self.value_of(call)) is not None and (value < bound) == has_fallen

        if point := find(calls, is_new := [(value < bound) == has_fallen for value in values]):
            old, new = median(values[:point]), median(compress(values, is_new))
            if max(old, new) >= max(self.least[has_fallen], FACTOR * min(old, new)):
                text = _qualified(self.text.format(self.show(new), self.show(old)), calls[point:], is_new[point:])
                advice = "" if has_fallen and new > old / _HARMFUL_FALL else self.advice[has_fallen]
                yield Difference(calls[point].run.started, text, advice, is_like)


@dataclass(frozen=True, slots=True)
class _Text:
    value_of: Callable[[Call], str | None]
    text: str
    #: Returns what texts of one sort have in common.
    shape_of: Callable[[str], str] = str
    advice: str = ""

    def compare(self, calls: Sequence[Call]) -> Iterator[Difference]:
        calls, values = _known(calls, self.value_of)
        shapes = list(map(self.shape_of, values))
        examples = dict(zip(shapes, values, strict=True))
        for shape, _ in Counter(shapes[-_LATEST:]).most_common(2):
            is_new = [each == shape for each in shapes]
            # A difference that is only listed needs less evidence.
            if point := change_point(calls, is_new) or (0 if self.advice else _first_of_several(calls, is_new, lasting_s=0)):
                usual, number = Counter(shapes[:point]).most_common(1)[0]
                if number < point / 3 and not _EMPTY.fullmatch(shape):
                    continue  # it varies anyway
                text = _qualified(self.text.format(quoted(examples[shape]), quoted(examples[usual])), calls[point:], is_new[point:])
                has_found_work = _EMPTY.search(usual) and not _EMPTY.search(shape) and usual != "None"
                yield Difference(calls[point].run.started, text, "" if has_found_work else self.advice, partial(self._has, shape))
                return

    def _has(self, shape: str, call: Call) -> bool:
        return self.shape_of(self.value_of(call) or "") == shape


@lru_cache(maxsize=20_000)
def _without_numbers(text: str) -> str:
    """Ids and dates count as numbers, but 0 does not."""
    return _REPEATED_ITEM.sub(r"\1", _NUMBER.sub("#", text))


@lru_cache(maxsize=20_000)
def _without_values(text: str) -> str:
    return _REPEATED_ITEM.sub(r"\1", _VALUE.sub(lambda found: found[0] if found[2] else "'…'" if found[1] else "#", text))


_SKIPS_WORK = "It counts as a success, but may skip its work or hide an error. Check its input, its settings and its code"
_PROPERTIES = (
    _Text(lambda call: call.run.result, "returns {} instead of {}", _without_numbers, _SKIPS_WORK),
    _Number(
        lambda call: call.run.runtime,
        "takes {} instead of {}",
        (1, 0.05),
        ("Check what it calls or waits for, how much data it gets, and whether its workers are short of CPU", _SKIPS_WORK),
    ),
    _Number(
        lambda call: max(0.0, call.run.due - call.run.sent) if call.run.sent and call.run.due > call.run.first else 0,
        "gets a `countdown` or `eta` of {} instead of {}",
        (BRIEF_S / 2, math.inf),
        ("Check its caller, and the caller's clock", ""),
    ),
    _Number(
        lambda call: max(0.0, call.run.started - call.run.due) if call.run.due else None,
        "waits {} for its start instead of {}",
        (BRIEF_S / 2, math.inf),
        ("Check what else is in its queue, what its workers run, and their clocks", ""),
    ),
    _Text(lambda call: call.run.queue or None, "goes to the queue {} instead of {}"),
    _Text(lambda call: call.arguments or "()", "gets arguments like {} instead of {}", _without_values),
    _Number(
        lambda call: call.run.size or None, "has messages of {} instead of {}", (20_000, math.inf), show="{:,.0f} bytes".format
    ),
    _Number(lambda call: call.interval, "starts every {} instead of every {}", (0.1, 0.1)),
)


def differences_of(records: Sequence[TaskRecord]) -> Iterator[Difference]:
    """`records`: tasks of one kind.  Their retries are not compared."""
    calls = list(_calls_of(records))
    if len(calls) <= RUNS_MIN:
        return
    sample = list(_sample(calls))[::-1]
    for compare in (_compare_failures, _compare_overlaps, _compare_repeats, *(each.compare for each in _PROPERTIES)):
        for found in compare(sample):
            yield Difference(found.since, found.text, "") if found.advice and _has_happened_before(found, calls) else found


def _has_happened_before(found: Difference, calls: Sequence[Call]) -> bool:
    """Whether it has come and gone, as with a daily batch.  The sample can miss that."""
    marks = "".join("x" if found.is_like(call) else "-" for call in calls if call.run.started < found.since)
    return "-" * 2 * _LATEST in marks.partition("x" * RUNS_MIN)[2]


def _compare_failures(calls: Sequence[Call]) -> Iterator[Difference]:
    """Failures have checks of their own.  This adds what they have in common."""
    calls, errors = _known(calls, lambda call: call.run.exception not in ("", "None") if call.run.end in _ENDS else None)
    point = change_point(calls, errors) or (errors.index(True) if any(errors[-_LATEST:]) else len(calls))
    if common := _in_common(calls[point:], errors[point:]):
        yield Difference(calls[point].run.started, f"has errors only {common}", "")


def _compare_repeats(calls: Sequence[Call]) -> Iterator[Difference]:
    start = calls[0].run.started
    for within_s in (_PAIR_S, min(LONG_S, (calls[-1].run.started - start) / 5)):
        is_like = partial(_repeats, within_s)
        later = [call for call in calls if call.arguments and call.run.started > start + within_s]  # the first can repeat nothing
        if point := change_point(later, list(map(is_like, later))):
            last = next(filter(is_like, reversed(later)))
            text = f"is now called again with the same arguments, such as {quoted(last.arguments)} after {last.after_twin_s:.1f} s"
            yield Difference(later[point].run.started, text, "These are no retries. Find out why its caller repeats them", is_like)
            return


def _repeats(within_s: float, call: Call) -> bool:
    return call.after_twin_s < within_s


def _compare_overlaps(calls: Sequence[Call]) -> Iterator[Difference]:
    """Periodic runs do not overlap by chance, so the first time counts."""
    overlaps = [call.overlaps for call in calls]
    is_periodic = any(call.overlaps and call.is_periodic and call.twin for call in calls[-2:])
    if (point := change_point(calls, overlaps) or (overlaps.index(True) if is_periodic else 0)) >= RUNS_MIN:
        text = f"now starts while its previous run {'with the same first argument ' if calls[point].arguments else ''}goes on"
        advice = "The two can repeat or overwrite each other's work. If that is not meant, make it a `@singleton_task`"
        yield Difference(calls[point].run.started, text, advice, attrgetter("overlaps"))


def change_point(calls: Sequence[Call], is_new: Sequence[bool]) -> int:
    """Return the index of the first call after the change; 0 if there is none."""
    if sum(is_new[:RUNS_MIN]) > 1 or sum(is_new[-_LATEST:]) < _LATEST_SHARE_MIN * _LATEST:
        return 0
    before, total = [0, *accumulate(is_new)], len(is_new)
    points = (point for point in range(RUNS_MIN, total) if is_new[point])
    fits = ((_fit(before[point], point) + _fit(before[-1] - before[point], total - point), point) for point in points)
    fit, point = max(fits, default=(-math.inf, 0))
    if fit - _fit(before[-1], total) < _EVIDENCE_MIN or before[point] > _EARLIER_SHARE_MAX * point:
        return 0
    new = [call for call, each in zip(calls[point:], is_new[point:], strict=True) if each]
    return point if _has_lasted(calls[:point]) and _has_lasted(new) else 0


def _first_of_several(calls: Sequence[Call], is_new: Sequence[bool], lasting_s: float = BRIEF_S) -> int:
    """As `change_point`, for a value that is no matter of chance.  A few calls are enough then, and they may come in spells."""
    new = list(compress(range(len(calls)), is_new))
    if len(new) < _SEVERAL or new[0] < _EARLIER_MIN or not _has_lasted(calls[: new[0]]):
        return 0
    first, third_last, last = (calls[new[index]].run for index in (0, -_SEVERAL, -1))
    goes_on = third_last.started > calls[-1].run.started - _SPELL_S or all(is_new[-_SEVERAL:])
    spans_s = last.started - first.started, last.due - first.due  # calls that have waited together start together
    return new[0] if goes_on and max(spans_s) >= lasting_s else 0


def _fit(number: int, total: int) -> float:
    """Return the log-likelihood of `number` hits in `total` trials with one probability."""
    return sum(each * math.log(each / total) for each in (number, total - number) if each)


def _has_lasted(calls: Sequence[Call]) -> bool:
    seconds = {round(call.run.started) for call in calls}
    return len(seconds) >= RUNS_MIN and max(seconds) - min(seconds) >= LASTING_S


def _qualified(text: str, calls: Sequence[Call], is_new: Sequence[bool]) -> str:
    """Add for which of the calls the text is true."""
    if common := _in_common(calls, is_new):
        return f"now {text}, only {common}"
    return f"now {text}" if sum(is_new) >= 0.8 * len(is_new) else f"now often {text}"


def _in_common(calls: Sequence[Call], is_affected: Sequence[bool]) -> str:
    """Return the worker, process or argument that all affected calls have, and few others; "" if there is none."""
    number, total = sum(is_affected), len(calls)
    if -_fit(number, total) < _EVIDENCE_MIN:
        return ""
    affected, others = Counter[str](), Counter[str]()
    for call, each in zip(calls, is_affected, strict=True):
        places = f"on {call.run.worker.name}", f"in process {call.run.process} of {call.run.worker.name}"
        words = (f"with {quoted(word)} in its arguments" for word in dict.fromkeys(_WORD.findall(call.arguments)))
        (affected if each else others).update([*places, *words])
    best = min((each for each in affected if affected[each] == number), key=others.__getitem__, default="")
    return best if _fit(number, number + others[best]) - _fit(number, total) >= _EVIDENCE_MIN else ""


def _known(calls: Sequence[Call], value_of: Callable[[Call], Any]) -> tuple[list[Call], list[Any]]:
    pairs = [(call, value) for call in calls if (value := value_of(call)) is not None]
    return [call for call, _ in pairs], [value for _, value in pairs]


def _calls_of(records: Sequence[TaskRecord]) -> Iterator[Call]:
    """Until a task with a lock has ended, it is not known whether it runs."""
    started = ((record, run) for record in records for run in record.deliveries if run.started and not run.retries)
    runs = [(record, run) for record, run in started if not run.details.not_run and (run.end or not run.locks)]
    runs.sort(key=lambda each: each[1].started)
    previous, busy_until = dict[str, Delivery](), dict[str, float]()
    for index, (record, run) in enumerate(runs):
        interval = (run.started - runs[index - RUNS_MIN][1].started) / RUNS_MIN if index >= RUNS_MIN else None
        twin, previous[record.arguments] = previous.get(record.arguments), run
        is_comparable = twin is not None and record.has_all_arguments and not run.redelivered
        subject = record.arguments.partition(",")[0]
        overlaps = busy_until.get(subject, 0) > run.started and subject[:1] in "([{" and not (run.locks or run.redelivered)
        busy_until[subject] = run.last if run.end else run.worker.last
        yield Call(record.arguments, run, twin if is_comparable else None, interval, bool(record.entry), overlaps)


def _sample(calls: Sequence[Call]) -> Iterator[Call]:
    """Yield the latest first.  The steps are random, because equal ones could always hit the same place of a cycle."""
    distance, random = 1, Random(0)
    while distance <= len(calls):
        yield calls[-distance]
        distance += 1 + int(random.random() * min(distance / 4, 2 * len(calls) / _SPREAD))
