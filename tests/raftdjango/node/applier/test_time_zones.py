"""An unreadable time zone is an environment fault of that node, not an apply result."""

from __future__ import annotations

from unittest import mock
from zoneinfo import ZoneInfoNotFoundError

import pytest

from raftdjango.formats.entries import ApplyResultKind, Insert, Table
from raftdjango.node.applier import EnvironmentFault

EVENT = Table("event", ("id", "at"), (0,))
SCHEMA = (
    "CREATE TABLE event (id INTEGER PRIMARY KEY, at)",
    "CREATE INDEX by_day ON event (django_datetime_cast_date(at, 'Europe/Berlin', 'UTC'))",
)


@pytest.mark.parametrize("error", [ZoneInfoNotFoundError("Berlin"), OSError("Berlin")])
def test_the_entry_is_applied_once_the_zone_can_be_read(replica, error):
    node = replica(*SCHEMA)
    node.apply(Insert(EVENT, (1, None)))
    entries = node.entries([node.command(Insert(EVENT, (2, "2026-01-01 23:30:00")))])
    with mock.patch("zoneinfo.ZoneInfo", side_effect=error):
        for apply in (node.applier.apply_inline, node.applier.apply_batch):
            with pytest.raises(EnvironmentFault, match=r"time zone.*Berlin"):
                apply(entries)
    (applied,) = node.applier.apply_batch(entries)
    assert applied.result.kind is ApplyResultKind.APPLIED
    assert node.select("SELECT id FROM event ORDER BY id") == [(1,), (2,)]


def test_invalid_datetime_value_is_an_operational_error(replica):
    result = replica(*SCHEMA).apply(Insert(EVENT, (1, "2026-01-01")))
    assert result.kind is ApplyResultKind.OPERATIONAL_ERROR
