"""Wagtail editors who use the admin to publish, edit, rename and delete sibling pages."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from typing import Any

from tests.system.sites.site import Site
from tests.system.sites.user import Failed, User

PUBLISH = {"action-publish": "1", "comments-TOTAL_FORMS": 0, "comments-INITIAL_FORMS": 0}


class Pages(Site):
    name = "Wagtail"
    requests_per_visit = 5
    # Wagtail chooses a page's path and slug outside a transaction, so they may be taken meanwhile.
    own_races = ("Page with this Path already exists", "is already in use within the parent page")

    @cached_property
    def parent(self) -> int:
        return self.rows("SELECT id FROM wagtailcore_page WHERE slug = ?", self.slug)[0][0]

    @property
    def slug(self) -> str:
        return f"round-{self.round}"

    def visit(self, user: User, number: int) -> None:
        user.log_in()
        title = f"r{self.round}u{user.number}v{number}"
        form = {**PUBLISH, "title": title, "slug": title, "body": "draft"}
        with user.changing(title, (title, "draft")):
            user.post(f"/cms/pages/add/project/article/{self.parent}/", form)
        found = user.get(f"/cms/api/main/pages/?child_of={self.parent}&slug={title}").json()
        if len(found["items"]) != 1:
            raise Failed(f"{title} is listed {len(found['items'])} times")
        page = f"/cms/pages/{found['items'][0]['id']}"
        with user.changing(title, (title, "final")):
            user.post(f"{page}/edit/", form | {"body": "final"})
        if "final" not in user.get(f"/{self.slug}/{title}/").text:
            raise Failed(f"{title} is served without its last edit")

        # All editors want the same slug.
        slug = f"news-{number}"
        with user.changing(title, (slug, "final")) as change:
            answer = user.post(f"{page}/edit/", form | {"body": "final", "slug": slug}, (200, 302))
            if answer.status_code == 200:
                if "already in use" not in answer.text:
                    raise Failed(f"the new slug of {title} is rejected for another reason")
                change.clear()
        if (user.number + number) % 3 == 0:
            with user.changing(title, None):
                user.post(f"{page}/delete/", {})

    def things(self) -> list[tuple[str, Any]]:
        sql = """SELECT title, slug, body FROM wagtailcore_page
                 LEFT JOIN project_article ON page_ptr_id = id WHERE title LIKE ? AND live"""
        return [(row[0], row[1:]) for row in self.rows(sql, f"r{self.round}u%")]

    def broken(self, *, raced: bool, undisturbed: bool) -> Iterator[str]:
        children = f"""wagtailcore_page p JOIN wagtailcore_page c
                       ON p.id = {self.parent} AND c.path LIKE p.path || '____'"""
        yield from self.none(
            "siblings have one slug",
            f"SELECT c.slug FROM {children} GROUP BY c.slug HAVING count(*) > 1",
        )
        yield from self.none(
            "pages do not match their place",
            f"""SELECT c.title FROM {children}
                WHERE c.depth != p.depth + 1 OR c.url_path != p.url_path || c.slug || '/'""",
        )
        # Wagtail counts a new child even if the child then loses the race for its tree path.
        if not raced:
            yield from self.none(
                "the parent miscounts its children",
                f"SELECT p.numchild, count(*) FROM {children} GROUP BY p.id HAVING p.numchild != count(*)",
            )
        if undisturbed:
            yield from self.none(
                "pages differ from their live revision",
                f"""SELECT c.title FROM {children} LEFT JOIN wagtailcore_revision r
                    ON r.id = c.live_revision_id AND r.object_id = CAST(c.id AS text)
                    WHERE json_extract(r.content, '$.slug') IS NOT c.slug""",
            )
            yield from self.none(
                "the search does not find pages by their last edit",
                f"""SELECT c.title FROM {children} WHERE NOT EXISTS (
                    SELECT 1 FROM wagtailsearch_indexentry_fts(c.title || ' final'))""",
            )
