"""Recognizes the models whose columns encode a tree: those of django-treebeard and django-mptt.

Both packages are optional, so their classes are recognized by name and never imported. A tree that
only has a foreign key to the parent, such as treebeard's `AL_Node`, needs no special treatment.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from django.apps import apps

from raftdjango.formats.sql.schema import fold_case

if TYPE_CHECKING:
    from collections.abc import Iterable

_WAGTAIL_PAGES = ("wagtail.models.pages.AbstractPage", "wagtail.models.AbstractPage")


class Tree(NamedTuple):
    """A table that stores trees, either as materialized paths or as nested sets."""

    model: Any
    table: str
    """The case-folded name of the table."""
    columns: tuple[str, ...]
    """The columns that encode the structure."""
    root_column: str
    """The column that tells to which tree a node belongs: the path, or the tree id."""
    step_length: int
    """The number of characters for each level of a materialized path, or 0 for nested sets."""
    counters: tuple[str, ...] = ()
    """The columns that only count a node's children, so that writes to them add up."""
    has_wagtail_urls: bool = False
    """Whether the nodes are Wagtail's pages, which store their URLs in `url_path`."""

    @property
    def has_nested_sets(self) -> bool:
        """Whether the nodes are numbered, so that a node's position depends on all other nodes."""
        return not self.step_length


def find_trees() -> dict[str, Tree]:
    """Return the tables that store trees, keyed by case-folded name."""
    trees = filter(None, map(_tree_of, apps.get_models()))
    return {tree.table: tree for tree in trees}


def _tree_of(model: Any) -> Tree | None:
    bases = {f"{base.__module__}.{base.__name__}" for base in model.__mro__}
    if "treebeard.mp_tree.MP_Node" in bases:
        tree = _build_tree(model, "path", ["depth", "numchild"], model.steplen)
        return tree and tree._replace(
            # In a sorted tree, a later sibling also decides where a returning node belongs.
            counters=() if model.node_order_by else ("numchild",),
            has_wagtail_urls=not bases.isdisjoint(_WAGTAIL_PAGES),
        )
    if "treebeard.ns_tree.NS_Node" in bases:
        return _build_tree(model, "tree_id", ["lft", "rgt", "depth"])
    if "mptt.models.MPTTModel" in bases:
        meta = model._mptt_meta
        names = [meta.left_attr, meta.right_attr, meta.level_attr, meta.parent_attr]
        return _build_tree(model, meta.tree_id_attr, names)
    return None


def _build_tree(
    model: Any, root_name: str, other_names: Iterable[str], step_length: int = 0
) -> Tree | None:
    """Return None for a proxy or a subclass, whose structure is in another model's table."""
    columns = {field.name: field.column for field in model._meta.local_concrete_fields}
    if root_name not in columns:
        return None
    return Tree(
        model=model,
        table=fold_case(model._meta.db_table),
        columns=tuple(columns[name] for name in (root_name, *other_names) if name in columns),
        root_column=columns[root_name],
        step_length=step_length,
    )
