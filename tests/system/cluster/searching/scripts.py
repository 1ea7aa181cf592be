"""Scripts that write and search pages."""

from __future__ import annotations

from django.core.management import call_command
from django.db import connection

from tests.system.cluster.searching.models import Edit, Page


def migrate() -> None:
    call_command("migrate", run_syncdb=True, verbosity=0)


def write(prefix: str, count: int) -> None:
    """Create and rename `count` pages, and delete the first page."""
    for n in range(count):
        page = Page.objects.create(title=f"{prefix} draft {n}")
        page.title = f"{prefix} final {n}"
        page.save(update_fields=["title"])
    Page.objects.filter(title=f"{prefix} final 0").delete()


def search(words: str) -> list[str]:
    """Return the matching titles, best match first."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT title FROM search WHERE search MATCH %s ORDER BY rank, title", [words]
        )
        return [title for (title,) in cursor.fetchall()]


def check_index() -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO search (search) VALUES ('integrity-check')")


def edits() -> list[str]:
    return list(Edit.objects.order_by("title").values_list("title", flat=True))


def never_edited() -> int:
    return Page.objects.filter(edited_at="never").count()
