"""An undo respects the rules that Wagtail keeps without constraints."""

from __future__ import annotations

import pytest

from raftdjango.ops.undo.rows import Counts
from tests.raftdjango.ops.undo.site import dump, query, uses_desk

pytestmark = [pytest.mark.extended, uses_desk]


class Pages:
    """The home page has the sections "blog" and "shop", and the blog has a post."""

    def __init__(self, model):
        self.nodes = model.objects
        self.nodes.add_root({"slug": "home", "url_path": "/home/"})
        self.add("home", "blog")
        self.add("home", "shop")
        self.add("blog", "post")

    def __getitem__(self, slug):
        return self.nodes.get(slug=slug)

    def add(self, parent, slug):
        url_path = f"{self[parent].url_path}{slug}/"
        self.nodes.add_child(self[parent], {"slug": slug, "url_path": url_path})

    def rename(self, old, new):
        for page in self.nodes.filter(path__startswith=self[old].path):
            page.slug = page.slug.replace(old, new)
            page.url_path = page.url_path.replace(old, new)
            page.save()


@pytest.fixture
def pages(site, m):
    return Pages(m.WagtailPage)


@pytest.mark.parametrize(
    ("mistake", "later"),
    [
        pytest.param(
            lambda pages: pages["blog"].delete(),
            lambda pages: pages.rename("shop", "blog"),
            id="a sibling has taken the slug",
        ),
        pytest.param(
            lambda pages: pages.rename("blog", "news"),
            lambda pages: pages.add("home", "blog"),
            id="a new page has the former slug",
        ),
        pytest.param(
            lambda pages: pages["post"].delete(),
            lambda pages: pages.rename("blog", "news"),
            id="the parent has another URL",
        ),
        pytest.param(
            lambda pages: pages.rename("blog", "news"),
            lambda pages: pages.add("news", "second"),
            id="a new child has the wrong URL",
        ),
    ],
)
def test_a_page_never_gets_a_duplicate_or_outdated_url(site, pages, mistake, later):
    before = dump()
    first = site.run(lambda: mistake(pages))
    second = site.run(lambda: later(pages))
    assert site.undo(first, skip=True).writes == 0
    site.undo(second)
    site.undo(first)
    assert dump() == before


def test_a_slug_may_be_in_use_under_another_parent(site, pages):
    mistake = site.run(pages["post"].delete)
    site.run(lambda: pages.add("shop", "post"))
    assert site.undo(mistake) == Counts(restore=1, revert=1)


def test_the_full_text_table_and_the_audit_log_are_left_alone(site, pages):
    query("CREATE VIRTUAL TABLE wagtailsearch_indexentry_fts USING fts5(title)")
    query("CREATE TABLE wagtailcore_pagelogentry (id INTEGER PRIMARY KEY)")
    try:
        query("INSERT INTO wagtailsearch_indexentry_fts VALUES ('post')")
        mistake = site.run(
            pages["post"].delete,
            lambda: query("DELETE FROM wagtailsearch_indexentry_fts"),
            lambda: query("INSERT INTO wagtailcore_pagelogentry VALUES (1)"),
        )
        assert site.undo(mistake) == Counts(restore=1, revert=1)
    finally:
        query("DROP TABLE wagtailsearch_indexentry_fts")
        query("DROP TABLE wagtailcore_pagelogentry")
