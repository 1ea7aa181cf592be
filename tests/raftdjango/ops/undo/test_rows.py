"""What an undo does to a single row, given the later writes to it."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
from django.contrib.contenttypes.models import ContentType
from django.contrib.sessions.backends.db import SessionStore
from django.contrib.sessions.models import Session
from django.db import IntegrityError, transaction
from django.db.models import F

from raftdjango.backends.node_client.origins import originating
from raftdjango.formats.entries.origins import OriginKind
from raftdjango.ops.undo.plan import plan_undo
from raftdjango.ops.undo.rows import Counts
from tests.raftdjango.ops.undo.site import SOMEONE_ELSE, dump, query, uses_desk

pytestmark = [pytest.mark.extended, uses_desk]

in_both_modes = pytest.mark.parametrize("block", [nullcontext, transaction.atomic])


@pytest.fixture
def tickets(site, m):
    m.Ticket.objects.create(id=1)
    return m.Ticket.objects


def save(tickets, update_fields=None, **values):
    ticket = tickets.get(id=1)
    vars(ticket).update(values)
    ticket.save(update_fields=update_fields)


def someone_else():
    return originating(OriginKind.REQUEST, SOMEONE_ELSE)


def test_all_64_tickets_reopen_and_lose_their_comments(site, m):
    m.Ticket.objects.bulk_create(m.Ticket() for _ in range(64))
    before = dump()
    with site.request():
        for ticket in m.Ticket.objects.all():
            ticket.status = "closed"
            ticket.save()
            m.Comment.objects.create(ticket=ticket)
            ticket.save()
    assert site.undo(site.last) == Counts(revert=64, remove=64)
    assert dump() == before


def test_only_the_rows_that_the_request_deleted_return(site, m):
    tags = m.Tag.objects
    tags.bulk_create(m.Tag(id=key) for key in range(54))
    site.run(tags.filter(id=0).delete)
    site.run(tags.filter(id=1).delete)
    mistake = site.run(tags.filter(id__gte=4).delete)
    site.run(tags.filter(id=2).delete)
    assert site.undo(mistake) == Counts(restore=50)
    assert list(tags.values_list("id", flat=True)) == list(range(3, 54))


def test_a_conflict_names_the_later_change_as_the_history_does(site, m, tickets):
    mistake = site.run(lambda: save(tickets, price=1600))
    editor = site.run(m.Tag.objects.create, lambda: save(tickets, price=1700))
    with plan_undo([mistake]) as plan:
        assert [conflict.later for conflict in plan.conflicts()] == [editor.id]


def test_1700_yen_never_become_1700_euros(site, tickets):
    mistake = site.run(lambda: save(tickets, price=1600, currency="JPY"))
    editor = site.run(lambda: save(tickets, price=1700))
    with plan_undo([mistake]) as plan:
        (conflict,) = plan.conflicts()
        assert (conflict.columns, conflict.later) == (("price",), editor.id)
    assert site.undo(mistake, skip=True) == Counts(left=1)
    assert tickets.values_list("price", "currency").get() == (1700, "JPY")


def test_a_value_that_was_changed_and_changed_back_is_a_conflict(site, tickets):
    mistake = site.run(lambda: tickets.update(price=F("price") - 1))
    site.run(lambda: tickets.update(price=F("price") - 1))
    site.run(lambda: tickets.update(price=F("price") + 1))
    assert site.conflicts(mistake) == [("ticket", 1, "changed")]


@in_both_modes
@pytest.mark.parametrize(
    ("later", "is_conflict"),
    [
        pytest.param(save, True, id="save() without a change"),
        pytest.param(lambda t: save(t, title="x"), False, id="save() of another column"),
        pytest.param(lambda t: save(t, ["status"]), True, id="update_fields"),
        pytest.param(lambda t: save(t, ["title"]), False, id="another column's current value"),
        pytest.param(lambda t: save(t, ["modified"]), False, id="only auto_now"),
        pytest.param(lambda t: t.update(status="closed", title="x"), True, id="named too"),
        pytest.param(
            lambda t: t.filter(title__regex="").update(status="closed", title="x"),
            True,
            id="named in a captured statement",
        ),
        pytest.param(
            lambda t: (save(t), t.filter(id=2).update(title="x")), True, id="beside a named column"
        ),
    ],
)
def test_a_deliberate_save_of_the_same_value_is_kept(site, tickets, block, later, is_conflict):
    mistake = site.run(lambda: save(tickets, status="closed"))
    with site.request(), block():
        later(tickets)
    assert site.conflicts(mistake) == [("ticket", 1, "saved_again")] * is_conflict


def test_other_later_changes_and_their_auto_now_time_are_kept(site, tickets):
    mistake = site.run(lambda: save(tickets, status="closed"))
    site.run(lambda: save(tickets, title="new"))
    modified = tickets.get().modified
    site.undo(mistake)
    assert tickets.values_list("status", "title", "modified").get() == ("open", "new", modified)


@pytest.mark.parametrize("last_write", ["price = 1", "price = 10", "DELETE"])
def test_a_write_between_two_commits_of_the_change_is_a_later_write(site, tickets, last_write):
    with site.request():
        tickets.update(price=1600, currency="JPY")
        with someone_else():
            tickets.update(price=1700)
        query(
            "DELETE FROM desk_ticket"
            if last_write == "DELETE"
            else f"UPDATE desk_ticket SET {last_write}"
        )
    assert site.conflicts(site.last) == [("ticket", 1, "changed")]


def test_a_deleted_row_returns_with_others_writes_but_without_those_of_the_change(site, tickets):
    with site.request():
        tickets.update(status="deleting")
        with someone_else():
            tickets.update(title="new")
        tickets.all().delete()
    site.undo(site.last)
    assert tickets.values_list("status", "title").get() == ("open", "new")


def test_an_updated_row_that_was_replaced_is_a_conflict(site, tickets):
    mistake = site.run(lambda: tickets.update(status="closed"))
    site.run(tickets.all().delete)
    assert site.conflicts(mistake) == [("ticket", 1, "deleted")]
    site.run(lambda: tickets.create(id=1, status="closed"))
    assert site.conflicts(mistake) == [("ticket", 1, "key_taken")]


def test_an_inserted_row_goes_unless_it_was_changed_or_is_referenced(site, m):
    tickets = m.Ticket.objects
    mistake = site.run(lambda: tickets.bulk_create(m.Ticket(id=key) for key in range(1, 6)))
    site.run(lambda: save(tickets))
    site.run(lambda: tickets.filter(id=2).update(title="mine"))
    commenter = site.run(lambda: m.Comment.objects.create(id=7, ticket_id=3))
    site.run(tickets.filter(id__gte=4).delete, lambda: tickets.create(id=5))
    with plan_undo([mistake]) as plan:
        changed, referenced = plan.conflicts()
    assert (changed.row.key, changed.reason) == ((2,), "changed")
    assert (referenced.row.key, referenced.other.key) == ((3,), (7,))
    assert referenced.later == commenter.id
    assert site.undo(mistake, skip=True) == Counts(remove=1, left=2)
    assert list(tickets.values_list("id", flat=True)) == [2, 3, 5]


def test_sessions_and_new_content_types_stay(site, m):
    with site.request():
        SessionStore().create()
        ContentType.objects.create(app_label="desk", model="new")
        m.Tag.objects.create()
    assert site.undo(site.last) == Counts(remove=1)
    assert Session.objects.exists()
    assert ContentType.objects.filter(model="new").exists()


def test_a_deleted_row_whose_unique_value_was_taken_names_the_other_row(site, m):
    teams = m.Team.objects
    teams.create(slug="a", code="x")
    mistake = site.run(teams.all().delete)
    later = site.run(lambda: teams.create(slug="b", code="x"))
    with plan_undo([mistake]) as plan:
        (conflict,) = plan.conflicts()
    assert (conflict.reason, conflict.other.key, conflict.later) == ("constraint", ("b",), later.id)


def test_a_rejected_write_is_no_later_write(site, m):
    m.Slot.objects.bulk_create([m.Slot(id=1, position=1), m.Slot(id=2, position=2)])
    mistake = site.run(lambda: m.Slot.objects.update(position=F("position") + 10))
    with pytest.raises(IntegrityError):
        m.Slot.objects.filter(id__in=[1, 2]).update(position=5)
    assert site.undo(mistake) == Counts(revert=2)


def test_a_changed_key_returns_only_if_the_row_is_as_it_was_left(site, m):
    teams = m.Team.objects
    teams.bulk_create(m.Team(slug=slug) for slug in "abc")
    mistake = site.sql(*["UPDATE desk_team SET slug = slug || '!'"] * 2)
    site.run(lambda: teams.filter(slug="b!!").update(motto="new"))
    site.run(teams.filter(slug="c!!").delete)
    site.undo(mistake, skip=True)
    assert sorted(teams.values_list("slug", flat=True)) == ["a", "b!!"]


def test_a_later_write_to_a_replacement_is_not_merged_into_the_replaced_row(site, m):
    teams = m.Team.objects
    teams.create(slug="a", code="x", motto="old")
    mistake = site.run(teams.all().delete, lambda: teams.create(slug="a", code="x", motto="new"))
    site.run(lambda: teams.update(code="y"))
    assert site.conflicts(mistake) == [("team", "a", "changed")]


def test_an_inserted_row_whose_key_was_changed_is_a_conflict(site, m):
    mistake = site.run(lambda: m.Team.objects.create(slug="a"))
    site.run(lambda: m.Team.objects.update(slug="b"))
    assert site.conflicts(mistake) == [("team", "a", "changed")]


def move(*pairs):
    return [f"UPDATE desk_slot SET position = {to} WHERE id = {key}" for key, to in pairs]


@in_both_modes
def test_two_swaps_through_the_same_temporary_value_are_undone(site, m, block):
    m.Slot.objects.bulk_create(m.Slot(id=key, position=key) for key in range(1, 5))
    before = dump()
    with site.request(), block():
        for statement in move((1, 0), (2, 1), (1, 2), (3, 0), (4, 3), (3, 4)):
            query(statement)
    site.undo(site.last)
    assert dump() == before


def test_a_swap_is_undone_although_its_temporary_value_was_taken(site, m):
    comments = m.Comment.objects
    ticket = m.Ticket.objects.create()
    comments.bulk_create(m.Comment(id=key, token=key, ticket=ticket) for key in (1, 2))
    with site.request():
        for key, token in [(1, 3), (2, 1), (1, 2)]:
            comments.filter(id=key).update(token=token)
    mistake = site.last
    site.run(lambda: comments.create(id=3, token=3, ticket=ticket))
    site.undo(mistake)
    assert dict(comments.values_list("id", "token")) == {1: 1, 2: 2, 3: 3}


def test_a_blocked_row_blocks_the_rows_that_need_its_value(site, m):
    m.Slot.objects.bulk_create(m.Slot(id=key, position=key) for key in range(1, 51))
    mistake = site.sql(*move(*[(key, key + 1) for key in range(50, 0, -1)]))
    site.run(lambda: m.Slot.objects.create(id=99, position=1))
    assert site.undo(mistake, skip=True) == Counts(left=50)


def test_the_digest_changes_only_with_what_would_be_written(site, tickets):
    mistake = site.run(lambda: save(tickets, status="closed"))
    with plan_undo([mistake]) as plan:
        digest = plan.digest
        site.run(lambda: save(tickets, title="new"), tickets.create)
        plan.catch_up()
        assert plan.digest == digest
        site.run(lambda: save(tickets, status="solved"))
        plan.catch_up()
        assert plan.digest != digest
