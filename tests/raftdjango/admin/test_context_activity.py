"""The admin's plots and its report on slow writes, rendered from fixed data."""

from __future__ import annotations

import re
from collections import Counter
from typing import Any

import pytest
from django.template.loader import render_to_string
from django.utils import translation

from raftdjango.admin.context import activity_context, context_from_activity
from raftdjango.admin.plots import draw_plots, format_timing
from raftdjango.node.status.activity.meter import LOCK_EVENT_NAMES, Tally
from raftdjango.ops.health import lock_advice as advice
from raftdjango.ops.health.activity import LockingTransaction, Point
from tests.raftdjango.admin.fake_activity import NOTHING, QUIET


def html(context: dict[str, Any]) -> str:
    names = "_plots.html", "_slow_writes.html"
    return "".join(render_to_string(f"admin/raftdjango/{name}", context) for name in names)


@pytest.mark.parametrize(
    ("name", "tally", "expected"),
    [
        ("view", Tally(1000, 5, 0.02, waited_s=90), []),
        ("view", Tally(1000, 7, 2, idle_s=1.9), [advice.IDLE_ADVICE]),
        ("view", Tally(1, 2, 2, idle_s=0.1), [advice.BUSY_ADVICE]),
        ("view", Tally(90_000, 900, 0.02), [advice.FREQUENT_ADVICE]),
        ("view", Tally(9000, 900, 0.1, idle_s=700), [advice.IDLE_ADVICE]),
        ("view", Tally(1, 0.15, 0.15, idle_lines={"a.py:1": 0.1}), [advice.IDLE_ADVICE]),
        ("command migrate", Tally(1, 20, 20, idle_s=15), [advice.EXPECTED_LONG_HOLD_ADVICE]),
        ("view", Tally(events=Counter(lost_outage=1, conflict_outage=1)), [advice.OUTAGE_ADVICE]),
    ],
)
def test_advice_matches_the_lock_statistics(name: str, tally: Tally, expected: list[str]) -> None:
    assert advice.advise(name, tally, 3600) == expected


@pytest.mark.parametrize("event", LOCK_EVENT_NAMES.values())
def test_every_event_has_its_advice(event: str) -> None:
    assert len(advice.advise("view", Tally(events=Counter([event])), 3600)) == 1


def test_plots_have_expected_lines_and_ticks() -> None:
    points = [
        Point(40, 1000, 10_000, None, None, 0, is_leaderless=False),
        NOTHING._replace(is_leaderless=True),
        Point(20, 10_000, 100_000, None, None, 5, is_leaderless=False),
        Point(10, 1000, 1000, None, None, 0, is_leaderless=False),
    ]
    drawing = draw_plots(QUIET._replace(points=points, last_step_s=5))
    writes, commits, waits, lag = drawing.plots
    assert (drawing.minutes, drawing.width, drawing.leaderless) == (2, 12, "M9 0h1v200h-1z")
    assert (writes.ticks, writes.line) == (["4", "2", "0"], "M9 0 10 200 11 100 12 100h0")
    assert commits.ticks == ["100\xa0ms", "10\xa0ms", "1\xa0ms"]
    assert (commits.line, commits.peaks) == ("M9 200h0M11 100 12 200h0", "M9 100h0M11 0 12 200h0")
    assert (waits.summary, waits.line) == ("no data yet", "")
    assert lag.summary == "current 0, peak 5"


def test_durations_are_formatted_with_units() -> None:
    said = [format_timing(seconds) for seconds in (0, 0.00042, 0.0124, 0.9999, 3.54, 3600)]
    assert " ".join(said).replace("\xa0", "") == "0ms 0.4ms 12ms 1s 3.5s 60min"


def test_names_are_escaped_and_page_has_no_inline_script_or_style(settings: Any) -> None:
    settings.USE_THOUSAND_SEPARATOR = True
    name = "view GET /<script>/"
    locking = LockingTransaction(name, name, name, "holds", 1.5)
    activity = QUIET._replace(
        source=name,
        points=[Point(12_345, 0, 0, 1500, 10**9, 10**7, is_leaderless=True)] * 360,
        holder=locking,
        waiters=[locking] * 10,
        unnamed_waiters=5,
        callers={name: Tally(1, 2, 2, idle_lines={"<script>.py:1234 in <lambda>": 1.5})},
    )
    with translation.override("de"):
        page = html(context_from_activity(activity))
    assert "view GET /&lt;script&gt;/" in page
    assert "<code>&lt;script&gt;.py:1234 in &lt;lambda&gt;</code>" in page
    assert "and 7 more" in page
    assert not re.search("<script|style", page)
    assert all(re.fullmatch(r"[MHhvz\d -]*", path) for path in re.findall(r' d="(.*?)"', page))


@pytest.mark.django_db
def test_missing_or_empty_activity_shows_a_notice() -> None:
    assert "not currently available from any raftnode" in html(activity_context("default"))
    assert "No transaction has held the write lock" in html(context_from_activity(QUIET))
