"""A write that has been undone does not count."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftdjango.backends.node_client.origins import originating
from raftdjango.formats.entries.origins import OriginKind
from raftdjango.ops.undo.applying import PlanChanged
from raftdjango.ops.undo.plan import plan_undo
from raftdjango.ops.undo.rows import Counts
from tests.raftdjango.ops.undo.site import dump, uses_desk

pytestmark = [pytest.mark.extended, uses_desk]


@pytest.fixture
def tickets(site, m):
    m.Ticket.objects.bulk_create([m.Ticket(id=1), m.Ticket(id=2)])
    return m.Ticket.objects


def set_price(site, price, where="1"):
    return site.sql(f"UPDATE desk_ticket SET price = {price} WHERE {where}")


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE desk_ticket SET price = 2",
        "UPDATE desk_ticket SET price = 1, title = iif(id = 1, 'x', title)",
        "DELETE FROM desk_ticket",
    ],
)
def test_a_later_change_blocks_only_while_it_is_in_effect(site, tickets, statement):
    before = dump()
    mistake = set_price(site, 1)
    later = site.sql(statement)
    for is_blocked in (True, False, True):
        assert len(site.conflicts(mistake)) == 2 * is_blocked
        site.undo(later)
        later = site.last
    site.undo(mistake)
    assert dump() == before


@pytest.fixture
def invoices(site, m):
    m.Team.objects.bulk_create(m.Team(slug=slug) for slug in "abc")
    m.Invoice.objects.create(team_id="a")
    return m.Invoice.objects


@pytest.mark.parametrize("slugs", ["b", "cb"], ids=["saved again", "changed and changed back"])
def test_an_undo_counts_in_a_database_in_which_it_had_nothing_to_write(site, m, invoices, slugs):
    mistake = site.run(lambda: invoices.update(team_id="b"))
    with site.request():
        m.Tag.objects.create()
        for slug in slugs:
            invoices.update(team_id=slug)
    later = site.last
    for is_blocked in (True, False, True):
        assert len(site.conflicts(mistake)) == is_blocked
        site.undo(later)
        later = site.last
    assert site.undo(mistake) == Counts(revert=1)


def test_a_partial_undo_does_not_count_in_another_database(site, m, invoices):
    mistake = site.run(lambda: invoices.update(team_id="b"))
    later = site.run(m.Tag.objects.create, lambda: invoices.update(team_id="b"))
    site.undo(later, models=("desk.Tag",))
    assert len(site.conflicts(mistake)) == 1


def test_an_undo_does_not_cover_the_later_saves_of_a_running_process(site, m, invoices):
    mistake = site.run(lambda: invoices.update(team_id="b"))
    with originating(OriginKind.REQUEST, "POST test/"):
        with site.recording():
            m.Tag.objects.create()
        site.undo(site.last)
        invoices.update(team_id="b")
    assert len(site.conflicts(mistake)) == 1


def test_a_save_that_is_in_effect_again_after_the_preview_stops_the_undo(site, m, invoices):
    mistake = site.run(lambda: invoices.update(team_id="b"))
    site.undo(site.run(m.Tag.objects.create, lambda: invoices.update(team_id="b")))
    with plan_undo([mistake]) as plan:
        site.undo(site.last)
        with pytest.raises(PlanChanged):
            plan.apply()


def test_a_second_undo_has_nothing_to_do_until_the_first_is_undone(site, tickets):
    mistake = site.sql("UPDATE desk_ticket SET price = 0", "DELETE FROM desk_ticket WHERE id = 2")
    assert site.undo(mistake) == Counts(restore=1, revert=1)
    undo = site.last
    assert site.undo(mistake) == Counts()
    site.undo(undo)
    assert site.undo(mistake) == Counts(restore=1, revert=1)


def test_a_write_after_the_undo_does_not_revive_the_change(site, tickets):
    mistake = set_price(site, 0)
    site.undo(mistake)
    set_price(site, 0)
    assert site.undo(mistake) == Counts()


def test_the_rows_that_an_undo_skipped_still_count(site, tickets):
    first = set_price(site, 1)
    second = set_price(site, 2)
    third = set_price(site, 3, "id = 2")
    site.undo(second, skip=True)
    site.undo(third)
    assert site.conflicts(first) == [("ticket", 2, "changed")]
    assert site.undo(second) == Counts(revert=1)
    assert site.undo(first) == Counts(revert=2)


def test_several_changes_are_undone_as_one(site, tickets):
    before = dump()
    site.undo(set_price(site, 1), set_price(site, 2), site.sql("DELETE FROM desk_ticket"))
    assert dump() == before


def test_the_commits_of_a_process_are_undone_one_at_a_time(site, tickets):
    process = site.sql(*(f"UPDATE desk_ticket SET price = {price}" for price in (1, 10, 3)))
    first, second, third = (
        replace(process, commits={"default": [index]}, is_whole=False)
        for index in process.commits["default"]
    )
    site.undo(third)
    assert len(site.conflicts(first)) == 2
    assert site.undo(second) == site.undo(first) == Counts(revert=2)
    assert set(tickets.values_list("price", flat=True)) == {10}
