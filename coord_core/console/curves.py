"""Charts of the last hours, from the samples that the nodes keep.  Each is an SVG, which the server draws."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from coord_core.health.report import ClusterReport
from coord_core.protocol.messages import Sample

#: How many hours the charts cover.
HOURS = 3
#: Two samples that are further apart than this are drawn with a gap.  Nodes take one every 15 s.
_GAP_MS = 40_000
_BUCKET_MS = 15_000
#: The size of a chart, in SVG units.
WIDTH, HEIGHT = 600, 100


@dataclass(frozen=True, slots=True)
class Curve:
    title: str
    #: The newest value, its unit, and the highest value.
    now: str
    unit: str
    highest: str
    #: The SVG paths of the line, and of the area below it.
    line: str
    area: str
    #: The time at the left end of the chart.
    since: datetime


def merge_samples(report: ClusterReport) -> Sequence[Sample]:
    """Return one sample for each moment, in order: that of the node which was the leader then, if it still has it."""
    found: dict[int, tuple[bool, Sample]] = {}
    for status in report.answered:
        for sample in status.samples:
            moment, led = sample.time_ms // _BUCKET_MS, sample.leader == status.node
            if moment not in found or (led and not found[moment][0]):
                found[moment] = led, sample
    return [sample for _, (_, sample) in sorted(found.items())]


def curves(samples: Sequence[Sample]) -> Sequence[Curve]:
    """Return the curves; none while there are too few samples."""
    if len(samples) < 2:
        return ()

    def per_second(sample: Sample) -> float:
        return sample.commits * 1000 / _BUCKET_MS

    def latency(sample: Sample) -> float | None:
        return None if sample.commit_us < 0 else sample.commit_us / 1000

    return (
        _curve_from_samples("Writes", "a second", samples, per_second),
        _curve_from_samples("Time to commit", "ms", samples, latency),
        _curve_from_samples("Sessions", "", samples, lambda sample: sample.sessions),
        _curve_from_samples("Waiting clients", "", samples, lambda sample: sample.waiting),
    )


def _curve_from_samples(title: str, unit: str, samples: Sequence[Sample], value_of: Callable[[Sample], float | None]) -> Curve:
    return curve_of(title, unit, [(sample.time_ms, value_of(sample)) for sample in samples], _GAP_MS)


def curve_of(
    title: str,
    unit: str,
    values: Sequence[tuple[float, float | None]],
    gap_ms: float = math.inf,
    shown: Callable[[float], str] | None = None,
) -> Curve:
    """Return the curve of values at times in ms.  The line has a gap at None, and between times more than `gap_ms` apart."""
    points, shown = [(time_ms, value) for time_ms, value in values if value is not None], shown or _format_value
    first_ms, last_ms = values[0][0], values[-1][0]
    since = datetime.fromtimestamp(first_ms / 1000, UTC)
    if not points:
        return Curve(title, "–", unit, "–", "", "", since)
    highest = max(value for _, value in points)
    runs, before_ms = list[list[tuple[float, float]]](), -math.inf
    for time_ms, value in values:
        if value is not None:
            if time_ms - before_ms > gap_ms or before_ms == -math.inf:
                runs.append([])
            x = WIDTH * (time_ms - first_ms) / max(1, last_ms - first_ms)
            runs[-1].append((x, HEIGHT * (1 - value / highest) if highest else HEIGHT))
        before_ms = -math.inf if value is None else time_ms
    line, area = list[str](), list[str]()
    for (x, y), *others in runs:
        steps = "".join(f"L{x:.1f},{y:.1f}" for x, y in others) or "h6"  # a single point would be invisible
        line.append(f"M{x:.1f},{y:.1f}{steps}")
        area.append(f"M{x:.1f},{HEIGHT}V{y:.1f}{steps}V{HEIGHT}H{x:.1f}Z")
    return Curve(title, shown(points[-1][1]), unit, shown(highest), "".join(line), "".join(area), since)


def _format_value(value: float) -> str:
    return f"{value:.1f}" if 0 < value < 10 and value != round(value) else f"{value:,.0f}"
