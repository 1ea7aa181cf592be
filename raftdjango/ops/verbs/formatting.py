"""Formats tables, numbers and sizes for the output of commands."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.template.defaultfilters import filesizeformat

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

GAP = "  "
UNKNOWN = "-"


def format_table(
    headings: Sequence[str], rows: Sequence[Sequence[str]], right: Collection[str] = ()
) -> str:
    """Return a table with aligned columns. The headings in `right` name right-aligned columns."""
    widths = [max(map(len, column)) for column in zip(headings, *rows, strict=True)]

    def line(cells: Sequence[str]) -> str:
        aligned = (
            cell.rjust(width) if heading in right else cell.ljust(width)
            for heading, cell, width in zip(headings, cells, widths, strict=True)
        )
        return GAP.join(aligned).rstrip()

    return "\n".join(map(line, [headings, *rows]))


def format_number(value: int | None) -> str:
    """Return a number with thousands separators, or a dash for None."""
    return UNKNOWN if value is None else f"{value:,}"


def format_size(size: int) -> str:
    """Return a number of bytes as text such as "3.0 MB"."""
    return filesizeformat(size).replace("\xa0", " ")
