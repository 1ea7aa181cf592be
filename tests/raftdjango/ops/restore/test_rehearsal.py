"""The nightly rehearsal finds the faults that would make a restore fail."""

from __future__ import annotations

import pytest

from raftdjango.archive import ArchiveError, open_archive
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore import rehearsal
from tests.raftdjango.ops.archives import Shop, corrupt


@pytest.mark.django_db
@pytest.mark.usefixtures("on_a_node")
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("", ""),
        ("lag", "is missing entries"),
        ("base", "is corrupt"),
        ("rows", "these tables: shop_line"),
        ("gap", "Entries 3 to 3 are missing"),
    ],
)
def test_rehearsal_detects_faults_that_would_break_a_restore(
    shop: Shop, fault: str, reason: str
) -> None:
    shop.order()
    if fault == "rows":
        shop.connection.execute("INSERT INTO shop_line VALUES (1, 1)")
    (segment,) = shop.flush()
    if fault == "gap":
        (shop.directory / segment.name).unlink()
    base = shop.base()
    last = shop.order()
    if fault != "lag":
        shop.flush()
    if fault == "base":
        corrupt(shop, base)
    if not fault:
        assert rehearsal.rehearse("default", open_archive("default")) == last
        return
    with pytest.raises((ArchiveError, OperationAborted), match=reason):
        rehearsal.rehearse("default", open_archive("default"))


@pytest.mark.usefixtures("shop")
def test_rehearsal_continues_after_a_failure_and_reports_each_database() -> None:
    with pytest.raises(OperationAborted, match=r"(?s)database default failed.*database \w+ failed"):
        rehearsal.rehearse_all()
