"""The history page with Django's client, on the test database and an archive of its writes."""

from __future__ import annotations

import html
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Group, Permission, User
from django.db.models import F
from django.test import Client
from django.utils.html import strip_tags

from raftdjango.admin.history import changelist, reports
from raftdjango.admin.history.jobs import Job
from raftdjango.backends.node_client.origins import originating
from raftdjango.formats.entries.origins import OriginKind
from raftdjango.models import UndoJob
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.history import finding
from raftdjango.ops.history.changes import ChangeId
from raftdjango.ops.undo import applying, plan
from tests.raftdjango.admin.history.threads import join_jobs
from tests.raftdjango.ops.undo import site as recording
from tests.raftdjango.ops.undo.site import Recorder

pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]

PAGE = "/admin/raftdjango/history/"
UNDO = ("view_history", "undo_history")


class Site:
    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self.last = 0
        """The id of the latest change."""

    @contextmanager
    def request(self, name: str = "POST edit/", user: object = "") -> Iterator[None]:
        first = len(self._recorder.entries)
        with originating(OriginKind.REQUEST, name, str(user)):
            yield
        self.last = self._recorder.entries[first:][-1].index

    def staff(self, *codenames: str, is_superuser: bool = False) -> Staff:
        user = User.objects.create(
            username=f"staff{User.objects.count()}", is_staff=True, is_superuser=is_superuser
        )
        user.user_permissions.set(Permission.objects.filter(codename__in=codenames))
        return Staff(user, self._recorder)


class Staff:
    """A user with a browser."""

    def __init__(self, user: User, recorder: Recorder) -> None:
        self.user = user
        self.client = Client()
        self.client.force_login(user)
        self._recorder = recorder
        self.url = ""
        self.response: Any = None

    def get(self, url: str, **query: object) -> str:
        self._recorder.timeline()
        self.response = self.client.get(url, query)
        return self.text()

    def text(self) -> str:
        """Return the text of the page, without the admin's header and sidebar."""
        content = self.response.content.decode().rpartition('id="content-main"')[2]
        return " ".join(html.unescape(strip_tags(content)).split())

    def preview(self, change_id: object) -> str:
        self.get(f"{PAGE}{change_id}/")
        self.url = self.response.url
        join_jobs()
        return self.get(self.url)

    def digest(self) -> str:
        job = Job(self.url.split("/")[-2])
        assert job.load()
        return job.report["preview"]["digest"]

    def confirm(self, **answers: str) -> str:
        self.response = self.client.post(self.url, {"digest": self.digest(), **answers})
        join_jobs()
        return self.get(self.url) if self.response.status_code == 302 else self.text()


@pytest.fixture
def site(tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Site:
    settings.TIME_ZONE = "UTC"
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path / "raft", "ARCHIVE": str(tmp_path)}
    (tmp_path / "raft" / "default").mkdir(parents=True)
    recorder = Recorder("default", tmp_path)
    monkeypatch.setattr(recorder.applier, "apply_batch", recorder.apply_batch)
    for module in (changelist, finding):
        monkeypatch.setattr(module, "archived_aliases", lambda *source: ["default"])
    for module in (finding, plan):
        monkeypatch.setattr(module, "current_timeline", lambda *arguments: recorder.timeline())
    monkeypatch.setattr(
        applying,
        "recent_entries",
        lambda alias, after: [entry for entry in recorder.entries if entry.index > after],
    )
    return Site(recorder)


@pytest.fixture
def boss(site: Site) -> Staff:
    return site.staff(is_superuser=True)


def rename(site: Site, old: str, new: str) -> int:
    with site.request():
        Group.objects.filter(name=old).update(name=new)
    return site.last


@pytest.fixture
def renamed(site: Site) -> int:
    Group.objects.create(name="before")
    return rename(site, "before", "after")


def names() -> list[str]:
    return list(Group.objects.order_by("pk").values_list("name", flat=True))


def test_without_an_archive_the_page_says_how_to_get_one(admin_client):
    for url in (PAGE, f"{PAGE}7/"):
        assert "because it has no archive" in admin_client.get(url).content.decode()


def test_every_url_needs_the_permission_to_view_the_history(site):
    staff = site.staff("view_group", "undo_history")
    for url in (PAGE, f"{PAGE}7/", f"{PAGE}7/key/"):
        assert staff.client.get(url).status_code == 403
    assert not UndoJob.objects.exists()


def test_the_list_filters_sorts_and_pages(site, boss, monkeypatch):
    monkeypatch.setattr(changelist, "CHANGES_PER_PAGE", 2)
    for number, user in ((2, boss.user.pk), (4, ""), (3, "")):
        with site.request(f"POST make/{number}/", user):
            Group.objects.bulk_create(Group(name=f"{number} {n}") for n in range(number))

    def sizes(**query: object) -> str:
        return "".join(re.findall(r"(\d) groups added", boss.get(PAGE, view="make", **query)))

    assert sizes() == "34"
    assert "?view=make&amp;page=2" in boss.response.content.decode()
    assert sizes(page=2) == "2"
    assert sizes(order="size") == "43"
    assert sizes(user=boss.user.username) == "2"
    assert sizes(table="auth_user") == ""
    assert sizes(day="2001-01-01") == ""


@pytest.mark.parametrize(
    "query", [{"day": "0001-01-01"}, {"day": "9999-12-31"}, {"page": "-1"}, {"table": "x"}]
)
def test_an_invalid_filter_is_a_form_error(boss, query):
    boss.get(PAGE, **query)
    assert boss.response.context["filters"].errors


def test_hidden_models_affect_no_count_order_or_page(site):
    viewer = site.staff("view_history", "view_group")
    with site.request():
        Group.objects.create(name="one")
        User.objects.bulk_create(User(username=f"hidden{n}") for n in range(5))
    mixed = site.last
    with site.request():
        Group.objects.bulk_create([Group(name="two"), Group(name="three")])
    with site.request("POST secret/"):
        User.objects.create(username="hidden")

    text = viewer.get(PAGE, order="size")
    assert re.findall(r"\d+ \w+ added", text) == ["2 groups added", "1 group added"]
    assert "2 changes" in text
    assert "secret" not in text
    assert not re.search("users|hidden", viewer.preview(mixed))
    viewer.preview(site.last)
    assert viewer.response.status_code == 403


def test_a_preview_shows_values_as_the_admin_does(site, boss, settings):
    settings.TIME_ZONE = "Asia/Tokyo"
    user = User.objects.create(
        username="ada", first_name="x" * 1000 + "old", date_joined=datetime(2020, 1, 1, tzinfo=UTC)
    )
    with site.request():
        user.set_password("new")
        user.is_staff = True
        user.first_name = "x" * 1000 + "<new>"
        user.date_joined = datetime(2021, 1, 1, tzinfo=UTC)
        user.save()
    text = boss.preview(site.last)
    assert "Staff statusNoYes" in text
    assert "Jan. 1, 2020, 9 a.m.Jan. 1, 2021, 9 a.m." in text
    assert "xold…x" in text
    assert "x<new>" in text
    assert "Password(hidden)(hidden)" in text
    job = Job(boss.url.split("/")[-2])
    assert job.load()
    assert user.password not in str(job.report)


def test_an_undo_is_logged_once_and_has_its_user(site, renamed):
    editor = site.staff(*UNDO, "change_group")
    assert "return 1 group to the earlier values" in editor.preview(renamed)
    for _click in range(2):
        assert "1 row was undone" in editor.confirm()
    assert names() == ["before"]
    entry = LogEntry.objects.get()
    assert (entry.user, entry.get_admin_url()) == (editor.user, f"{PAGE}{renamed}/")
    assert f"{editor.user.username} undo of {renamed}" in editor.get(PAGE)
    assert "Nothing is left to undo" in editor.preview(renamed)


@pytest.mark.parametrize("missing", ["undo_history", "add_group", "change_group", "delete_group"])
def test_an_undo_needs_every_permission(site, missing):
    Group.objects.bulk_create([Group(name="deleted"), Group(name="before")])
    with site.request():
        Group.objects.filter(name="deleted").delete()
        Group.objects.update(name="after")
        Group.objects.create(name="added")
    codenames = {*UNDO, "view_group", "add_group", "change_group", "delete_group"} - {missing}
    staff = site.staff(*codenames)
    staff.preview(site.last)
    assert "digest" not in staff.response.content.decode()
    staff.confirm()
    assert staff.response.status_code == 403
    staff.user.user_permissions.add(Permission.objects.get(codename=missing))
    assert "3 rows were undone" in staff.confirm()
    assert names() == ["deleted", "before"]


def test_an_undo_cannot_set_a_read_only_field(site, monkeypatch):
    monkeypatch.setattr(admin.site.get_model_admin(User), "readonly_fields", ["is_superuser"])
    editor = site.staff(*UNDO, "change_user")
    User.objects.update(is_superuser=True)
    with site.request():
        User.objects.update(is_superuser=False)
    assert "you may not edit some fields of users" in editor.preview(site.last)
    editor.confirm()
    assert editor.response.status_code == 403


@pytest.mark.parametrize(
    ("codename", "read_only"), [("change_user", ["is_superuser"]), ("view_user", [])]
)
def test_an_undo_cannot_bring_back_privileges_that_the_user_may_not_grant(
    site, monkeypatch, codename, read_only
):
    monkeypatch.setattr(admin.site.get_model_admin(User), "readonly_fields", read_only)
    editor = site.staff(*UNDO, "add_user", codename)
    for is_superuser in (False, True):
        user = User.objects.create(username=str(is_superuser), is_superuser=is_superuser)
        with site.request():
            user.delete()
        editor.preview(site.last)
        editor.confirm()
        assert User.objects.filter(username=user.username).exists() != is_superuser


def test_the_form_does_not_let_a_user_test_guesses_of_hidden_values(boss, renamed):
    boss.preview(renamed)
    with plan.plan_undo([finding.find_change(ChangeId("default", renamed))]) as undo:
        assert undo.digest not in boss.response.content.decode()


def test_a_preview_says_if_a_change_is_more_than_one_moment(site, boss, renamed, monkeypatch):
    assert "separate saves" not in boss.preview(renamed)
    with site.request():
        Group.objects.create(name="first")
        monkeypatch.setattr(recording, "_now_ms", lambda: time.time_ns() // 10**6 + 3_600_000)
        Group.objects.create(name="an hour later")
    assert "2 separate saves over 1 h" in boss.preview(site.last)


def test_an_undo_needs_a_csrf_token_and_its_own_preview(site, boss, renamed):
    boss.preview(renamed)
    other = site.staff(is_superuser=True)
    assert other.client.post(boss.url, {"digest": boss.digest()}).status_code == 404
    assert "1 group updated" in boss.confirm(digest="of an earlier preview")
    boss.client.handler.enforce_csrf_checks = True
    boss.confirm()
    assert boss.response.status_code == 403
    assert names() == ["after"]


def test_permissions_are_checked_again_if_the_plan_has_grown(site):
    editor = site.staff(*UNDO, "change_group")
    Group.objects.create(name="before")
    with site.request():
        Group.objects.update(name="after")
        Group.objects.create(name="added")
    change = site.last
    later = rename(site, "added", "edited")
    assert "Undoing the rest will" in editor.preview(change)
    boss = site.staff(is_superuser=True)
    boss.preview(later)
    boss.confirm()
    text = editor.confirm(skip_conflicts="on")
    assert "the data has changed since your preview" in text
    assert "you may not delete groups" in text
    assert names() == ["after", "added"]


def test_conflicts_and_the_cache_need_answers(site, boss, monkeypatch):
    monkeypatch.setattr(reports, "is_cache_in_use", lambda: True)
    monkeypatch.setattr(applying, "discard_cached_values", discard := mock.Mock())
    with site.request():
        Group.objects.bulk_create([Group(name="kept"), Group(name="removed")])
    change = site.last
    later = rename(site, "kept", "edited")
    assert f"change {later} has changed name" in boss.preview(change)
    assert f'href="{PAGE}{later}/"' in boss.response.content.decode()
    assert "required" in boss.confirm(cache="empty")
    assert "required" in boss.confirm(skip_conflicts="on")
    assert names() == ["edited", "removed"]
    assert "1 row was left as it is" in boss.confirm(skip_conflicts="on", cache="empty")
    assert names() == ["edited"]
    discard.assert_called_once()


def test_a_conflict_does_not_name_a_hidden_row(site):
    viewer = site.staff("view_history", "view_group")
    with site.request():
        group = Group.objects.create(name="team")
    viewer.user.groups.add(group)
    assert "something that you may not view refers to it" in viewer.preview(site.last)


def test_only_a_superuser_reads_an_error(site, boss, renamed, monkeypatch):
    error = OperationAborted("The table salaries is broken.")
    monkeypatch.setattr(reports, "plan_undo", mock.Mock(side_effect=error))
    assert "salaries" in boss.preview(renamed)
    text = site.staff("view_history", "view_group").preview(renamed)
    assert "could not be previewed" in text
    assert "salaries" not in text


def test_a_failed_undo_is_logged_and_can_be_repeated(boss, renamed):
    boss.preview(renamed)
    with mock.patch.object(plan.UndoPlan, "apply", side_effect=OperationAborted("No majority.")):
        assert "No majority.Preview the change again" in boss.confirm()
    assert LogEntry.objects.get().change_message == "The undo did not finish."
    boss.preview(renamed)
    boss.confirm()
    assert names() == ["before"]


def test_a_running_job_shows_its_progress_and_a_dead_one_can_be_repeated(boss, renamed):
    boss.preview(renamed)
    UndoJob.objects.update(stage=UndoJob.Stage.UNDOING, step="Writing the rows", percent=40)
    assert "Writing the rows: 40%" in boss.get(boss.url)
    assert boss.response.headers["Refresh"] == "1"
    UndoJob.objects.update(updated_at=F("updated_at") - timedelta(minutes=1))
    assert "has stopped.Preview the change again" in boss.get(boss.url)
    boss.preview(renamed)
    assert "1 row was undone" in boss.confirm()


def test_a_large_change_is_sampled_but_counted_whole(site, boss, monkeypatch):
    monkeypatch.setattr(reports, "SAMPLE_ROWS_MAX", 2)
    with site.request():
        Group.objects.bulk_create(Group(name=f"group {n}") for n in range(5))
    text = boss.preview(site.last)
    assert "delete 5 groups" in text
    assert "3 more rows are not shown" in text


@pytest.mark.parametrize("change_id", ["0", "x", "unknown:7", "7-9"])
def test_a_malformed_id_is_not_found(boss, change_id):
    boss.get(f"{PAGE}{change_id}/")
    assert boss.response.status_code == 404
