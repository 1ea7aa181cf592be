"""Helpers that format tables, numbers and sizes for command output."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.template.defaultfilters import filesizeformat

from raftdjango.ops.text.escaping import escape_unprintable

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

COLUMN_GAP = "  "
UNKNOWN = "-"


def format_table(
    headings: Sequence[str], rows: Sequence[Sequence[str]], right_aligned: Collection[str] = ()
) -> str:
    """Format a table with aligned columns. Columns whose heading is in `right` align right."""
    rows = [[escape_unprintable(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(headings, *rows, strict=True)]

    def format_row(cells: Sequence[str]) -> str:
        aligned = (
            cell.rjust(width) if heading in right_aligned else cell.ljust(width)
            for heading, cell, width in zip(headings, cells, widths, strict=True)
        )
        return COLUMN_GAP.join(aligned).rstrip()

    return "\n".join(map(format_row, [headings, *rows]))


def format_number(value: int | None) -> str:
    """Format a number with thousands separators. Return a dash if the value is None."""
    return UNKNOWN if value is None else f"{value:,}"


def format_size(size: int) -> str:
    """Format a size in bytes as human-readable text, such as "3.0 MB"."""
    return filesizeformat(size).replace("\xa0", " ")
