"""Durations such as `500ms`, `15s`, `2m` and `1h30m`.  A number without a unit is in seconds."""

import click

from coord_core.text import parse_duration as parse_duration
from coord_core.text import show_duration as show_duration  # re-exported for commands, which also parse durations


class Duration(click.ParamType[float]):
    """A duration as an option or argument; its value is in seconds."""

    name = "duration"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, int | float):
            return float(value)
        try:
            return parse_duration(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


DURATION = Duration()


def duration_for_scripts(seconds: float) -> str:
    """Return a duration for `plain` and JSON, in a form that options accept: `0.4 s`, `185 s`."""
    return f"{seconds:.1f}".removesuffix(".0") + " s"
