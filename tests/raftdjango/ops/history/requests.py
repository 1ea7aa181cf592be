"""Writes commits with origins to a shop's archive, and lists them."""

from __future__ import annotations

import itertools
from typing import Any

from raftdjango.formats.entries import BlindUpdate, Operation
from raftdjango.formats.entries.origins import Origin, OriginKind
from raftdjango.ops.history.changes import Change, ChangeId, undo_name
from raftdjango.ops.history.finding import find_change
from raftdjango.ops.history.listing import Listing, Query, list_changes
from tests.raftdjango.ops.archives import ORDER, Shop, at

_numbers = itertools.count(1)


class Request:
    """An origin whose commits record their age."""

    def __init__(self, name: str = "POST orders/", user: str = "", **fields: Any) -> None:
        self.origin = Origin(fields.pop("kind", OriginKind.REQUEST), name, user, **fields)
        self._number = next(_numbers)
        self._began_ms: int | None = None

    def write(self, shop: Shop, *operations: Operation, clock: str = "", **options: Any) -> int:
        time_ms = at(clock) if clock else shop.last.time_ms + 1000
        self._began_ms = self._began_ms or time_ms
        origin = self.origin._replace(age_ms=time_ms - self._began_ms)
        return shop.write(*operations, clock=clock, origin=origin, request=self._number, **options)


def set_total(*keys: int, total: int = 1) -> BlindUpdate:
    return BlindUpdate(ORDER, tuple((key,) for key in keys), ((1, total),))


def undo(shop: Shop, index: int, clock: str = "", **naming: bool) -> int:
    """Write a commit that has the origin of an undo."""
    change = found(shop, index)
    name = undo_name([change], **naming)
    request = Request(name, kind=OriginKind.UNDO, undoes=(change.origin_id,))
    return request.write(shop, set_total(1), clock=clock)


def found(shop: Shop, index: int) -> Change:
    shop.flush()
    return find_change(ChangeId(shop.archive.group, index))


def listed(shop: Shop, **query: Any) -> Listing:
    shop.flush()
    return list_changes(Query(**{"since": "2025-06-02 09:30", **query}))


def ids(shop: Shop, **query: Any) -> list[int]:
    return [change.id.index for change in listed(shop, **query).changes]
