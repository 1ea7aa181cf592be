"""A row returns only to the parent that it had, and rows that need each other go together."""

from __future__ import annotations

import pytest
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.db import transaction

from raftdjango.backends.node_client.origins import originating
from raftdjango.formats.entries.origins import OriginKind
from raftdjango.ops.errors import UsageError
from raftdjango.ops.undo.plan import plan_undo
from raftdjango.ops.undo.rows import Counts
from tests.raftdjango.ops.undo.site import SOMEONE_ELSE, dump, query, uses_desk

pytestmark = [pytest.mark.extended, uses_desk]

CHILDREN = {
    "foreign key": lambda m, team: m.Ticket.objects.create(id=1, team=team),
    "to_field": lambda m, team: m.Ticket.objects.create(id=1, sponsor=team),
    "no constraint": lambda m, team: m.Watch.objects.create(id=1, team=team),
    "generic": lambda m, team: m.Note.objects.create(id=1, target=team),
    "other database": lambda m, team: m.Invoice.objects.create(id=1, team=team),
}
with_each_reference = pytest.mark.parametrize("add_child", CHILDREN.values(), ids=CHILDREN)


def register(m):
    return m.Team.objects.create(slug="a", code="x")


def reasons(site, change, **options):
    return [reason for *_, reason in site.conflicts(change, **options)]


def test_a_stranger_who_registers_the_slug_does_not_get_the_teams_tickets(site, m):
    m.Ticket.objects.create(id=1, team=register(m))
    mistake = site.run(m.Team.objects.all().delete)
    site.run(lambda: register(m))
    assert site.conflicts(mistake) == [("team", "a", "key_taken"), ("ticket", 1, "depends")]
    assert site.undo(mistake, skip=True) == Counts(left=2)
    site.run(m.Team.objects.all().delete)
    assert site.undo(mistake) == Counts(restore=2)


@with_each_reference
def test_a_child_returns_only_to_the_very_row_that_was_its_parent(site, m, add_child):
    mistake = site.run(add_child(m, register(m)).delete)
    site.run(lambda: m.Team.objects.update(motto="new"))
    assert reasons(site, mistake) == []
    deletion = site.run(m.Team.objects.all().delete)
    assert reasons(site, mistake) == ["parent_gone"]
    stranger = site.run(lambda: register(m))
    assert reasons(site, mistake) == ["parent_replaced"]
    site.undo(stranger)
    site.undo(deletion)
    assert site.undo(mistake) == Counts(restore=1)


@with_each_reference
def test_a_later_child_keeps_an_inserted_parent(site, m, add_child):
    mistake = site.run(lambda: register(m))
    later = site.run(lambda: add_child(m, m.Team.objects.get()))
    assert reasons(site, mistake) == ["referenced"]
    site.undo(later)
    assert site.undo(mistake) == Counts(remove=1)


@with_each_reference
def test_a_parent_and_its_child_go_and_return_together(site, m, add_child):
    mistake = site.run(lambda: add_child(m, register(m)))
    assert site.undo(mistake) == Counts(remove=2)
    assert site.undo(site.last) == Counts(restore=2)


def test_a_value_that_has_moved_to_another_row_is_another_parent(site, m):
    teams = m.Team.objects
    teams.create(slug="b")
    mistake = site.run(CHILDREN["to_field"](m, register(m)).delete)
    site.run(lambda: teams.filter(slug="a").update(code="y"))
    site.run(lambda: teams.filter(slug="b").update(code="x"))
    assert reasons(site, mistake) == ["parent_replaced"]
    site.run(lambda: teams.update(code=None), lambda: teams.filter(slug="a").update(code="x"))
    assert reasons(site, mistake) == []


@pytest.fixture
def handover(site, m):
    """A change that gives a team's code to another team, and moves a ticket to that team."""
    teams = m.Team.objects
    teams.create(slug="b", code="y")
    m.Ticket.objects.create(id=1, sponsor=register(m))
    with site.request(), transaction.atomic():
        m.Ticket.objects.update(sponsor="y")
        teams.filter(slug="a").update(code="z")
        teams.filter(slug="b").update(code="x")
        m.Ticket.objects.update(sponsor="x")
    return site.last


def test_a_child_that_got_another_parent_under_the_same_value_returns(site, m, handover):
    assert site.undo(handover) == Counts(revert=2)
    assert m.Ticket.objects.get().sponsor.slug == "a"


def test_a_value_stays_if_the_earlier_parent_of_its_child_cannot_take_it(site, m, handover):
    site.run(lambda: m.Team.objects.filter(slug="a").update(code="w"))
    assert site.undo(handover, skip=True) == Counts(left=2)


def test_a_value_stays_if_a_later_write_has_confirmed_the_reference(site, m, handover):
    site.run(lambda: m.Ticket.objects.update(sponsor="x"))
    assert sorted(reasons(site, handover)) == ["constraint", "referenced"]


def test_a_dangling_reference_returns_unless_it_would_get_a_parent(site, m):
    mistake = site.run(m.Watch.objects.create(team_id="a").delete)
    assert reasons(site, mistake) == []
    site.run(lambda: register(m))
    assert reasons(site, mistake) == ["parent_replaced"]


def test_a_dangling_reference_returns_only_if_its_new_parent_goes(site, m):
    watch = m.Watch.objects.create(team_id="a")
    before = dump()
    mistake = site.run(watch.delete, lambda: register(m))
    blocker = site.run(lambda: m.Ticket.objects.create(team_id="a"))
    assert sorted(reasons(site, mistake)) == ["depends", "referenced"]
    site.undo(blocker)
    site.undo(mistake)
    assert dump() == before


@pytest.mark.parametrize("kind", ["no constraint", "generic", "other database"])
def test_a_reference_that_dangled_before_the_change_may_dangle_again(site, m, kind):
    CHILDREN[kind](m, register(m))
    deletion = site.run(m.Team.objects.all().delete)
    assert site.undo(site.run(lambda: register(m))) == Counts(remove=1)
    assert site.undo(deletion) == Counts(restore=1)
    assert site.undo(site.last) == Counts(remove=1)


@pytest.mark.parametrize("kind", ["no constraint", "generic", "other database"])
def test_an_orphan_returns_although_the_change_had_first_given_it_a_parent(site, m, kind):
    orphan = CHILDREN[kind](m, register(m))
    site.run(m.Team.objects.all().delete)
    mistake = site.run(lambda: register(m), orphan.delete)
    assert site.undo(mistake) == Counts(restore=1, remove=1)
    assert site.undo(site.last) == Counts(restore=1, remove=1)


@pytest.mark.parametrize("kind", ["no constraint", "generic", "other database"])
def test_a_child_that_someone_added_to_the_changes_parent_does_not_become_an_orphan(site, m, kind):
    def add_child():
        with originating(OriginKind.REQUEST, SOMEONE_ELSE):
            return CHILDREN[kind](m, m.Team.objects.get())

    mistake = site.run(lambda: register(m), lambda: add_child().delete())
    assert reasons(site, mistake) == ["parent_gone"]


def test_a_returning_row_does_not_adopt_the_orphan_of_a_stranger(site, m):
    mistake = site.run(register(m).delete)
    site.run(lambda: m.Watch.objects.create(team=register(m)), m.Team.objects.all().delete)
    assert reasons(site, mistake) == ["referenced"]


def test_a_parent_that_was_deleted_before_its_child_returns_with_it(site, m):
    m.Watch.objects.create(team=register(m))
    before = dump()
    site.undo(site.run(m.Team.objects.all().delete, m.Watch.objects.all().delete))
    assert dump() == before


def test_a_row_without_one_of_its_children_is_incomplete(site, m):
    ticket = m.Ticket.objects.create(team=register(m))
    ticket.tags.set([m.Tag.objects.create(id=1), m.Tag.objects.create(id=2)])
    mistake = site.run(m.Team.objects.all().delete)
    site.run(m.Tag.objects.filter(id=1).delete)
    assert site.undo(mistake, skip=True) == Counts(restore=3, left=1, incomplete=2)
    assert list(m.Ticket.objects.values_list("tags", flat=True)) == [2]


def test_a_replaced_row_without_one_of_its_children_is_incomplete(site, m):
    m.Ticket.objects.create(id=1, team=register(m))
    mistake = site.run(m.Team.objects.all().delete, lambda: m.Team.objects.create(slug="a"))
    site.run(lambda: m.Ticket.objects.create(id=1))
    assert site.undo(mistake, skip=True) == Counts(revert=1, left=1, incomplete=1)


def test_an_inserted_row_that_stays_keeps_its_parent_and_its_children(site, m):
    with site.request():
        m.Comment.objects.create(ticket=m.Ticket.objects.create(team=register(m)))
        m.Tag.objects.create()
    mistake = site.last
    site.run(lambda: m.Ticket.objects.update(status="paid"))
    assert site.undo(mistake, skip=True) == Counts(remove=1, left=3)


def test_a_conflict_spreads_along_a_long_chain(site, m):
    ticket = m.Ticket.objects.create()
    m.Comment.objects.bulk_create(
        m.Comment(id=key, ticket=ticket, reply_to_id=key - 1 or None) for key in range(1, 2001)
    )
    mistake = site.sql("DELETE FROM desk_comment")
    site.run(lambda: m.Comment.objects.create(id=2, ticket=ticket))
    assert site.undo(mistake, skip=True) == Counts(restore=1, left=1999, incomplete=1)


def test_the_tables_of_one_object_go_together(site, m):
    incidents = m.Incident.objects
    incidents.create(id=1)
    incidents.create(id=2)
    mistake = site.run(lambda: incidents.update(status="closed", severity=0))
    site.run(lambda: incidents.filter(id=1).update(severity=5))
    site.undo(mistake, skip=True)
    assert list(incidents.values_list("status", "severity")) == [("closed", 5), ("open", 1)]


def test_a_model_brings_its_inherited_tables_links_and_children(site, m):
    tag = m.Tag.objects.create()
    for ticket in (m.Incident.objects.create(id=1), m.Ticket.objects.create(id=2)):
        ticket.tags.add(tag)
        m.Comment.objects.create(ticket=ticket)
    register(m)
    before = dump()
    mistake = site.run(m.Ticket.objects.all().delete, m.Team.objects.all().delete)
    assert site.undo(mistake, models=("desk.Incident",)) == Counts(restore=4)
    assert site.undo(mistake, models=("desk_ticket",)) == Counts(restore=3)
    assert site.undo(mistake) == Counts(restore=1)
    assert dump() == before


def test_a_subclass_selects_the_updates_of_its_inherited_columns(site, m):
    m.Incident.objects.create(id=1)
    m.Ticket.objects.create(id=2)
    tag = m.Tag.objects.create()
    mistake = site.run(lambda: m.Ticket.objects.update(price=0), lambda: tag.ticket_set.add(1, 2))
    assert site.undo(mistake, models=("desk.Incident",)) == Counts(revert=1, remove=1)
    assert dict(m.Ticket.objects.values_list("id", "price")) == {1: 10, 2: 0}


def test_a_child_does_not_return_without_its_parents_model(site, m):
    m.Ticket.objects.create(team=register(m))
    mistake = site.run(m.Team.objects.all().delete)
    assert reasons(site, mistake, models=("desk.Ticket",)) == ["not_selected"]
    assert reasons(site, mistake, models=("desk.Ticket", "desk.Team")) == []
    with pytest.raises(UsageError, match=r"no model or table 'desk\.Tikcet'"):
        site.conflicts(mistake, models=("desk.Tikcet",))


def test_inserted_children_can_go_without_their_parent(site, m):
    mistake = site.run(lambda: m.Ticket.objects.create(team=register(m)))
    assert site.undo(mistake, models=("desk.Ticket",)) == Counts(remove=1)


@pytest.fixture
def storage(site, settings):
    config = {"BACKEND": "raftdjango.storage.ReplicatedStorage", "OPTIONS": {"database": "default"}}
    settings.STORAGES = {**settings.STORAGES, "default": config}
    yield default_storage
    for suffix in ("", "_piece", "_unused"):
        query(f"DROP TABLE IF EXISTS raft_file{suffix}")


def test_the_sites_first_upload_goes_with_its_row(site, m, storage):
    mistake = site.run(lambda: m.Scan.objects.create(file=ContentFile(b"x", "a.txt")))
    assert site.undo(mistake, models=("desk.Scan",)) == Counts(remove=2)
    assert not storage.exists("a.txt")


def test_a_row_never_returns_with_the_file_of_a_stranger(site, m, storage):
    mistake = site.run(m.Scan.objects.create(file=ContentFile(b"mine", "a.txt")).delete)
    site.run(lambda: storage.delete("a.txt"), lambda: storage.save("a.txt", ContentFile(b"theirs")))
    assert reasons(site, mistake) == ["parent_replaced"]


with_nested_names = pytest.mark.parametrize(
    ("old", "new"), [("a/b", "a/b/c/d"), ("a/b/c/d", "a/b")]
)


@with_nested_names
def test_a_file_and_a_directory_never_share_a_name(site, m, storage, old, new):
    scan = m.Scan.objects.create(file=storage.save(old, ContentFile(b"mine")))
    mistake = site.run(scan.delete, lambda: storage.delete(old))
    for name in ("a/b.txt", "a/b0"):
        storage.save(name, ContentFile(b""))
    later = site.run(lambda: storage.save(new, ContentFile(b"theirs")))
    with plan_undo([mistake]) as plan:
        assert [(item.reason, item.later) for item in plan.conflicts()] == [
            ("constraint", later.id),
            ("depends", None),
        ]
    site.undo(later)
    assert site.undo(mistake) == Counts(restore=2)


@with_nested_names
def test_a_file_returns_if_the_undo_also_frees_its_path(site, storage, old, new):
    storage.save(old, ContentFile(b"old"))
    mistake = site.run(lambda: storage.delete(old), lambda: storage.save(new, ContentFile(b"new")))
    assert site.undo(mistake) == Counts(restore=1, remove=1)


def test_a_name_that_the_change_gave_to_another_file_goes_with_both_rows(site, m, storage):
    scan = m.Scan.objects.create(file=ContentFile(b"old", "a.txt"))
    with site.request():
        storage.delete("a.txt")
        scan.delete()
        m.Scan.objects.create(id=99, file=ContentFile(b"new", "a.txt"))
    mistake = site.last
    copying = site.run(lambda: m.Scan.objects.create(file="a.txt"))
    assert reasons(site, mistake) == ["referenced", "depends"]
    site.undo(copying)
    assert site.undo(mistake) == Counts(restore=1, revert=1, remove=1)
    with m.Scan.objects.get().file.open() as file:
        assert file.read() == b"old"


def test_a_parent_that_was_replaced_in_a_transaction_keeps_its_children(site, m):
    m.Ticket.objects.create(team=register(m))
    before = dump()
    with site.request(), transaction.atomic():
        query("DELETE FROM desk_team")
        m.Team.objects.create(slug="a", motto="new")
    site.undo(site.last)
    assert dump() == before


def test_a_child_that_the_change_moved_to_the_replacement_returns_to_its_parent(site, m):
    m.Ticket.objects.create(sponsor=register(m))
    before = dump()
    with site.request():
        m.Team.objects.all().delete()
        m.Ticket.objects.update(sponsor=m.Team.objects.create(slug="a", code="x", motto="new"))
    site.undo(site.last)
    assert dump() == before


def test_the_purged_chunks_of_a_deleted_file_are_kept(site, m, storage):
    storage.save("a.txt", ContentFile(b"mine"))
    mistake = site.run(lambda: storage.delete("a.txt"))
    site.sql("DELETE FROM raft_file_piece")
    with plan_undo([mistake]) as plan:
        (row,) = plan.rows()
        assert list(plan.chunks("default", row.before["content"])) == [(0, b"mine")]
