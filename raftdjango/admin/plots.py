"""Draw four plots of the write activity during the last hour.

The lines are SVG paths that stretch to any width. The labels are HTML so that they are not scaled
with the lines.
"""

from __future__ import annotations

import math
from itertools import groupby
from typing import TYPE_CHECKING, NamedTuple

from django.utils.formats import number_format
from django.utils.translation import gettext

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.ops.health.activity import Activity

    Values = Sequence[float | None]

HEIGHT = 200
TIME_SPANS_MINUTES = (2, 10, 30, 60)
"""Possible lengths of the time axis. The plots use the shortest span that fits all points."""


class Plot(NamedTuple):
    """The data that `_plots.html` needs to render one plot."""

    title: str
    summary: str
    """A text summary of the plot, which is also accessible to screen readers."""
    ticks: list[str]
    """The labels of the evenly spaced grid lines, from top to bottom."""
    grid: str
    line: str
    peaks: str = ""
    """An optional second SVG path that shows the maximum durations."""


class Plots(NamedTuple):
    """The plots and their shared time axis."""

    plots: list[Plot]
    width: int
    minutes: int
    leaderless: str
    """An SVG path that shades the periods during which there was no leader."""
    height: int = HEIGHT


def draw_plots(activity: Activity) -> Plots:
    """Return the plots. One unit on the x-axis corresponds to one sampling interval."""
    points = activity.points
    minutes = _time_span_minutes(len(points) * activity.step_s)
    width = 60 * minutes // activity.step_s
    first_x = width + 1 - len(points)
    canvas = _Canvas(width, first_x)
    leaderless_bands = [
        f"M{x - 1} 0h1v{HEIGHT}h-1z"
        for x, point in enumerate(points, first_x)
        if point.is_leaderless
    ]
    plots = [
        canvas.plot_amounts(gettext("Writes per second"), _write_rates(activity)),
        canvas.plot_durations(
            gettext("Commit latency"),
            [point.commit_mean_us for point in points],
            [point.commit_longest_us for point in points],
        ),
        canvas.plot_durations(
            gettext("Write lock wait time"),
            [point.wait_mean_us for point in points],
            [point.wait_longest_us for point in points],
        ),
        canvas.plot_amounts(
            gettext("Maximum lag (entries)"), [point.lag for point in points], scale_min=2
        ),
    ]
    return Plots(plots, width, minutes, "".join(leaderless_bands))


def _time_span_minutes(duration_s: int) -> int:
    for minutes in TIME_SPANS_MINUTES:
        if 60 * minutes >= duration_s:
            return minutes
    return TIME_SPANS_MINUTES[-1]


def _write_rates(activity: Activity) -> list[float]:
    """Return the number of writes per second for each sampling interval.

    The last interval may have only just started, so it is averaged with the previous interval.
    """
    counts = [point.writes for point in activity.points]
    rates = [count / activity.step_s for count in counts[:-1]]
    last_duration_s = activity.last_step_s
    if len(counts) > 1:
        last_duration_s += activity.step_s
    rates.append(sum(counts[-2:]) / max(last_duration_s, 1))
    return rates


class _Canvas(NamedTuple):
    width: int
    first_x: int
    """The x-coordinate of the oldest point."""

    def plot_amounts(self, title: str, values: Values, scale_min: float = 1) -> Plot:
        """Plot values on a linear scale that extends from zero to at least `scale_min`."""
        samples = [value for value in values if value is not None]
        highest = max([scale_min, *samples])
        magnitude = 10 ** math.floor(math.log10(highest))
        top = next(
            factor * magnitude for factor in (1, 2, 4, 6, 8, 10) if factor * magnitude >= highest
        )
        summary = gettext("no data yet")
        if samples:
            summary = gettext("current %(current)s, peak %(peak)s") % {
                "current": format_amount(samples[-1]),
                "peak": format_amount(max(samples)),
            }
        ticks = [format_amount(value) for value in (top, top / 2, 0)]
        line = self._path(values, lambda value: value / top)
        return Plot(title, summary, ticks, grid=self._grid(len(ticks)), line=line)

    def plot_durations(self, title: str, means_us: Values, maximums_us: Values) -> Plot:
        """Plot durations on a logarithmic scale, so that a spike does not flatten other values."""
        means = [value for value in means_us if value is not None]
        peak_us = max((value for value in maximums_us if value is not None), default=0)
        # The scale extends from 10**min_exponent to 10**max_exponent microseconds.
        min_exponent = max(2, math.floor(math.log10(max(min(means, default=1000), 1))))
        max_exponent = max(min_exponent + 2, math.ceil(math.log10(max(peak_us, 1))))
        summary = gettext("no data yet")
        if means:
            summary = gettext("latest %(latest)s, peak %(peak)s") % {
                "latest": format_timing(means[-1] / 1e6),
                "peak": format_timing(peak_us / 1e6),
            }

        def normalize(value: float) -> float:
            exponent = math.log10(max(value, 10**min_exponent))
            return (exponent - min_exponent) / (max_exponent - min_exponent)

        ticks = [
            format_timing(10**exponent / 1e6)
            for exponent in range(max_exponent, min_exponent - 1, -1)
        ]
        return Plot(
            title,
            summary,
            ticks,
            grid=self._grid(len(ticks)),
            line=self._path(means_us, normalize),
            peaks=self._path(maximums_us, normalize),
        )

    def _grid(self, line_count: int) -> str:
        return "".join(
            f"M0 {HEIGHT * index // (line_count - 1)}H{self.width}" for index in range(line_count)
        )

    def _path(self, values: Values, normalize: Callable[[float], float]) -> str:
        """Return an SVG path through the values, with a gap wherever a value is None.

        Each segment ends with "h0" so that an isolated point is drawn as a dot.
        """
        points = [
            "" if value is None else f"{x} {round(HEIGHT * (1 - normalize(value)))}"
            for x, value in enumerate(values, self.first_x)
        ]
        return "".join(
            f"M{' '.join(segment)}h0" for has_data, segment in groupby(points, bool) if has_data
        )


def format_amount(value: float) -> str:
    """Format a number with at most one decimal place, or as an integer if it is 10 or more."""
    rounded = round(value, 1 if value < 10 else 0)
    return number_format(int(rounded) if rounded % 1 == 0 else rounded, force_grouping=True)


def format_timing(seconds: float) -> str:
    """Format a measured time, for example as "0.4 ms", "12 ms", "3.5 s" or "20 min"."""
    if seconds < 0.9995:
        return f"{format_amount(1000 * seconds)}\xa0ms"
    if seconds < 120:
        return f"{format_amount(seconds)}\xa0s"
    return f"{format_amount(seconds / 60)}\xa0min"
