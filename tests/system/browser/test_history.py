"""Browser tests of the admin's history page, on a real cluster with an archive.

The site has `ATOMIC_REQUESTS` and a strict content security policy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import urlsplit

import pytest

from tests.support.waiting import wait_until
from tests.system.browser.site.cluster import Sites

pytestmark = [pytest.mark.cluster, pytest.mark.needs("chromium")]

HISTORY = "/admin/raftdjango/history/"
ACCOUNTS = "/admin/project/account/"
PHONE = {"width": 360, "height": 780}
DESK = {"width": 1280, "height": 900}
MARKUP = '<img src=x onerror="document.title=1"></td><script>document.title=2</script>'
PERMISSIONS = {
    "viewer": ["view_history", "view_account"],
    "clerk": ["view_history", "undo_history", "view_account", "view_note"],
    "editor": ["view_history", "undo_history", "change_account"],
}
SET_UP = f"""
from django.contrib.auth.models import Permission, User
for name, codenames in {PERMISSIONS}.items():
    user = User.objects.create_user(name, password="secret", is_staff=True)
    user.user_permissions.set(Permission.objects.filter(codename__in=codenames))
"""


class Site(Sites):
    def url(self, path: str, name: str = "n1") -> str:
        return f"http://127.0.0.1:{self.ports[name]}{path}"

    def run(self, code: str) -> str:
        """Run code in a process of its own, whose writes are one change."""
        imports = "from tests.support.project.models import *"
        done = self.manage("n1", "shell", "--verbosity=0", "--command", f"{imports}\n{code}")
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def balances(self, prefix: str) -> str:
        accounts = f"Account.objects.filter(name__startswith={prefix!r}).order_by('pk')"
        return self.run(f"print(*(account.balance for account in {accounts}))")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    archive = tmp_path_factory.mktemp("archive")
    with Site(tmp_path_factory.mktemp("sites"), ARCHIVE=str(archive)) as site:
        site.begin()
        site.run(SET_UP)
        yield site


@pytest.fixture
def log_in(site: Site, new_page: Callable[..., Any]) -> Callable[..., Any]:
    def logged_in(username: str, **options: Any) -> Any:
        page = new_page(**options)
        page.goto(site.url("/admin/"))
        page.fill("[name=username]", username)
        page.fill("[name=password]", "secret")
        page.click("[type=submit]")
        page.wait_for_selector("#user-tools")
        return page

    return logged_in


@pytest.fixture
def look(picture: Callable[..., None]) -> Callable[[Any, str], None]:
    """A function that asserts that a page fits on a phone and on a desktop screen."""

    def looked(page: Any, name: str) -> None:
        for size, scheme in ((PHONE, "dark"), (DESK, "light")):
            page.set_viewport_size(size)
            page.emulate_media(color_scheme=scheme)
            picture(page, f"history-{name}-{size['width']}")
            outside = page.evaluate(
                """[...document.querySelectorAll(".raft-history *")]
                .filter(each => each.checkVisibility())
                .filter(each => each.getBoundingClientRect().right > innerWidth)
                .map(each => each.outerHTML.slice(0, 80))"""
            )
            assert outside == []

    return looked


def act(site: Site, page: Any, action: str, *names: str) -> None:
    """Run an action of the accounts' changelist."""
    page.goto(site.url(ACCOUNTS))
    for name in names:
        page.locator("#result_list tr", has_text=name).locator("input").check()
    page.select_option("[name=action]", action)
    page.click("button[name=index]")
    if action == "delete_selected":
        page.click("#content [type=submit]")
    page.wait_for_selector("#result_list, .messagelist")


def open_change(site: Site, page: Any, text: str) -> None:
    """Open the newest change with this description, and wait for its preview."""
    link = page.locator(".raft-changes a", has_text=text).first
    wait_until(lambda: page.goto(site.url(HISTORY)) and link.count(), f"{text!r} in the history")
    link.click()
    await_job(page, "This preview was made")


def await_job(page: Any, expected: str) -> None:
    """Wait until a preview or an undo has ended, and check the page that follows."""
    page.wait_for_selector(".raft-history:not(:has(progress, .raft-filters))")
    assert expected in text(page)


def confirm(page: Any, expected: str) -> None:
    with page.expect_navigation():
        page.click(".raft-undo [type=submit]")
    await_job(page, expected)


def text(page: Any) -> str:
    return str(page.inner_text("#content"))


def test_a_deletion_is_undone_on_another_machine_and_the_undo_is_undone(site, log_in, look):
    site.run(
        "account = Account.objects.create(name='<b>acme</b>', balance=7)\n"
        f"account.note_set.create(text={MARKUP!r})\n"
        "account.note_set.create(text='x' * 5000)"
    )
    page = log_in("olivia")
    logged_undos = page.locator("#recent-actions-module a", has_text="Undo of change")
    earlier_undos = logged_undos.count()
    act(site, page, "delete_selected", "acme")
    open_change(site, page, "2 notes deleted, 1 account deleted")
    assert MARKUP in text(page)
    assert "<b>acme</b>" in text(page)
    assert page.locator(".raft-history :is(img, script, b)").count() == 0
    look(page, "deletion")

    page.goto(site.url(urlsplit(page.url).path, "n2"))
    form = dict(page.evaluate("[...new FormData(document.querySelector('.raft-undo form'))]"))
    for name in ("n2", "n3"):  # A double click, behind a load balancer.
        assert page.request.post(site.url(urlsplit(page.url).path, name), form=form).ok
    page.reload()
    await_job(page, "3 rows were undone.")
    look(page, "result")
    assert site.balances("<b>") == "7"
    result_url = page.url

    page.goto(site.url("/admin/"))
    assert logged_undos.count() == earlier_undos + 1
    page.goto(site.url(f"{HISTORY}?user=olivia"))
    newest, deletion = page.locator(".raft-changes tbody tr").all_inner_texts()[:2]
    assert "undo of" in newest
    assert "undone" in deletion
    look(page, "list")

    page.goto(result_url)
    page.click("text=Undo this undo")
    await_job(page, "delete 2 notes")
    confirm(page, "3 rows were undone.")
    assert site.balances("<b>") == ""


def test_a_late_conflict_needs_a_new_and_deliberate_confirmation_without_javascript(
    site, log_in, look
):
    site.run("for n in (1, 2, 3): Account.objects.create(name=f'late {n}', balance=n)")
    page = log_in("olivia", java_script_enabled=False)
    act(site, page, "empty", "late 1", "late 2", "late 3")
    open_change(site, page, "3 accounts updated")
    site.run("Account.objects.filter(name='late 2').update(balance=50)")
    confirm(page, "the data has changed since your preview")
    assert site.balances("late") == "0 50 0"
    assert "has changed balance" in page.inner_text(".raft-conflicts")
    assert page.locator(".raft-conflicts a", has_text="See change").count() == 1
    assert "Now: 50" in text(page)
    look(page, "conflict")

    page.check("[name=skip_conflicts]")
    confirm(page, "The change was partly undone")
    assert site.balances("late") == "1 50 3"


def test_each_permission_shows_and_allows_only_its_part(site, log_in):
    site.run("Account.objects.create(name='shared', balance=5).note_set.create(text='private')")
    site.run("Account.objects.filter(name='shared').update(balance=6)")

    viewer = log_in("viewer")
    open_change(site, viewer, "1 account added")
    assert "do not have permission to undo" in text(viewer)
    assert "shared" in text(viewer)
    assert "note" not in text(viewer).lower()
    viewer.goto(site.url(HISTORY))
    assert not {"note", "notes", "user", "users"} & set(
        viewer.inner_text("tbody >> nth=-1").split()
    )

    clerk = log_in("clerk")
    open_change(site, clerk, "1 account updated")
    assert "you may not change accounts" in text(clerk)

    editor = log_in("editor")
    open_change(site, editor, "1 account added")
    assert "you may not view all of it" in text(editor)
    open_change(site, editor, "1 account updated")
    confirm(editor, "1 row was undone.")
    assert site.balances("shared") == "5"
