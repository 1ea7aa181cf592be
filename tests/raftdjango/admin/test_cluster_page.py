"""The admin's cluster page, with fake statuses. `tests/system/browser` uses real nodes."""

from __future__ import annotations

import itertools
import re
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

import pytest
from django.conf.urls.i18n import i18n_patterns
from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import User
from django.db import connection, connections
from django.http import HttpResponse
from django.template.loader import render_to_string
from django.test import RequestFactory, TestCase, TransactionTestCase, override_settings
from django.urls import path, re_path

from raftdjango.admin import context, views
from raftdjango.admin.actions import OPERATIONS
from raftdjango.backends.node_client.consistency_scopes import active_scope
from raftdjango.cli.operation import AdminResult
from raftdjango.conf import get_settings
from raftdjango.consistency.cluster_page import is_for_cluster_page
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.node.status.audit_trail.files import new_event
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.admin.cluster_page import PAGE, OperatorTestCase, cluster_is, text_of
from tests.raftdjango.admin.statuses import VERSIONS, member, status
from tests.raftdjango.ops.databases import cluster_database, rows

pytestmark = pytest.mark.extended


class PageTests(OperatorTestCase):
    def test_the_health_comes_first(self) -> None:
        text = text_of(self.page(status(member("n2", state="down"), member("n3", state="unknown"))))
        order = [
            "Degraded: n2 is down.",
            "n3 has not reported its status",
            "Round trip",
            "Last backup",
        ]
        assert sorted(order, key=text.index) == order
        assert text.count("n2 is down.") == 1

    def test_an_alarm_names_its_entry_of_the_manual(self) -> None:
        text = text_of(self.page(status(member("n2", state="down"))))
        assert "run raftdjango help down" in text

    def test_a_degraded_cluster_says_that_writes_still_work(self) -> None:
        page = self.page(status(member("n2", state="down")))
        assert "Writes still work, but they will stop if n1 or n3 fails." in page

    def test_page_shows_member_details(self) -> None:
        sizes = {"database_bytes": 5 << 20, "log_bytes": 32 << 20, "free_bytes": 0}
        since = time.time() - 5400  # noqa: TID251
        row = member("n2", lag=170, round_trip_ms=0.4, uptime_s=3 * 86400, since=since, **sizes)
        text = text_of(self.page(status(row)))
        assert (
            "in sync for 1 h 30 min Lag 170 entries Round trip 0.4 ms Uptime 3 d 0 h "
            "Data 5.0 MB Log 32.0 MB Free space 0 bytes"
        ) in text
        assert re.search(r"Lag 0 entries Round trip \W Uptime \W Data \W Log \W ", text)
        assert "Terms and indexes Term 7 Commit index 123456" in text

    def test_versions_are_marked_unless_most_members_share_them(self) -> None:
        newer = member("n2", versions=VERSIONS | {"Django": "6.1"})
        marked = re.compile("<mark>(.*?) .differs.</mark>").findall
        assert marked(self.page(status(newer))) == ["Django 6.1"]
        silent = member("n3", versions={})
        assert marked(self.page(status(newer, silent))) == ["Django 5.2.1", "Django 6.1"]

    def test_page_shows_log_healing_and_raftnode_notices(self) -> None:
        shown = status(healed="healed its log", log_held_up_by=["n3"])
        text = text_of(self.page(shown, "Its raftnode had to end."))
        assert "kept so that n3 can catch up" in text
        assert "n1 has healed its log" in text
        assert "Its raftnode had to end." in text

    def test_the_archive_is_shown_if_there_is_one(self) -> None:
        archive = dict.fromkeys(("oldest_time", "complete_since", "writer"))
        shown = status(archive=archive | {"lag_s": 3, "clock_ahead_s": 0, "error": ""})
        assert "Archive There are no restore points yet. Archiving is 3 s behind." in text_of(
            self.page(shown)
        )
        assert "Archive" not in self.page(status())

    def test_names_and_messages_are_escaped(self) -> None:
        self.allow("change_cluster")
        bad = '"><u>'
        problems = [{"code": "", "text": bad, "next_step": bad}]
        row = member(bad, state="differs", reason=bad, problems=problems, versions={bad: bad})
        last = {"time": 1, "node": bad, "text": bad}
        shown = status(row, expected={f"{bad}2": bad}, healed=bad, last_backup=last, group=bad)
        events = [new_event("backup", bad, bad, asked_by=bad)] * 10
        with mock.patch("raftdjango.admin.context.read_audit_trail", return_value=events):
            pages = [self.page(shown, bad)]
        with cluster_is(shown):
            query = {"verb": "resync", "alias": "default", "node": bad}
            pages.append(self.client.get(PAGE, query).content.decode())
            pages.append(self.client.get(PAGE).content.decode())
        for html in pages:
            assert "<u>" not in html
            assert "&lt;u&gt;" in html

    @override_settings(LANGUAGE_CODE="de", USE_THOUSAND_SEPARATOR=True)
    def test_coordinates_are_not_localized(self) -> None:
        html = self.page(status(*(member(f"m{number}") for number in range(40))))
        assert re.search(r"translate\(-?\d{4} ", html)
        assert not re.search(r"translate\(-?\d+\.", html)

    def test_the_nonce_is_passed_on(self) -> None:
        html = render_to_string("admin/raftdjango/cluster.html", {"csp_nonce": "abc"})
        tags = re.findall(r"<[^<]*static/raftdjango/[^>]*>", html)
        assert len(tags) == 4
        assert all('nonce="abc"' in tag for tag in tags)

    def test_the_page_needs_a_permission(self) -> None:
        assert "raftdjango/cluster" in self.client.get("/admin/").content.decode()
        assert "?verb=" not in self.page(status())
        self.allow()
        assert "raftdjango/cluster" not in self.client.get("/admin/").content.decode()
        assert {self.client.get(url).status_code for url in (PAGE, f"{PAGE}?live")} == {403}
        self.client.logout()
        assert {self.client.get(url).status_code for url in (PAGE, f"{PAGE}?live")} == {302}

    def test_there_is_no_page_of_a_single_object(self) -> None:
        assert self.client.get(f"{PAGE}1/change/").status_code == 404
        assert self.client.get(f"{PAGE}add/").status_code == 404
        assert self.client.get(PAGE, {"database": "plain"}).status_code == 404


class ProjectTests(TestCase):
    databases = frozenset({"default", "other"})

    def test_a_project_can_visit_the_page_in_its_own_tests(self) -> None:
        self.client.force_login(User.objects.create_superuser("olivia"))
        self.assertContains(self.client.get(PAGE), "raft-summary", count=1)


class ActionTests(OperatorTestCase):
    permissions = ("change_cluster",)

    def setUp(self) -> None:
        super().setUp()
        self.run_action = mock.Mock(return_value="It is done.")
        for operation in OPERATIONS:
            if operation.button and operation.name != "backup":
                self.enterContext(
                    mock.patch.object(
                        operation, "run_in_admin", lambda it: AdminResult(self.run_action(it))
                    )
                )
        self.logged = self.enterContext(mock.patch("raftdjango.admin.views.log_action"))

    def post(self, **fields: str) -> Any:
        return self.client.post(PAGE, {"alias": "default", "node": "n2", **fields}, follow=True)

    def test_action_needs_permission_and_a_known_subcommand_and_alias(self) -> None:
        for fields in (
            *({"verb": verb} for verb in ("propose", "restore", "")),
            {"verb": "verify", "alias": "plain"},
        ):
            assert self.post(**fields, sure="yes").status_code == 403
        self.allow("view_cluster", "backup_cluster")
        assert self.post(verb="transfer").status_code == 403
        assert self.client.get(PAGE, {"verb": "verify", "alias": "default"}).status_code == 403
        assert not self.run_action.called

    def test_get_request_only_asks_for_confirmation(self) -> None:
        query = {"verb": "transfer", "alias": "default", "node": "n2", "sure": "yes"}
        self.assertContains(self.client.get(PAGE, query), "n2 will become the leader")
        assert not self.run_action.called

    def test_irreversible_action_needs_confirmation(self) -> None:
        self.assertContains(self.post(verb="remove"), "This cannot be undone.")
        assert not self.run_action.called
        self.assertContains(self.post(verb="remove", sure="yes"), "It is done.")
        self.assertContains(self.post(verb="transfer"), "It is done.")
        asked_by = f"olivia in the admin on {get_settings().node_id}"
        assert [
            (
                invocation.name,
                invocation.alias,
                invocation.options.node,
                invocation.options.asked_by,
            )
            for (invocation,), _ in self.run_action.call_args_list
        ] == [(verb, "default", "n2", asked_by) for verb in ("remove", "transfer")]

    def test_form_needs_confirmation_and_keeps_input_after_an_error(self) -> None:
        typed = {"verb": "add", "node": "", "name": " n4 ", "url": "http://n4"}
        self.assertContains(self.post(**typed), 'name="name" value="n4"')
        assert not self.run_action.called
        self.run_action.side_effect = OperationAborted("Not now.")
        self.assertContains(self.post(**typed, sure="yes"), 'name="url" value="http://n4"')
        options = self.run_action.call_args.args[0].options
        assert (options.node, options.url) == ("n4", "http://n4")
        self.logged.assert_called_once_with(
            self.user, "add", "2 databases", "n4", "Not now.", has_failed=True
        )

    def test_form_that_is_submitted_twice_runs_once_and_shows_its_result_once(self) -> None:
        self.logged.return_value = True
        directory = self.enterContext(TemporaryDirectory())
        self.enterContext(override_settings(RAFTDJANGO={"DATA_DIR": directory}))
        for count, verb in enumerate(["transfer", "transfer", "remove", "resync", "verify"], 1):
            form = self.client.get(PAGE, {"verb": verb, "node": "n2"}).content.decode()
            fields = dict(re.findall(r'type="hidden" name="(\w+)" value="(.*?)"', form))
            self.client.post(PAGE, {**fields, "sure": "yes"})
            self.assertContains(self.post(**fields, sure="yes"), "It is done.", count=1)
            assert self.run_action.call_count == self.logged.call_count == count

    def test_unavailable_action_is_rejected(self) -> None:
        self.assertContains(self.post(verb="replace"), "not currently available")

    def test_a_rejection_names_the_entry_that_the_operator_has_seen(self) -> None:
        stuck = {"index": 1234, "tables": ["shop_item"], "members": {"n1": "failed"}}
        with cluster_is(status(stuck_entry=stuck)):
            self.assertContains(self.post(verb="reject", node=""), 'name="index" value="1234"')
            self.post(verb="reject", node="", index="1234", sure="yes")
        assert self.run_action.call_args.args[0].options.index == "1234"

    def test_an_action_runs_outside_of_the_transaction_of_atomic_requests(self) -> None:
        outside = len(connection.atomic_blocks)
        self.run_action.side_effect = lambda *_, **__: f"{len(connection.atomic_blocks)} blocks"
        with mock.patch.dict(connections.settings["default"], ATOMIC_REQUESTS=True):
            self.assertContains(self.post(verb="transfer"), f"{outside} blocks")

    @override_settings(MESSAGE_STORAGE="django.contrib.messages.storage.session.SessionStorage")
    def test_the_result_needs_no_session_and_outlasts_an_update(self) -> None:
        self.client.post(PAGE, {"verb": "verify", "alias": "default"})
        self.client.get(f"{PAGE}?live")
        self.assertContains(self.client.get(PAGE), "It is done.")

    def test_action_error_is_shown_and_logged(self) -> None:
        self.run_action.side_effect = OperationAborted("Not now.")
        self.assertContains(self.post(verb="transfer"), '<li class="error">Not now.</li>')
        self.logged.assert_called_once_with(
            self.user, "transfer", "default", "n2", "Not now.", has_failed=True
        )

    def test_a_backup_has_a_permission_of_its_own(self) -> None:
        assert self.post(verb="backup").status_code == 403
        self.allow("view_cluster", "backup_cluster")
        noted = self.enterContext(mock.patch("raftdjango.admin.site_backup.record_backup"))
        database = cluster_database(Path(self.enterContext(TemporaryDirectory())) / "db")
        with mock.patch("raftdjango.admin.site_backup.database_path", lambda alias: database):
            answer = self.post(verb="backup")
            with mock.patch("raftdjango.admin.site_backup.DOWNLOAD_BYTES_MAX", 1000):
                self.assertContains(self.post(verb="backup"), "raftctl backup DIRECTORY --all")
                assert "verb=backup" not in self.page(status())
        assert 'filename="default-7.sqlite3"' in answer["Content-Disposition"]
        copy = database.with_name("copy")
        copy.write_bytes(b"".join(answer.streaming_content))
        assert rows(copy, "SELECT id FROM shop_item") == [(1,), (2,)]
        assert noted.call_count == 1


class LogTests(TransactionTestCase):
    def test_admin_log_entry_is_written_once_despite_retries(self) -> None:
        user = User.objects.create_user("olivia")
        save = LogEntry.objects.get_or_create
        attempts: list[bool] = []

        def attempt(**line: Any) -> None:
            if not attempts:
                attempts.append(False)
                raise ClusterUnavailable("Nothing was written.")
            attempts.append(save(**line)[1])
            if len(attempts) == 2:
                raise CommitUncertain("It may have been written.")

        with (
            mock.patch.object(LogEntry.objects, "get_or_create", attempt),
            mock.patch.multiple(views, RETRY_INTERVAL_S=0, WRITE_TIMEOUT_S=180),
        ):
            assert views.log_action(user, "resync", "default", "n2", "Done.", has_failed=False)
        assert attempts == [False, True, False]
        line = LogEntry.objects.get()
        assert (line.object_repr, line.get_change_message()) == ("resync n2 (default)", "Done.")


def level_in_force(request: Any) -> HttpResponse:
    return HttpResponse("fresh" if active_scope("default") else "local")


urlpatterns = [
    *i18n_patterns(path("backstage/", admin.site.urls)),
    path("like/raftdjango/cluster/", level_in_force, name="raftdjango_cluster_changelist"),
    re_path("", level_in_force),
]


@override_settings(ROOT_URLCONF=__name__, RAFTDJANGO={"DEFAULT_CONSISTENCY": "linearizable"})
class ExemptionTests(TestCase):
    def test_the_page_is_known_under_any_prefix_and_language(self) -> None:
        assert is_for_cluster_page(RequestFactory().get("/de/backstage/raftdjango/cluster/"))

    def test_no_other_view_is_exempt(self) -> None:
        assert self.client.get("/wiki/raftdjango/cluster/").content == b"fresh"
        assert self.client.get("/like/raftdjango/cluster/").content == b"local"

    async def test_only_the_cluster_page_is_exempt_under_asgi(self) -> None:
        assert (await self.async_client.get("/wiki/raftdjango/cluster/")).content == b"fresh"
        assert (await self.async_client.get("/like/raftdjango/cluster/")).content == b"local"


@pytest.mark.parametrize("count", range(16))
def test_no_members_overlap_in_the_picture(count: int) -> None:
    drawn = context.draw_diagram([{"leads": place == 0} for place in range(count)])
    assert len(drawn["boxes"]) == count
    assert len(drawn["lines"]) == max(count - 1, 0)
    for box, other in itertools.combinations(drawn["boxes"], 2):
        apart_x, apart_y = abs(box["x"] - other["x"]), abs(box["y"] - other["y"])
        assert apart_x > context.BOX_WIDTH or apart_y > context.BOX_HEIGHT + context.MARGIN


class SiteChecksTests(OperatorTestCase):
    def test_next_step_of_a_failed_check_precedes_the_state_of_the_databases(self) -> None:
        rehearsal = {"failed": True, "node": "n2", "text": "The rehearsal failed.", "time": 0}
        with cluster_is(status(last_rehearsal=rehearsal)):
            text = text_of(self.client.get(PAGE).content.decode())
        assert "Degraded: The rehearsal failed. Fix the cause on n2." in text
        assert "The databases are working." in text
