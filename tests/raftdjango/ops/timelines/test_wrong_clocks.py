"""If archived entries have incorrect timestamps, a time selects the right entry or is rejected."""

from __future__ import annotations

import json
import re
from collections import deque
from contextlib import closing

import pytest
from django.core.management import CommandError

from raftdjango.formats.archive import ArchiveError, retention
from raftdjango.formats.archive.reader import TimelineSelector
from raftdjango.formats.entries import Barrier
from raftdjango.ops.text.times import format_time
from raftdjango.ops.timelines import local_cluster, restore_points
from tests.raftdjango.node.applier.replica import sql
from tests.raftdjango.ops.archives import Shop, at, contents_of
from tests.raftdjango.ops.commands import history_text, raftctl

pytestmark = pytest.mark.extended

HOURS = 3 * 3_600_000


@pytest.fixture(autouse=True)
def _without_a_raftnode(monkeypatch):
    """Keep each command from waiting several seconds for a raftnode."""
    monkeypatch.setattr(local_cluster, "archive_status", lambda alias: None)


def orders(shop, count, pause_s=0):
    """Write two orders per segment, and return the true time of each log index."""
    times = {}
    for number in range(count):
        shop.idle(pause_s)
        index = shop.order()
        times[index] = shop._now_ms
        if number % 2:
            shop.flush()
    return times


def offered(error):
    return [*map(int, re.search(r"could refer to log index (.*?)\.", str(error))[1].split(" or "))]


def listed(*arguments):
    found = json.loads(history_text("--json", "--limit", 1000, *arguments))
    return {
        index: change["time"]
        for change in found["changes"]
        for index in range(change["index"], change["last_index"] + 1)
    }


@pytest.mark.parametrize("wrong_ms", [-HOURS, HOURS, -(10**12)])
def test_deletion_during_brief_clock_error_is_listed_and_suggested(shop, tmp_path, wrong_ms):
    orders(shop, 5, 60)
    shop.clock_ms = wrong_ms
    *_, before = orders(shop, 3, 2)
    shop.idle(3)
    deletion = shop.write(sql("DELETE FROM shop_order"))
    deleted_ms = shop.last.time_ms - wrong_ms
    shop.clock_ms = 0
    orders(shop, 4, 2)
    with pytest.raises(CommandError, match="use a log index as the restore point") as caught:
        raftctl("backup", tmp_path / "then", "--as-of", format_time(deleted_ms - 3000))
    assert before in offered(caught.value)
    for around in (format_time(deleted_ms), deletion):
        assert deletion in listed(around)


@pytest.mark.parametrize("wrong_ms", [-HOURS, HOURS])
@pytest.mark.parametrize(
    ("pause_s", "story"),
    [(1, "back"), (400, "back"), (4000, "back"), (4000, "from a start"), (400, "stays")],
)
@pytest.mark.parametrize("is_merged", [False, True])
@pytest.mark.parametrize("holds_time", [False, True], ids=["as 0.3", "held"])
def test_true_time_selects_or_suggests_the_right_entry(
    shop, wrong_ms, pause_s, story, is_merged, holds_time
):
    shop.holds_time = holds_time
    times = orders(shop, 5, 5000)
    if story == "from a start":
        restarted_ms = shop.last.time_ms + 600_000
        shop.clock_ms = wrong_ms
        times[shop.apply(Barrier(), time_ms=restarted_ms).index] = restarted_ms
    shop.clock_ms = wrong_ms
    times |= orders(shop, 6, pause_s)
    if story != "stays":
        shop.clock_ms = 0
        times |= orders(shop, 6, 5000)
    shop.flush()
    (timeline,) = shop.archive.timelines()
    if is_merged:
        list(
            retention.merge(
                timeline, deque(timeline.segments), machine="n1", check_stop=lambda: None
            )
        )
        timeline.refresh()
    answered = 0
    for index, time_ms in times.items():
        try:
            found = [TimelineSelector([timeline]).at_time(time_ms + 500).index]
        except ArchiveError as error:
            found = offered(error)
        assert index in found
        answered += found == [index]
    assert answered or story == "stays"


@pytest.mark.parametrize("holds_time", [False, True], ids=["as 0.3", "held"])
def test_clock_ahead_from_the_start_makes_earlier_times_ambiguous(tmp_path, holds_time):
    with closing(Shop(tmp_path)) as shop:
        shop.holds_time = holds_time
        times = {index: time_ms - HOURS for index, time_ms in orders(shop, 8, 5000).items()}
        shop.clock_ms = -HOURS
        later = {index: time_ms - HOURS for index, time_ms in orders(shop, 24, 5000).items()}
    choice = TimelineSelector(shop.archive.timelines())
    for index, time_ms in times.items():
        with pytest.raises(ArchiveError) as caught:
            choice.at_time(time_ms + 500)
        assert index in offered(caught.value)
    assert choice.at_time(later[max(later)] + 500).index == max(later)


@pytest.mark.parametrize("wrong_ms", [-HOURS, HOURS])
@pytest.mark.parametrize("holds_time", [False, True], ids=["as 0.3", "held"])
def test_history_omits_nothing_if_a_time_is_ambiguous(shop, tmp_path, wrong_ms, holds_time):
    shop.holds_time = holds_time
    orders(shop, 2, 60)
    shop.clock_ms = wrong_ms
    times = orders(shop, 6, 400)
    shop.flush()
    for index, time_ms in times.items():
        assert index in listed(format_time(time_ms))
        assert index in listed(index)
    assert {*times} <= {*listed("--since", 4, "--until", max(times))}
    assert "A machine's clock jumped after log index 5" in history_text(format_time(time_ms))

    backup = ["backup", tmp_path / "then", "--as-of"]
    with pytest.raises(CommandError, match="use a log index as the restore point") as caught:
        raftctl(*backup, format_time(times[8]))
    assert 8 in offered(caught.value)
    raftctl(*backup, 8)
    assert contents_of(tmp_path / "then") == shop.states[8]


@pytest.mark.parametrize(("ahead_ms", "node_knows"), [(-HOURS, 0), (-HOURS, 1), (HOURS, 1)])
def test_relative_time_is_rejected_if_the_local_clock_is_off(
    shop, tmp_path, monkeypatch, ahead_ms, node_knows
):
    shop.idle(5 * 3600)
    *_, wanted, _, last = orders(shop, 6, 239)
    monkeypatch.setattr(restore_points, "now_ms", lambda: at("14:24:30") + ahead_ms)
    status = {"timeline": shop.timeline.name, "clock_ahead_s": node_knows * ahead_ms // 1000}
    monkeypatch.setattr(local_cluster, "archive_status", lambda alias: status)
    with pytest.raises(CommandError, match="This machine's clock shows") as caught:
        raftctl("backup", tmp_path / "then", "--as-of", "7 minutes ago")
    assert wanted in offered(caught.value)
    assert {wanted, last} <= {*listed()}
