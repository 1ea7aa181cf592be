"""Draw the served rate and the latency of checkouts against the offered rate, as an SVG image."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from html import escape
from itertools import cycle
from operator import attrgetter

from benchmarks.rush.plan import CURRENT, POSTGRESQL
from benchmarks.rush.results import Result

WIDTH = 900
PANEL_WIDTH = 230
PANEL_HEIGHT = 170
ROW_HEIGHT = 275
LEGEND_HEIGHT = 40
COLORS = ("#0072b2", "#d55e00", "#555555", "#009e73", "#cc79a7")
NAMES = {CURRENT: "raftdjango", POSTGRESQL: "PostgreSQL"}
DASHES = {"wsgi": "none", "asgi": "5 4"}

Styles = dict[tuple[str, str], str]
"""The SVG attributes of the line for each system and server."""


@dataclass(frozen=True)
class Axis:
    ticks: list[float]
    scale: Callable[[float], float]

    @classmethod
    def linear(cls, values: list[float]) -> Axis:
        highest = max([*values, 1])
        steps = (digit * 10**power for power in range(7) for digit in (1, 2, 5))
        step = next(step for step in steps if 5 * step >= highest)
        return cls([n * step for n in range(math.ceil(highest / step) + 1)], float)

    @classmethod
    def logarithmic(cls, values: list[float]) -> Axis:
        lowest = math.floor(math.log10(min(values, default=1)))
        highest = math.floor(math.log10(max(values, default=1))) + 1
        return cls([10**power for power in range(lowest, highest + 1)], math.log10)

    def fraction(self, value: float) -> float:
        start = self.scale(self.ticks[0])
        return (self.scale(value) - start) / (self.scale(self.ticks[-1]) - start)


PANELS = (
    ("Checkouts served per second", attrgetter("served_per_s"), Axis.linear),
    ("Median checkout, ms", attrgetter("writes.median_ms"), Axis.logarithmic),
    ("Median read, ms", attrgetter("reads.median_ms"), Axis.logarithmic),
)


def draw(results: list[Result]) -> str:
    """Return an image with one row of panels for each round-trip time."""
    results = _select(results)
    styles = _styles(results)
    round_trips = sorted({result.rush.round_trip_ms for result in results})
    height = LEGEND_HEIGHT + ROW_HEIGHT * len(round_trips)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" '
        'font-family="sans-serif" font-size="12" fill="#222">',
        "<title>The served rate and the latency in a rush, against the offered rate</title>",
        f'<rect width="{WIDTH}" height="{height}" fill="white"/>',
        *_legend(styles),
    ]
    for row, round_trip_ms in enumerate(round_trips):
        top = LEGEND_HEIGHT + row * ROW_HEIGHT
        heading = _text(12, top + 16, f"Round trip of {round_trip_ms:g} ms", "start")
        parts.append(f'<g font-size="14" font-weight="bold">{heading}</g>')
        shown = [result for result in results if result.rush.round_trip_ms == round_trip_ms]
        for column, (title, value_of, make_axis) in enumerate(PANELS):
            parts.append(f'<g transform="translate({50 + column * WIDTH // 3} {top + 52})">')
            parts.append(_text(PANEL_WIDTH / 2, -12, title))
            parts += [*_panel(shown, value_of, make_axis, styles), "</g>"]
    return "\n".join([*parts, "</svg>\n"])


def _select(results: list[Result]) -> list[Result]:
    """Return the longest rush of each load among the checkouts with browsers and no fault."""
    longest: dict[object, Result] = {}
    for result in results:
        rush = result.rush
        if rush.page == "checkout" and rush.reader == "browser" and not rush.fault:
            key = (rush.system, rush.server, rush.round_trip_ms, rush.load, rush.rate)
            longest[key] = max(result, longest.get(key, result), key=attrgetter("rush.seconds"))
    return list(longest.values())


def _series(result: Result) -> tuple[str, str]:
    return result.rush.system, result.rush.server


def _styles(results: list[Result]) -> Styles:
    systems = dict.fromkeys(result.rush.system for result in results)
    colors = dict(zip(systems, cycle(COLORS)))
    return {
        (system, server): f'stroke="{colors[system]}" stroke-dasharray="{DASHES[server]}" '
        f'fill="{colors[system] if server == "wsgi" else "white"}" stroke-width="2"'
        for system, server in map(_series, results)
    }


def _legend(styles: Styles) -> Iterator[str]:
    for n, ((system, server), style) in enumerate(styles.items()):
        left = 16 + n * WIDTH // max(5, len(styles))
        yield _line([(left, 20), (left + 28, 20)], style)
        name = NAMES.get(system, f"Release {system}")
        yield _text(left + 38, 24, f"{name}, {server.upper()}", "start")


def _panel(
    results: list[Result],
    value_of: Callable[[Result], float | None],
    make_axis: Callable[[list[float]], Axis],
    styles: Styles,
) -> Iterator[str]:
    x_axis = Axis.linear([result.offered_per_s for result in results])
    results = [result for result in results if value_of(result) is not None]
    y_axis = make_axis(list(map(value_of, results)))

    def x(value: float) -> float:
        return round(PANEL_WIDTH * x_axis.fraction(value), 1)

    def y(value: float) -> float:
        return round(PANEL_HEIGHT * (1 - y_axis.fraction(value)), 1)

    for tick in x_axis.ticks:
        yield f'<path d="M{x(tick)} 0v{PANEL_HEIGHT}" stroke="#e4e4e4"/>'
        yield _text(x(tick), PANEL_HEIGHT + 16, f"{tick:,}")
    for tick in y_axis.ticks:
        yield f'<path d="M0 {y(tick)}h{PANEL_WIDTH}" stroke="#e4e4e4"/>'
        yield _text(-6, y(tick) + 4, f"{tick:,}", "end")
    yield _text(PANEL_WIDTH / 2, PANEL_HEIGHT + 34, "Checkouts offered per second")
    for series, style in styles.items():
        own = [result for result in results if _series(result) == series]
        yield _line(sorted((x(result.offered_per_s), y(value_of(result))) for result in own), style)


def _line(points: list[tuple[float, float]], style: str) -> str:
    path = " ".join(f"{x},{y}" for x, y in points)
    dots = "".join(f'<circle cx="{x}" cy="{y}" r="3" stroke-dasharray="none"/>' for x, y in points)
    return f'<g {style}><polyline points="{path}" fill="none"/>{dots}</g>'


def _text(x: float, y: float, text: str, anchor: str = "middle") -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}">{escape(text)}</text>'
