"""A reader returns each row once and in order, even if the database reverts to an earlier state."""

from __future__ import annotations

import pytest

from raftdjango.channels.endpoint import Endpoint
from raftdjango.channels.table import Kind, MessageTable, Operation
from raftdjango.events import broadcasts
from raftdjango.models import ChannelMessage

pytestmark = [pytest.mark.extended, pytest.mark.django_db]


def set_rows(*rows):
    """Replace the table's contents with (id, timestamp) rows."""
    ChannelMessage.objects.all().delete()
    ChannelMessage.objects.bulk_create(
        ChannelMessage(pk=pk, kind=1, sent_ms=sent_ms, expires_ms=0) for pk, sent_ms in rows
    )


def read_all(reader):
    return [value for rows in iter(reader.read, []) for (value,) in rows]


@pytest.fixture(params=[1000, 1], ids=["remembered", "forgotten"])
def reader(request, monkeypatch):
    """A reader that started after row 1, and has read rows 2 to 4."""
    monkeypatch.setattr(broadcasts, "REMEMBERED_ROWS", request.param)
    monkeypatch.setattr(broadcasts, "BATCH_SIZE", 2)
    reader = broadcasts.Reader("default", ChannelMessage, ["sent_ms"], time_column="sent_ms")
    set_rows((1, 10))
    assert read_all(reader) == []
    set_rows((1, 10), (2, 20), (3, 30), (4, 40))
    assert read_all(reader) == [20, 30, 40]
    return reader


@pytest.mark.parametrize("count", [1, 3, 5])
def test_new_rows_that_reuse_ids_are_not_skipped(reader, count):
    new_rows = [(2 + n, 50 + n) for n in range(count)]
    set_rows((1, 10), *new_rows)
    assert read_all(reader) == [sent_ms for _, sent_ms in new_rows]


def test_old_rows_that_return_are_not_read_again(reader):
    set_rows()
    assert read_all(reader) == []
    set_rows((1, 10), (2, 20), (3, 30), (4, 40), (5, 50))
    assert read_all(reader) == [50]


def test_deleting_the_row_at_the_position_repeats_nothing(reader):
    set_rows((1, 10), (2, 20), (5, 50))
    assert read_all(reader) == [50]


@pytest.mark.parametrize("survivors", [[], [(1, 10)], [(1, 10), (2, 20)]])
def test_new_rows_are_read_after_a_recovery_has_moved_time_back(reader, monkeypatch, survivors):
    monkeypatch.setattr(broadcasts, "cluster_id_of", lambda database: b"recovered")
    set_rows(*survivors)
    assert read_all(reader) == []
    set_rows(*survivors, (3, 21), (4, 22))
    assert read_all(reader) == [21, 22]


def test_rows_are_not_mistaken_for_lost_rows_that_the_reader_has_forgotten(monkeypatch):
    def append(cluster_id, ids):
        ChannelMessage.objects.bulk_create(
            ChannelMessage(pk=pk, kind=1, sent_ms=pk, expires_ms=0, cluster_id=cluster_id)
            for pk in ids
        )

    reader = Endpoint(MessageTable("default", "asgi", 60, 60, lambda channel: 1))._rows
    assert reader.read() == []
    append(b"first", range(1, 1501))
    assert sum(map(len, iter(reader.read, []))) == 1500

    monkeypatch.setattr(broadcasts, "cluster_id_of", lambda database: b"recovered")
    ChannelMessage.objects.filter(pk__gt=100).delete()
    append(b"recovered", range(101, 1601))
    assert sum(map(len, iter(reader.read, []))) == 1500
    ChannelMessage.objects.filter(pk__gt=200).delete()
    assert reader.read() == []


def test_the_channel_layer_stores_the_cluster_id_in_every_row(monkeypatch):
    monkeypatch.setattr(broadcasts, "cluster_id_of", lambda database: b"recovered")
    table = MessageTable("default", "asgi", 60, 60, lambda channel: 1)
    table.write([Operation(Kind.GROUP_SEND, group="seats"), Operation(Kind.SEND, "a!b")])
    assert list(ChannelMessage.objects.values_list("cluster_id", flat=True)) == [b"recovered"] * 2


def test_a_recovery_that_loses_nothing_skips_and_repeats_nothing(reader, monkeypatch):
    monkeypatch.setattr(broadcasts, "cluster_id_of", lambda database: b"recovered")
    rows = [(1, 10), (2, 20), (3, 30), (4, 40), (5, 50)]
    set_rows(*rows)
    assert read_all(reader) == [50]
    set_rows()
    assert read_all(reader) == []
    set_rows(*rows)
    assert read_all(reader) == []


@pytest.mark.parametrize(("payload_bytes", "batch_sizes"), [(40, [3, 2]), (500, [1, 1, 1, 1, 1])])
def test_a_backlog_of_large_rows_is_read_in_small_batches(monkeypatch, payload_bytes, batch_sizes):
    monkeypatch.setattr(broadcasts, "READ_BYTES_MAX", 100)
    reader = broadcasts.Reader("default", ChannelMessage, ["payload"], time_column="sent_ms")
    assert read_all(reader) == []
    payloads = [bytes([n]) * payload_bytes for n in range(5)]
    ChannelMessage.objects.bulk_create(
        ChannelMessage(kind=1, sent_ms=1, expires_ms=0, payload=payload) for payload in payloads
    )
    batches = list(iter(reader.read, []))
    assert [len(batch) for batch in batches] == batch_sizes
    assert [payload for batch in batches for (payload,) in batch] == payloads
