"""Trees are recognized by their classes, and a node never returns under another parent."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
from django.db import models
from django.test.utils import isolate_apps
from treebeard.mp_tree import MP_Node
from treebeard.ns_tree import NS_Node

from raftdjango.ops.missing_rows import trees
from tests.raftdjango.ops.missing_rows.store_database import APPS, Backup, dump, m, uses_store

__all__ = ["m"]

pytestmark = pytest.mark.extended


def test_only_the_table_with_the_structure_is_a_tree(monkeypatch: pytest.MonkeyPatch) -> None:
    class MPTTModel:
        __module__ = "mptt.models"
        _mptt_meta = SimpleNamespace(
            left_attr="low",
            right_attr="rght",
            level_attr="level",
            tree_id_attr="tree_id",
            parent_attr="parent",
        )

    def define(name, *bases, proxy=False, **attributes):
        meta = type("Meta", (), {"app_label": "store", "proxy": proxy})
        return type(name, bases, {"__module__": __name__, "Meta": meta, **attributes})

    with isolate_apps(*APPS) as apps:
        page = define("Page", MP_Node, steplen=2)
        define("Article", page)
        define("Draft", page, proxy=True)
        define("Category", NS_Node)
        numbers = {name: models.IntegerField() for name in ("low", "rght", "level", "tree_id")}
        parent = models.ForeignKey("self", models.CASCADE)
        define("Genre", MPTTModel, models.Model, parent=parent, **numbers)
        monkeypatch.setattr(trees, "apps", apps)
        found = trees.find_trees()

    assert {table: (tree.columns, tree.has_nested_sets) for table, tree in found.items()} == {
        "store_page": (("path", "depth", "numchild"), False),
        "store_category": (("tree_id", "lft", "rgt", "depth"), True),
        "store_genre": (("tree_id", "low", "rght", "level", "parent_id"), True),
    }


@uses_store
def test_a_node_returns_only_under_its_own_parent(m, tmp_path: Path) -> None:
    sections = m.Section.objects
    sections.bulk_create(
        m.Section(path=path, depth=len(path) // 4)
        for path in ("0001", "0002", "00010001", "000100010001")
    )
    then = Backup(tmp_path)
    sections.filter(depth__gt=1)._raw_delete("default")

    def swap():
        first, second = sections.order_by("path")
        for section, path in [(first, "0003"), (second, "0001"), (first, "0002")]:
            sections.filter(pk=section.pk).update(path=path)

    swap()
    assert then.restore("store.Section").rows == 0
    assert then.counts["store_section"] == (0, 0, 2)
    assert "Its parent in the tree has been moved" in then.conflicts[0]
    swap()
    assert then.restore("store.Section").rows == 2
    assert dump() == then.rows
