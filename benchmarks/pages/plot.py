"""Draw the results as an SVG image with its own background for light and dark themes."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from benchmarks.pages.results import OTHERS, Results, rate, time_ms

TITLE = "Times and rates of whole pages, by the round trip between the machines"
WIDTH, HEIGHT = 880, 580
LEFT = 56
GAP = 18
PANEL_HEIGHT = 150
PAGES = ("product", "list", "create", "checkout")
SERIES = {
    "raftdjango": ("ours", "raftdjango"),
    "postgresql": ("theirs", "PostgreSQL"),
    "postgresql-local": ("local", "PostgreSQL, local reads"),
    "sqlite": ("stock", "one SQLite file"),
}
"""The class in `STYLE` and the label of each system."""
STYLE = """
  .paper { fill: #ffffff; } text { fill: #1f2328; } .small { font-size: 12px; fill: #57606a; }
  .grid { stroke: #d0d7de; } .title { font-weight: 600; }
  polyline { fill: none; stroke: currentColor; stroke-width: 2; } circle { fill: currentColor; }
  .ours { color: #bc4c00; } .ours polyline { stroke-width: 3; }
  .theirs, .local { color: #0969da; } .local polyline { stroke-dasharray: 7 4; }
  .stock { color: #6e7781; } .stock polyline { stroke-dasharray: 2 4; }
  .local circle, .stock circle { display: none; }
  @media (prefers-color-scheme: dark) {
    .paper { fill: #0d1117; } text { fill: #e6edf3; } .small { fill: #9198a1; }
    .grid { stroke: #30363d; } .ours { color: #f0883e; } .theirs, .local { color: #58a6ff; }
    .stock { color: #9198a1; }
  }
"""


@dataclass(frozen=True)
class Panel:
    """One chart, with each system's result for each round-trip time."""

    title: str
    figures: dict[str, list[float | None]]


def plot(results: Results) -> str:
    delays = results.round_trips_ms
    systems = [name for name in SERIES if name in results.systems]
    times = []
    rates = []
    for name, users in results.workloads:
        runs = {
            system: [results.select(system, name, users, ms) for ms in delays] for system in systems
        }
        if users > 1:
            figures = {system: list(map(rate, runs[system])) for system in systems}
            rates.append(Panel(f"{name}, {users} users", figures))
        elif name in PAGES:
            figures = {
                system: [time_ms(delay_runs, OTHERS) for delay_runs in runs[system]]
                for system in systems
            }
            times.append(Panel(name, figures))
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" '
        'font-family="system-ui, sans-serif" font-size="14" '
        f'aria-label="{TITLE}">',
        f"<style>{STYLE}</style>",
        f'<rect class="paper" width="{WIDTH}" height="{HEIGHT}" rx="6"/>',
        *_legend(systems),
        *_row("Milliseconds for one user on another machine: lower is better", times, delays, 110),
        *_row("Pages a second for many users: higher is better", rates, delays, 378),
        "</svg>\n",
    ]
    return "\n".join(parts)


def _legend(systems: Sequence[str]) -> Iterator[str]:
    x = LEFT
    for system in systems:
        style, label = SERIES[system]
        yield f'<g class="{style}"><polyline points="{x},22 {x + 32},22"/></g>'
        yield _text(x + 40, 27, label)
        x += 70 + 8 * len(label)


def _row(title: str, panels: Sequence[Panel], delays: Sequence[float], top: int) -> Iterator[str]:
    """Draw panels side by side, with one logarithmic scale."""
    values = [value for panel in panels for line in panel.figures.values() for value in line]
    if not any(values):
        return
    logs = [math.log10(value) for value in values if value]
    low = math.floor(min(logs))
    high = max(math.floor(min(logs)) + 1, max(logs) + 0.1)
    width = (WIDTH - LEFT) / len(panels) - GAP
    bottom = top + PANEL_HEIGHT

    def y_of(value: float) -> float:
        return bottom - PANEL_HEIGHT * (math.log10(value) - low) / (high - low)

    ticks = [10**power for power in range(low, math.floor(high) + 1)]
    yield _text(LEFT, top - 40, title, "title")
    for tick in ticks:
        yield _text(LEFT - 8, y_of(tick) + 4, f"{tick:,}", "small", "end")
    for number, panel in enumerate(panels):
        left = LEFT + number * (width + GAP)
        xs = [left + width * (n + 0.5) / len(delays) for n in range(len(delays))]
        yield _text(left + width / 2, top - 12, panel.title, anchor="middle")
        yield _text(left + width / 2, bottom + 36, "round trip, ms", "small", "middle")
        for tick in ticks:
            yield f'<path class="grid" d="M{left:.0f},{y_of(tick):.0f} h{width:.0f}"/>'
        for x, delay in zip(xs, delays, strict=True):
            yield _text(x, bottom + 18, f"{delay:g}", "small", "middle")
        for system, line in panel.figures.items():
            points = [(x, y_of(value)) for x, value in zip(xs, line, strict=True) if value]
            path = " ".join(f"{x:.0f},{y:.0f}" for x, y in points)
            dots = "".join(f'<circle cx="{x:.0f}" cy="{y:.0f}" r="3.5"/>' for x, y in points)
            yield f'<g class="{SERIES[system][0]}"><polyline points="{path}"/>{dots}</g>'


def _text(x: float, y: float, text: str, style: str = "", anchor: str = "start") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" class="{style}" text-anchor="{anchor}">{text}</text>'
