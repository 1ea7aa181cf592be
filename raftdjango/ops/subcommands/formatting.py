"""Formats tables, numbers and sizes for the output of commands."""

from __future__ import annotations

import os
import shlex
from typing import TYPE_CHECKING

from django.template.defaultfilters import filesizeformat

from raftdjango.ops.text.escaping import escape_unprintable

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

GAP = "  "
UNKNOWN = "-"


def shell_word(text: str) -> str:
    """Return an argument of a command as plain text, quoted for bash."""
    if text.isprintable():
        return shlex.quote(text)
    escaped = (
        each
        if each.isprintable() and each not in "\\'"
        else "".join(f"\\x{byte:02x}" for byte in os.fsencode(each))
        for each in text
    )
    return f"$'{''.join(escaped)}'"


def format_table(
    headings: Sequence[str], rows: Sequence[Sequence[str]], right: Collection[str] = ()
) -> str:
    """Return a table with aligned columns. The headings in `right` name right-aligned columns."""
    rows = [[escape_unprintable(cell) for cell in row] for row in rows]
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
