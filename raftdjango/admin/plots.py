"""Draws the last hour as four plots.

The lines are SVG that stretches to any width. The labels are HTML, so they keep their size.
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
SPANS_MIN = (2, 10, 30, 60)
"""The plots show the shortest of these times that has room for all points."""


class Plot(NamedTuple):
    """What `_plots.html` needs of one plot."""

    title: str
    summary: str
    """The plot in words, for those who cannot see it too."""
    ticks: list[str]
    """The labels of the evenly spaced grid lines, from the top down."""
    grid: str
    line: str
    peaks: str = ""
    """A second line, of the longest durations."""


class Plots(NamedTuple):
    """The plots, and the axis of time that they share."""

    plots: list[Plot]
    width: int
    minutes: int
    leaderless: str
    """A path that covers the steps without a leader."""
    height: int = HEIGHT


def draw_plots(activity: Activity) -> Plots:
    """Return the plots. One unit of their width is one step."""
    points, step_s = activity.points, activity.step_s
    minutes = next((each for each in SPANS_MIN if 60 * each >= len(points) * step_s), SPANS_MIN[-1])
    width = 60 * minutes // step_s
    first = width + 1 - len(points)
    canvas = _Canvas(width, first)
    bands = [
        f"M{x - 1} 0h1v{HEIGHT}h-1z" for x, each in enumerate(points, first) if each.is_leaderless
    ]
    plots = [
        canvas.amounts(gettext("Writes a second"), _rates(activity)),
        canvas.durations(
            gettext("Time to commit"),
            [each.commit_mean_us for each in points],
            [each.commit_longest_us for each in points],
        ),
        canvas.durations(
            gettext("Wait for the write lock"),
            [each.wait_mean_us for each in points],
            [each.wait_longest_us for each in points],
        ),
        canvas.amounts(gettext("Largest lag, in entries"), [each.lag for each in points], least=2),
    ]
    return Plots(plots, width, minutes, "".join(bands))


def _rates(activity: Activity) -> list[float]:
    """Return the writes a second. The last step may just have begun, so it joins the one before."""
    counts, step_s = [each.writes for each in activity.points], activity.step_s
    last_s = activity.last_step_s + step_s * (len(counts) > 1)
    return [*(count / step_s for count in counts[:-1]), sum(counts[-2:]) / max(last_s, 1)]


class _Canvas(NamedTuple):
    width: int
    first: int
    """The x of the oldest point."""

    def amounts(self, title: str, values: Values, least: float = 1) -> Plot:
        """Plot values on a linear scale, which reaches at least up to `least`."""
        known = [each for each in values if each is not None]
        highest = max([least, *known])
        power = 10 ** math.floor(math.log10(highest))
        top = next(each * power for each in (1, 2, 4, 6, 8, 10) if each * power >= highest)
        summary = gettext("none yet")
        if known:
            summary = gettext("now %(now)s, at most %(most)s") % {
                "now": format_amount(known[-1]),
                "most": format_amount(max(known)),
            }
        ticks = [format_amount(each) for each in (top, top / 2, 0)]
        return Plot(title, summary, ticks, self._grid(3), self._path(values, lambda v: v / top))

    def durations(self, title: str, means_us: Values, longest_us: Values) -> Plot:
        """Plot microseconds on a logarithmic scale, where an outage leaves the rest readable."""
        means = [each for each in means_us if each is not None]
        longest = max((each for each in longest_us if each is not None), default=0)
        low = max(2, math.floor(math.log10(max(min(means, default=1000), 1))))
        high = max(low + 2, math.ceil(math.log10(max(longest, 1))))
        summary = gettext("none yet")
        if means:
            summary = gettext("last %(last)s, at most %(most)s") % {
                "last": format_duration(means[-1] / 1e6),
                "most": format_duration(longest / 1e6),
            }

        def share(value: float) -> float:
            return (math.log10(max(value, 10**low)) - low) / (high - low)

        ticks = [format_duration(10**power / 1e6) for power in range(high, low - 1, -1)]
        lines = self._path(means_us, share), self._path(longest_us, share)
        return Plot(title, summary, ticks, self._grid(len(ticks)), *lines)

    def _grid(self, lines: int) -> str:
        return "".join(f"M0 {HEIGHT * n // (lines - 1)}H{self.width}" for n in range(lines))

    def _path(self, values: Values, share: Callable[[float], float]) -> str:
        """Return a line with gaps for None. "h0" makes a dot of a point between two gaps."""
        points = [
            "" if value is None else f"{x} {round(HEIGHT * (1 - share(value)))}"
            for x, value in enumerate(values, self.first)
        ]
        return "".join(f"M{' '.join(run)}h0" for is_known, run in groupby(points, bool) if is_known)


def format_amount(value: float) -> str:
    """Return a number with one decimal if it is small and needs one."""
    rounded = round(value, 1 if value < 10 else 0)
    return number_format(int(rounded) if rounded % 1 == 0 else rounded, force_grouping=True)


def format_duration(seconds: float) -> str:
    """Return a time such as "0.4 ms", "12 ms", "3.5 s" or "20 min"."""
    if seconds < 0.9995:
        return f"{format_amount(1000 * seconds)}\xa0ms"
    if seconds < 120:
        return f"{format_amount(seconds)}\xa0s"
    return f"{format_amount(seconds / 60)}\xa0min"
