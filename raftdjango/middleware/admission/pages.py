"""Recognizes the paths of a view that has been seen before, without resolving them.

The gate cannot resolve every path, because middleware may select the URLconf and a path
converter may query the database. It learns from the requests that Django has resolved instead. A
wrong match only puts a request into another lane.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

Page = tuple[str | None, ...]
"""The segments of a path, with None for each segment that contains an argument of the view."""


def page_of(path: str, arguments: Iterable[object]) -> Page:
    """Return the page of a path whose view has received these arguments."""
    # Converting any other object to text could run a query. Most of them have a digit in the path.
    texts = [value for value in arguments if isinstance(value, str)]
    parts = {part for text in texts for part in text.split("/") if part}
    return tuple(None if _is_variable(segment, parts) else segment for segment in path.split("/"))


def _is_variable(segment: str, arguments: set[str]) -> bool:
    return (
        segment.partition(".")[0] in arguments
        or segment in arguments
        or any(map(str.isdigit, segment))
    )


def find_page(path: str, pages: Iterable[Page]) -> Page | None:
    """Return the most specific of the pages that match a path."""
    segments = path.split("/")
    matches = [page for page in pages if len(page) == len(segments) and _matches(page, segments)]
    return min(matches, key=lambda page: page.count(None), default=None)


def _matches(page: Page, segments: list[str]) -> bool:
    for expected, segment in zip(page, segments, strict=True):
        if expected != segment and (expected is not None or not segment):
            return False
    return True
