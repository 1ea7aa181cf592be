"""An undo never breaks a tree, and never puts a node under another parent."""

from __future__ import annotations

import pytest

from raftdjango.ops.undo.plan import plan_undo
from raftdjango.ops.undo.rows import Counts
from tests.raftdjango.ops.undo.site import dump, uses_desk

pytestmark = [pytest.mark.extended, uses_desk]


class Tree:
    """The root has the sections "public" and "members", which have two pages each."""

    def __init__(self, model):
        self.nodes = model.objects
        self.nodes.add_root({"name": "root"})
        for section in ("public", "members"):
            self.add("root", section)
            self.add(section, f"{section} 1")
            self.add(section, f"{section} 2")

    def __getitem__(self, name):
        return self.nodes.get(name=name)

    def add(self, parent, name):
        self.nodes.add_child(self[parent], {"name": name})

    def move(self, name, position, target):
        self.nodes.move(self[name], self[target], position)


@pytest.fixture
def pages(site, m):
    return Tree(m.Page)


@pytest.fixture(params=["Page", "Category"])
def tree(site, m, request):
    return Tree(getattr(m, request.param))


@pytest.mark.parametrize(
    "mistake",
    [
        pytest.param(lambda tree: tree["members"].delete(), id="delete"),
        pytest.param(lambda tree: tree.add("public", "new"), id="add"),
        pytest.param(lambda tree: tree.move("members", "left", "public"), id="reorder"),
        pytest.param(lambda tree: tree.move("members", "first-child", "public"), id="move"),
    ],
)
def test_a_structural_change_is_undone(site, tree, mistake):
    before = dump()
    site.undo(site.run(lambda: mistake(tree)))
    assert dump() == before


def test_a_private_page_never_returns_under_the_public_section(site, tree):
    before = dump()
    mistake = site.run(tree["members 2"].delete)
    reordering = site.run(lambda: tree.move("members", "left", "public"))
    assert site.undo(mistake, skip=True).writes == 0
    site.undo(reordering)
    site.undo(mistake)
    assert dump() == before


def test_a_page_is_not_attached_to_the_page_that_has_taken_its_parents_path(site, pages):
    pages["public 2"].delete()
    mistake = site.run(pages["members 2"].delete)
    site.run(lambda: pages.move("members", "left", "public"))
    assert [reason for *_, reason in site.conflicts(mistake)] == ["parent_replaced", "depends"]


def test_a_taken_path_is_described_without_sql(site, pages):
    mistake = site.run(pages["members 2"].delete)
    site.run(lambda: pages.add("members", "new"))
    with plan_undo([mistake]) as plan:
        assert next(plan.conflicts()).detail == "its position in the tree is taken"


def test_a_later_child_keeps_a_move_from_being_undone(site, tree):
    mistake = site.run(lambda: tree.move("members", "first-child", "public"))
    site.run(lambda: tree.add("members 1", "new"))
    assert site.undo(mistake, skip=True).writes == 0


def test_a_later_edit_of_a_node_is_kept(site, tree):
    mistake = site.run(lambda: tree.move("members", "left", "public"))
    site.run(lambda: tree.nodes.filter(name="members").update(name="staff"))
    site.undo(mistake)
    assert [node.name for node in tree.nodes.filter(depth=2)] == ["public", "staff"]


def test_a_path_returns_despite_changes_elsewhere_in_its_tree(site, pages):
    mistake = site.run(pages["members 2"].delete)
    site.run(lambda: pages.add("public", "new"))
    assert site.undo(mistake) == Counts(restore=1, revert=1)


def test_a_later_sibling_is_counted_and_causes_no_conflict(site, m, pages):
    mistake = site.run(pages["public"].delete)
    addition = site.run(lambda: pages.add("root", "new"))
    assert site.undo(mistake) == Counts(restore=3, revert=1)
    undoing = site.last
    assert pages["root"].numchild == 3
    assert site.undo(mistake).writes == 0
    site.undo(addition)
    assert pages["root"].numchild == 2
    site.undo(undoing)
    assert pages["root"].numchild == 1
    site.undo(mistake)
    assert [node.name for node in pages.nodes.filter(depth=2)] == ["public", "members"]
    assert not any(m.Page.objects.find_problems())


def test_a_move_is_undone_although_both_parents_have_new_children(site, m, pages):
    mistake = site.run(lambda: pages.move("public 1", "last-child", "members"))
    site.run(lambda: pages.add("public", "new"), lambda: pages.add("members", "newer"))
    site.undo(mistake)
    assert pages["public 1"].path.startswith(pages["public"].path)
    assert not any(m.Page.objects.find_problems())


def test_a_later_sibling_is_a_conflict_if_the_tree_is_sorted(site, m):
    tree = Tree(m.SortedPage)
    mistake = site.run(tree["members"].delete)
    site.run(lambda: tree.add("root", "zoo"))
    assert site.undo(mistake, skip=True).writes == 0


def test_a_node_that_is_already_gone_keeps_the_count_of_children_right(site, pages):
    mistake = site.run(lambda: pages.add("public", "new"), lambda: pages["public 1"].delete())
    site.run(pages["new"].delete)
    assert [reason for *_, reason in site.conflicts(mistake)] == ["tree_changed"]


def test_nested_sets_allow_later_changes_only_in_other_trees(site, m):
    tree = Tree(m.Category)
    tree.nodes.add_root({"name": "second"})
    tree.nodes.add_root({"name": "third"})
    mistake = site.run(tree["third"].delete)
    site.run(lambda: tree.add("second", "new"))
    assert site.conflicts(mistake) == []
    site.run(lambda: tree.nodes.add_root({"name": "takes the number of the third"}))
    assert [reason for *_, reason in site.conflicts(mistake)] == ["tree_changed"]
