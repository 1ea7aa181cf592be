"""Format figures and Markdown tables."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from statistics import median


def figure(value: float | None) -> str:
    """Format a number with one decimal place, or with none if it rounds to 100 or more."""
    if value is None:
        return ""
    return f"{value:,.0f}" if value >= 99.95 else f"{value:.1f}"


def ratio(ours: float | None, theirs: float | None) -> str:
    return f"{ours / theirs:.2f}" if ours is not None and theirs else ""


def markdown(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in (head, *rows)]
    return "\n".join([lines[0], "|---" * len(head) + "|", *lines[1:]])


def median_and_tail(durations_s: Sequence[float]) -> str:
    """Format the median and the 99th percentile in milliseconds."""
    tail_s = sorted(durations_s)[len(durations_s) * 99 // 100]
    return f"{1000 * median(durations_s):.2f} ({1000 * tail_s:.2f})"


def comparison(title: str, columns: dict[str, dict[str, str]]) -> str:
    """Return a table with one column per system. Each column maps the rows' labels to cells."""
    labels = next(iter(columns.values()))
    rows = [[label, *(column[label] for column in columns.values())] for label in labels]
    return markdown([title, *columns], rows)
