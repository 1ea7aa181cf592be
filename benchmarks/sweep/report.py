"""Format the sweep's results as a Markdown table, with the worst ratio first."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from benchmarks.common.tables import figure, markdown
from benchmarks.sweep.case import Case

GROWTH_MARGIN = 1.5
"""The factor by which a duration must outgrow its input before the case is flagged.

Noise, the depth of indexes and the limits of caches explain smaller factors.
"""
COLUMNS = ["Work", "Interface", "Baseline", "Ratio", "Times (ms)", "Ratio at 10×", "Times (ms)"]  # noqa: RUF001


class Timing(NamedTuple):
    size: int
    ours_s: float
    theirs_s: float

    @property
    def ratio(self) -> float:
        return self.ours_s / self.theirs_s

    def cells(self) -> list[str]:
        return [
            figure(self.ratio),
            f"{figure(1000 * self.ours_s)} / {figure(1000 * self.theirs_s)}",
        ]


class Comparison(NamedTuple):
    """The timings of a case at its usual size and at ten times that size."""

    case: Case
    usual: Timing
    large: Timing

    @property
    def worst_ratio(self) -> float:
        return max(self.usual.ratio, self.large.ratio)

    @property
    def growth(self) -> float:
        return self.large.ours_s / self.usual.ours_s

    @property
    def outgrows_input(self) -> bool:
        return self.growth > GROWTH_MARGIN * self.large.size / self.usual.size

    def cells(self) -> list[str]:
        work = self.case.title.format(size=f"{self.usual.size:,}")
        if self.outgrows_input:
            work += f" (**grows {self.growth:.0f}-fold**)"
        labels = [work, self.case.interface, self.case.baseline.title]
        return [*labels, *self.usual.cells(), *self.large.cells()]


def table(comparisons: Iterable[Comparison], *, with_names: bool) -> str:
    """Return the table. The cases' names are the values that `--only` accepts."""
    ranked = sorted(comparisons, key=lambda comparison: comparison.worst_ratio, reverse=True)
    if with_names:
        return markdown(["Case", *COLUMNS], ([row.case.name, *row.cells()] for row in ranked))
    return markdown(COLUMNS, (row.cells() for row in ranked))
