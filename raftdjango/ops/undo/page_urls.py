"""Checks the URLs of Wagtail's pages after a trial, because no constraint protects them.

Wagtail cannot serve a page whose sibling has the same slug. It also copies each page's URL into
the `url_path` of all descendants, so a page would keep a dead URL if it missed a parent's renaming.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.formats.sql.quoting import quote
from raftdjango.ops.undo.rows import Conflict, Reason, RowId

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.ops.missing_rows.trees import Tree
    from raftdjango.ops.undo.store import Item, Store
    from raftdjango.ops.undo.undone import EffectiveWrites

_COLUMNS = ("path", "slug", "url_path")
# Each character of a materialized path sorts before the tilde.
_SAME_SLUG = "path > :parent AND path < :parent || '~' AND depth = :depth AND slug = :slug"
_STALE_PARENT = "path = :parent AND instr(:url_path, url_path) != 1"
_STALE_CHILD = (
    "path > :path AND path < :path || '~' AND depth = :depth + 1"
    " AND instr(url_path, :url_path) != 1"
)


def find_url_conflicts(writes: EffectiveWrites, store: Store) -> list[tuple[int, Conflict]]:
    """Return the numbers and conflicts of the plan's pages, which the copy must already have."""
    trees = {table: tree for table, tree in writes.trees.items() if tree.has_wagtail_urls}
    items = store.items_to_write(writes.journal.alias) if trees else ()
    return [
        (item.number, conflict)
        for item in items
        if item.row.id.table in trees and item.target and item.alters(_COLUMNS)
        for conflict in _conflicts(writes, trees[item.row.id.table], item)
    ]


def _conflicts(writes: EffectiveWrites, tree: Tree, item: Item) -> Iterator[Conflict]:
    page = item.target
    assert page
    journal = writes.journal
    key = ", ".join(map(quote, journal.tables[tree.table].key_names))
    select = f"SELECT {key} FROM main.{quote(tree.table)} WHERE path != :path"
    parameters = page | {"parent": page["path"][: -tree.step_length]}
    for condition, detail in (
        (_SAME_SLUG, gettext("another page has its URL")),
        (_STALE_PARENT, gettext("its parent has a different URL now")),
        (_STALE_CHILD, gettext("a child page would keep an outdated URL")),
    ):
        for other in journal.copy.execute(f"{select} AND {condition}", parameters).fetchall():
            # Without a later write, the URLs were already like this before the change.
            if later := writes.last_writer(tree.table, other, ("slug", "url_path")):
                rival = RowId(journal.alias, tree.table, other)
                yield Conflict(item.row.id, Reason.CONSTRAINT, ("url_path",), rival, later, detail)
                return
