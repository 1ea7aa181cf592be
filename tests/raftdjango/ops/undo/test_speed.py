"""Measures the preview. Run these tests with `-s` to see the figures."""

from __future__ import annotations

import resource
import time

import pytest

from raftdjango.applier import LogEntry
from raftdjango.entries import BlindInsert, BlindUpdate, Command, Table, WriteSet, encode_command
from raftdjango.entries.origins import Origin, OriginKind, encode_trailer
from raftdjango.ops.undo.plan import plan_undo
from raftdjango.ops.undo.rows import Counts
from raftdjango.sql.schema import read_table
from tests.raftdjango.applier.replica import sql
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


def fill_tickets(site, count, title="''"):
    columns = "id, title, status, price, currency, modified"
    fill(site, count, "desk_ticket", columns, f"i, {title}, 'open', 10, 'EUR', '2026-01-01'")


def preview(site, change, expected):
    site.recorders["default"].timeline()
    start_s = time.process_time()
    with plan_undo([change]) as plan:
        seconds = time.process_time() - start_s
        assert plan.total == expected
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024
    print(f"{expected}: {seconds:.1f} s of CPU time, peak of the process {peak_mib} MiB")  # noqa: T201
    return seconds


def test_one_request_after_a_day_of_commits_on_a_large_database(site, m):
    recorder = site.recorders["default"]
    title = "hex(i * i) || printf('%.*c', 900, 'x') || hex(randomblob(200))"
    fill_tickets(site, 750_000, title)
    recorder.base()
    with site.request():
        m.Ticket.objects.filter(id__lte=64).update(status="closed")
        m.Comment.objects.bulk_create(m.Comment(ticket_id=key) for key in range(1, 65))
    tickets, comments = (
        Table(table.name, table.column_names, table.key)
        for table in (
            read_table(recorder.database, name) for name in ("desk_ticket", "desk_comment")
        )
    )
    text = (comments.columns.index("text"), comments.columns.index("ticket_id"))
    for start in range(0, 50_000, 1000):
        keys = [100 + number * 7919 % 700_000 for number in range(start, start + 1000)]
        commit(site, [BlindUpdate(tickets, ((key,),), ((2, "solved"),)) for key in keys])
        commit(site, [BlindInsert(comments, text, ("Hi", key), without_key=True) for key in keys])
    assert preview(site, site.last, Counts(revert=64, remove=64)) < 30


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
