"""A change consists of the commits of one origin, in all databases."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from raftdjango.formats.entries import Barrier, MigrationLock
from raftdjango.formats.entries.origins import Origin, OriginKind
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.history.changes import ChangeId, ChangeKind, CommitRange
from raftdjango.ops.history.finding import find_change, find_commits
from raftdjango.ops.history.listing import Query, list_changes
from raftdjango.ops.timelines import local_cluster
from tests.raftdjango.node.applier.replica import sql
from tests.raftdjango.ops.archives import SCHEMA, corrupt
from tests.raftdjango.ops.history.requests import Request, found, listed, set_total, undo


def test_ids():
    for text, expected in {"396": ("default", 396), "other:310": ("other", 310)}.items():
        assert ChangeId.parse(text) == expected
        assert str(ChangeId.parse(text)) == text
    for text in ("27", "27-40", "other:27-40"):
        assert str(CommitRange.parse(text)) == text
    for text in ("", "0", "-1", "27-40", "plain:1", "9" * 19, "1\n"):
        with pytest.raises(UsageError):
            ChangeId.parse(text)
    with pytest.raises(UsageError, match="not a range"):
        CommitRange.parse("40-27")


def test_any_commit_finds_the_whole_change(shop, other):
    shop.order(3)
    other.order(3)
    request = Request("POST")
    upload = request.write(other, set_total(1), clock="10:00")
    other.flush()
    first = request.write(shop, set_total(1), clock="10:01")
    Request("POST", "7").write(shop, set_total(2))
    shop.flush()
    request.origin = request.origin._replace(name="POST orders/", user="7")
    last = request.write(shop, set_total(3), clock="12:00")

    change = found(shop, last)
    assert change == found(shop, first) == found(other, upload)
    assert change.id == ("default", first)
    assert change.commits == {"default": [first, last], "other": [upload]}
    assert (change.origin.name, change.origin.user, change.machine) == ("POST orders/", "7", "n1")
    assert change.tables["shop_order"].updated == 3
    assert change in listed(shop).changes


def test_the_search_goes_back_as_far_as_the_origin_is_old(shop):
    origin = Origin(OriginKind.PROCESS, "shell")
    first = shop.order(origin=origin, request=1)
    shop.flush()
    shop.idle(3600)
    last = shop.order(origin=origin._replace(age_ms=3_601_000), request=1)
    assert found(shop, last).commits == {"default": [first, last]}


def test_a_clock_that_jumps_forward_does_not_hide_the_first_commit(shop):
    shop.order()
    request = Request()
    first = request.write(shop, set_total(1))
    shop.flush()
    shop.clock_ms = 3_600_000
    last = request.write(shop, set_total(1))
    assert found(shop, last).commits == {"default": [first, last]}


def test_commits_of_an_earlier_release_are_separate_unless_given_as_a_range(shop):
    shop.order(3)
    first = shop.write(set_total(1), request=1)
    stranger = shop.write(set_total(2), request=2)
    last = shop.write(set_total(3), request=1)
    assert found(shop, first).commits == {"default": [first]}
    assert find_commits("default", first, last).commits == {"default": [first, last]}
    with pytest.raises(OperationAborted, match="different requests"):
        find_commits("default", first, stranger)

    undo_index = undo(shop, first)
    assert found(shop, first).undone_by.index == undo_index
    assert found(shop, last).undone_by is None


def test_kinds(shop):
    request = Request()
    migration = request.write(shop, sql("CREATE TABLE a (id integer PRIMARY KEY)"))
    assert found(shop, migration).kind is ChangeKind.WRITE
    shop.apply(MigrationLock(b"holder", 10**15))
    request.write(shop, sql("CREATE TABLE b (id integer PRIMARY KEY)"), fence=b"holder")
    assert found(shop, migration).kind is ChangeKind.MIGRATION
    assert found(shop, shop.restore(*SCHEMA)).kind is ChangeKind.RESTORE


def test_an_entry_that_wrote_nothing_is_not_a_change(shop):
    for index in (shop.apply(Barrier()).index, shop.write(sql("DELETE FROM none")), 99):
        with pytest.raises(OperationAborted, match=f"no change with the id {index}"):
            found(shop, index)


@pytest.mark.parametrize("loss", ["pruned", "corrupt"])
def test_a_change_that_may_be_incomplete_is_not_returned(shop, loss):
    old = shop.order(2)
    request = Request()
    request.write(shop, set_total(1), clock="10:00")
    (segment,) = shop.flush()
    shop.timeline.refresh()
    (first_base,) = shop.timeline.bases
    shop.apply(Barrier(), time_ms=shop.last.time_ms + 1000)
    shop.base()
    last = request.write(shop, set_total(2), clock="10:01")
    later = Request().write(shop, set_total(2))
    if loss == "pruned":
        for file in (segment, first_base):
            (shop.directory / file.name).unlink()
        with pytest.raises(OperationAborted, match="older than the archive"):
            found(shop, old)
    else:
        corrupt(shop, segment)

    with pytest.raises(OperationAborted, match=f"may be missing .* undo --commits {last}$"):
        found(shop, last)
    assert find_commits("default", last, last).commits == {"default": [last]}
    assert found(shop, later).is_whole
    assert [change.is_whole for change in listed(shop).changes] == [True, False]


@pytest.mark.usefixtures("on_a_node")
def test_the_latest_commit_is_awaited(shop, monkeypatch):
    shop.order(2)
    request = Request()
    first = request.write(shop, set_total(1), clock="10:00")
    shop.flush()
    last = request.write(shop, set_total(2))
    with pytest.raises(OperationAborted, match="is missing later writes"):
        find_change(ChangeId("default", first))

    def status(alias):
        return {"timeline": shop.timeline.name, "deferred_entries": 0, "clock_ahead_s": 0}

    monkeypatch.setattr(local_cluster, "archive_status", status)
    monkeypatch.setattr(
        local_cluster, "time", Mock(monotonic=lambda: 0, sleep=lambda _: shop.flush())
    )
    assert find_change(ChangeId("default", first)).commits == {"default": [first, last]}
    latest = request.write(shop, set_total(1))
    (change,) = list_changes(Query(since="2025-06-02 09:30")).changes
    assert change.commits == {"default": [first, last, latest]}


def test_an_undo_marks_a_change_until_it_is_undone_itself(shop):
    shop.order()
    mistake = Request().write(shop, set_total(1), clock="10:00")

    def mark():
        (change,) = listed(shop, until="2025-06-02 10:30").changes
        assert change == found(shop, mistake)
        return change.undone_by and change.undone_by.index, change.is_partly_undone

    assert mark() == (None, False)
    assert (undo(shop, mistake, "11:00", is_finished=False), True) == mark()
    partial = undo(shop, mistake, is_partial=True)
    assert mark() == (partial, True)
    whole = undo(shop, mistake)
    assert mark() == (whole, False)
    undo(shop, whole)
    assert mark() == (partial, True)
