"""The time of a preview is linear. Run these tests with `-s` to see the figures."""

from __future__ import annotations

import resource
import time

import pytest

from raftdjango.formats.entries import Command, WriteSet, encode_command
from raftdjango.formats.entries.origins import Origin, OriginKind, encode_trailer
from raftdjango.node.applier import LogEntry
from raftdjango.ops.undo.plan import plan_undo
from raftdjango.ops.undo.rows import Counts
from tests.raftdjango.node.applier.replica import sql
from tests.raftdjango.ops.undo.site import uses_desk

pytestmark = [pytest.mark.slow, uses_desk]


def commit(site, operations):
    """Apply each operation as a transaction, without the checks of a test database."""
    recorder = site.recorders["default"]
    state = recorder.applier.state
    entries = []
    for index, operation in enumerate(operations, state.applied_index + 1):
        proposal_id = index.to_bytes(24, "big")
        body = WriteSet(state.schema_version, (operation,))
        command = encode_command(Command(proposal_id, state.time_ms + 10_000, body))
        trailer = encode_trailer(proposal_id, Origin(OriginKind.REQUEST, "POST tickets/"))
        entries.append(LogEntry(index, 1, state.time_ms, command + trailer))
    recorder.apply_batch(entries)
    assert recorder.entries[-1].is_applied


def fill(site, count, table, columns, values):
    numbers = f"WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})"
    commit(site, [sql(f"{numbers} INSERT INTO {table} ({columns}) SELECT {values} FROM n")])


def fill_tickets(site, count):
    columns = "id, title, status, price, currency, modified"
    fill(site, count, "desk_ticket", columns, "i, '', 'open', 10, 'EUR', '2026-01-01'")


def preview(site, change, expected):
    site.recorders["default"].timeline()
    start_s = time.process_time()
    with plan_undo([change]) as plan:
        seconds = time.process_time() - start_s
        assert plan.total == expected
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024
    print(f"{expected}: {seconds:.1f} s of CPU time, peak of the process {peak_mib} MiB")  # noqa: T201
    return seconds


def test_the_time_grows_in_proportion_to_the_change(site, m):
    seconds = []
    for count in (10_000, 100_000):
        fill_tickets(site, count)
        fill(site, count, "desk_comment", "text, ticket_id", "'', i")
        site.recorders["default"].base()
        change = site.sql("DELETE FROM desk_comment", "DELETE FROM desk_ticket")
        seconds.append(preview(site, change, Counts(restore=2 * count)))
    assert seconds[1] < 20 * seconds[0]


def test_the_time_grows_in_proportion_to_the_number_of_related_tables(site, m):
    seconds = []
    for count in (100, 600):
        names = [f"desk_extra_{number}" for number in range(count)]
        definition = "(id integer PRIMARY KEY, tag REFERENCES desk_tag)"
        commit(site, [sql(f"CREATE TABLE {name} {definition}") for name in names])
        site.recorders["default"].base()
        seconds.append(preview(site, site.run(m.Tag.objects.create), Counts(remove=1)))
        commit(site, [sql(f"DROP TABLE {name}") for name in names])
    assert seconds[1] < 20 * seconds[0]
