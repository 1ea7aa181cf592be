"""Lay out the members in a ring for the diagram on the cluster page.

A member keeps its position when the leader changes, which makes changes easy to spot.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Sequence

BOX_WIDTH = 132
BOX_HEIGHT = 52
MARGIN = 16
"""Space around the boxes. The leader's badge extends into this margin."""
RADIUS_X_MIN = 130
RADIUS_Y_MIN = 84
# In a large cluster, the ring grows with the number of members so that the boxes do not overlap.
RADIUS_X_PER_MEMBER = 31
RADIUS_Y_PER_MEMBER = 20


def draw_diagram(members: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the SVG view box, a box for each member, and lines from the leader to the others."""
    centers = _ring_positions(len(members))
    boxes: list[dict[str, Any]] = [
        {"member": member, "x": x, "y": y} for member, (x, y) in zip(members, centers, strict=True)
    ]
    leader = next((box for box in boxes if box["member"]["leads"]), None)
    lines = []
    if leader is not None:
        lines = [{"start": leader, "end": box} for box in boxes if box is not leader]
    return {"view_box": _view_box(centers), "boxes": boxes, "lines": lines}


def _ring_positions(count: int) -> list[tuple[int, int]]:
    radius_x = max(RADIUS_X_MIN, RADIUS_X_PER_MEMBER * count)
    radius_y = max(RADIUS_Y_MIN, RADIUS_Y_PER_MEMBER * count)
    start_angle = math.pi / 2 if count == 2 else 0  # Place two members side by side.
    angles = [2 * math.pi * index / count + start_angle for index in range(count)]
    return [
        (round(-radius_x * math.sin(angle)), round(-radius_y * math.cos(angle))) for angle in angles
    ]


def _view_box(centers: Sequence[tuple[int, int]]) -> str:
    xs = [x for x, _ in centers]
    ys = [y for _, y in centers]
    half_width = max([*xs, RADIUS_X_MIN]) + BOX_WIDTH // 2 + MARGIN
    top = min(ys, default=0) - BOX_HEIGHT // 2 - MARGIN
    height = max(ys, default=0) + BOX_HEIGHT // 2 + MARGIN - top
    return f"{-half_width} {top} {2 * half_width} {height}"
