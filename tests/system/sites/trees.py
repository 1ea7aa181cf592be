"""django-mptt users who add and move the nodes of shared trees in the admin."""

from __future__ import annotations

import random
import sqlite3
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from tests.system.sites.site import Site
from tests.system.sites.user import Failed, User

GENRES = "/admin/project/genre/"


class Trees(Site):
    name = "django-mptt"
    requests_per_visit = 5

    def __init__(self, number: int, visits: int, database: sqlite3.Connection) -> None:
        super().__init__(number, visits, database)
        self.known: list[int] = []
        """The tree nodes of all users. Each node is moved only by the user who created it."""

    def visit(self, user: User, number: int) -> None:
        user.log_in()
        name = f"r{self.round}u{user.number}v{number}"
        choose = random.Random(name).choice
        root = self.add(user, f"{name}a", None)
        child = self.add(user, f"{name}b", choose(self.known))
        self.add(user, f"{name}c", self.known[0])
        self.move(user, f"{name}b", child, choose(self.known))
        # Giving a root a parent moves its whole tree, and renumbers other trees.
        self.move(user, f"{name}a", root, choose(self.known))

    def add(self, user: User, name: str, parent: int | None) -> int:
        with user.changing(name, (parent,)):
            form = {"name": name, "parent": parent or "", "_continue": "1"}
            key = int(user.post(f"{GENRES}add/", form).headers["Location"].split("/")[-3])
        self.known.append(key)
        return key

    def move(self, user: User, name: str, node: int, parent: int) -> None:
        form = {"cmd": "move_node", "position": "last-child", "cut_item": node, "pasted_on": parent}
        with user.changing(name, (parent,)) as change:
            answer = user.post(GENRES, form, (200,)).text
            if answer == "FAIL, invalid move.":  # The node would be its own ancestor.
                change.clear()
            elif answer != "OK, moved.":
                raise Failed(f"moving {name}: {answer}")

    def things(self) -> list[tuple[str, Any]]:
        sql = "SELECT name, parent_id FROM project_genre WHERE name LIKE ?"
        return [(row[0], row[1:]) for row in self.rows(sql, f"r{self.round}u%")]

    def broken(self, *, raced: bool, undisturbed: bool) -> Iterator[str]:
        yield from self.none(
            "roots have one tree id",
            "SELECT tree_id FROM project_genre WHERE parent_id IS NULL GROUP BY 1 HAVING count(*) > 1",
        )
        sql = "SELECT id, parent_id, tree_id, level, lft, rght FROM project_genre ORDER BY lft"
        stored = {}
        children = defaultdict(list)
        right = {}
        for node, parent, *place in self.rows(sql):
            stored[node] = place
            children[parent].append(node)

        def number(node: int, tree: int, level: int, left: int) -> int:
            border = left + 1
            for child in children[node]:
                border = number(child, tree, level + 1, border) + 1
            right[node] = [tree, level, left, border]
            return border

        for root in children[None]:
            number(root, stored[root][0], 0, 1)
        if wrong := [node for node in stored if stored[node] != right.get(node)]:
            yield f"{len(wrong)} of {len(stored)} nodes are not where their parents say"
