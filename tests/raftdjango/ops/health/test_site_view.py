"""Tests of how the admin and `raftctl status` show many databases, using fake statuses."""

from __future__ import annotations

import html
import json
import re
from typing import Any
from unittest import mock

import pytest
from django.core.management import CommandError

from raftdjango.cli.commands.members import Transfer
from raftdjango.cli.commands.repairs import Resync
from raftdjango.cli.operation import AdminResult
from raftdjango.node.problems import ProblemKind, Problems
from raftdjango.node.status.summary import down_health
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health import overview
from raftdjango.ops.health.overview import Overview
from raftdjango.ops.health.site_view import SiteView, build_site_view
from tests.raftdjango.admin.cluster_page import PAGE, OperatorTestCase, text_of
from tests.raftdjango.admin.statuses import member, status
from tests.raftdjango.management.commands.calling import raftctl
from tests.raftdjango.ops.health.fake_site import site_is
from tests.support.fake_status import not_ready, own_report, raftnode_says

pytestmark = pytest.mark.extended

ALIASES = ["default", "files", *(f"shard_{number}" for number in range(32))]
DOWN = member("n3", state="down")


def failing(name: str, kind: ProblemKind, text: str) -> dict[str, Any]:
    return member(name, **own_report({"node": name, **not_ready(kind, text)}))


def low(name: str, free: int) -> dict[str, Any]:
    return member(name, **own_report({"node": name, "disk_low": f"{free} MiB are free"}))


DIFFERS = failing("n2", ProblemKind.DIFFERS, "its database differs in shop_item")
LOST = failing("n2", ProblemKind.LOST_WRITES, "it has writes that the cluster has lost")


def site(*rows: dict[str, Any], **own: dict[str, Any]) -> dict[str, Any]:
    """Return statuses with these member rows for 34 databases. `own` overrides them by alias."""
    return {alias: own.get(alias) or status(*rows) for alias in ALIASES}


def view(statuses: dict[str, Any]) -> SiteView:
    return build_site_view(
        [Overview(alias, database_status, "n1") for alias, database_status in statuses.items()]
    )


def test_problems_that_differ_only_in_numbers_are_combined() -> None:
    shown = view({alias: status(DOWN, low("n2", n)) for n, alias in enumerate(ALIASES)})
    assert [(problem.text, problem.scope) for problem in shown.problems] == [
        ("n3 is down.", ""),
        (
            "n2: 0 MiB are free.",
            "This applies to database default. Similar problems affect 33 others.",
        ),
    ]


def test_the_archive_has_one_alarm_whichever_machine_writes_it() -> None:
    def unarchived(name: str) -> dict[str, Any]:
        problem = {"code": "archive", "text": f"{name} cannot archive.", "next_step": ""}
        return status(member(name, problems=[problem]))

    (alarm,) = view(site(files=unarchived("n1"), shard_3=unarchived("n2"))).problems
    assert alarm.scope == "This applies to database files. Similar problems affect shard_3."


def test_distinct_problems_of_one_kind_are_not_combined() -> None:
    problems = [
        {"code": "peer_fault", "text": f"n1 calls {n}.", "next_step": ""} for n in ("n2", "n3")
    ]
    alarms = view(site(member("n1", problems=problems))).problems
    assert [alarm.text for alarm in alarms] == ["n1 calls n2.", "n1 calls n3."]


def test_problems_and_databases_are_sorted_by_severity() -> None:
    no_majority = status(DOWN, member("n2", state="down"))
    shown = view(
        site(low("n1", 9), shard_5=status(DIFFERS), shard_7=no_majority, shard_9=status(LOST))
    )
    assert shown.headline.startswith("Unavailable: n2 is not ready: it has writes")
    assert [problem.code for problem in shown.problems] == [
        "lost_writes",
        "no_majority",
        "differs",
        "disk_low",
    ]
    assert [database.alias for database in shown.databases[:4]] == [
        "shard_7",
        "shard_9",
        "shard_5",
        "default",
    ]


def test_next_step_names_the_database() -> None:
    problem = Problems("n2", "shard_5").record(ProblemKind.STOPPED_APPLYING, "stopped applying")
    assert problem.next_step.endswith("manage.py raftctl resync --database shard_5 n2'.")


def test_a_site_is_as_safe_as_its_weakest_database() -> None:
    shown = view(site(files=status(member("n3", voter=False, wanted="observer"))))
    assert shown.headline.startswith("Healthy: Writes will stop if n1 or n2 fails.")


def test_a_site_says_that_writes_work_only_if_they_work_in_every_database() -> None:
    impact = "Writes still work, but they will stop if n1 or n2 fails."
    assert view(site(files=status(DOWN))).impact == impact
    outage = status(member("n2", state="down"), DOWN)
    assert view(site(DOWN, files=outage)).impact == ""
    with site_is(site(DOWN)):
        text = raftctl("status")
    assert impact in text
    assert "34 of 34 databases" in text


def test_late_response_from_other_members_is_not_an_outage() -> None:
    late = Overview(
        "files", {"members": [], "health": down_health("No answer")}, None, "No raftnode."
    )
    shown = build_site_view([late, Overview("default", status(DOWN), "n1", "No raftnode.")])
    assert shown.headline == "Degraded: n3 is down."
    assert shown.databases[1].status["health"]["state"] == "unknown"


def test_a_machine_has_its_worst_state_and_the_sum_of_its_files() -> None:
    sized = member("n2", database_bytes=10, lag=2)
    n1, n2, _ = view(site(sized, files=status(DIFFERS, leader="n3"))).machines
    assert (n1.leads, n1.scope, n2.scope) == (33, "", "in 1 of 34 databases")
    assert (n2.row["state"], n2.row["database_bytes"], n2.row["lag"]) == ("differs", 330, 2)


def test_status_fits_one_screen_unless_all_is_given() -> None:
    with site_is(site(DOWN, shard_31=status(DOWN, DIFFERS))):
        text = raftctl("status")
        whole = raftctl("status", "--all")
        assert list(json.loads(raftctl("status", "--all", "--json"))) == ALIASES
        assert json.loads(raftctl("status", "--json")).items() >= status(DOWN).items()
    assert len(text.splitlines()) < 24
    assert text.count("n3 is down") == text.count("http://n3") == 1
    order = ["Degraded: n2 is not", "n3 is down", "http://n1", "\nshard_31 ", "\n25 more not shown"]
    assert sorted(order, key=text.index) == order
    assert all(f"\n{alias} " in whole for alias in ALIASES)


def test_missing_status_of_second_database_fails_only_all_and_check() -> None:
    with raftnode_says(status()), raftnode_says(None, "other"):
        first, *lines = raftctl("status").splitlines()
        for option in ("--all", "--check"):
            with pytest.raises(CommandError, match="did not return a status") as caught:
                raftctl("status", option)
            assert caught.value.returncode == 2
    assert re.fullmatch(
        r"Down: .* did not return a status.* This applies to database other\.", first
    )
    assert sum(line.endswith("in sync") for line in lines) == 3


def test_a_raftnode_gets_more_time_for_many_databases() -> None:
    with mock.patch.object(overview, "replicated_aliases", lambda: ALIASES):
        assert 2 * overview.TIMEOUT_S < overview.local_timeout_s("default") < 3


def test_transfer_all_plans_each_database_and_excludes_database_option() -> None:
    failing_plan = mock.patch.object(
        Transfer, "plan", side_effect=[mock.Mock(), OperationAborted("No.")]
    )
    with raftnode_says(status()), raftnode_says(status(), "other"), failing_plan as plan:
        with pytest.raises(CommandError, match="No"):
            raftctl("transfer", "n2", "--all")
        with pytest.raises(CommandError, match="--all cannot be combined"):
            raftctl("transfer", "n2", "--all", "--database=other")
    assert [call.args[0] for call in plan.call_args_list] == ["default", "other"]


class PageTests(OperatorTestCase):
    permissions = ("change_cluster", "backup_cluster")

    def setUp(self) -> None:
        super().setUp()
        self.logged = self.enterContext(mock.patch("raftdjango.admin.views.log_action"))

    def get(self, statuses: dict[str, Any], query: str = "?live") -> str:
        with site_is(statuses):
            return self.client.get(PAGE + query).content.decode()

    def click(self, statuses: dict[str, Any], part: str, subcommand: str) -> Any:
        """Follow the first link for a subcommand on n2 in a section of a page, and confirm."""
        link = re.findall(rf'href="(\?verb={subcommand}&amp;node=n2.*?)"', part)[0]
        form = self.get(statuses, html.unescape(link))
        fields = {"verb": subcommand, "node": "n2", "sure": "yes"}
        fields["alias"] = re.findall(r'name="alias" value="(.*?)"', form)
        with site_is(statuses):
            target = re.findall(r'action="([^"]*)" class="raft-panel"', form)[0]
            return self.client.post(target, fields, follow=True)

    def test_live_update_for_34_databases_is_at_most_twice_the_size_for_one(self) -> None:
        for rows in ([], [DOWN]):
            one = self.get({"default": status(*rows)})
            many = self.get(site(*rows))
            assert len(many) <= 2 * len(one)
            assert all(f'href="?database={alias}"' in many for alias in ALIASES)
            health_sections = {
                page.partition("raft-health")[2].partition("<h2")[0] for page in (one, many)
            }
            assert len({text_of(section) for section in health_sections}) == 1
            assert one.count("<article") == many.count("<article") == 3

    def test_the_tables_show_how_far_the_archive_lags(self) -> None:
        statuses = site(files=status(archive={"lag_s": 7.2}))
        assert "<td>7 s</td>" in self.get(statuses)
        with site_is(statuses):
            assert re.search(r"\nfiles .* 7 s behind\n", raftctl("status"))

    def test_advice_for_down_machine_suggests_starting_before_replacing(self) -> None:
        alarm = self.get(site(DOWN)).partition("raft-members")[0]
        order = [
            "n3 is down.",
            "To start the raftnode",
            "manage.py raftnode",
            " on n3.",
            "check its log",
            "<details>",
            "=replace",
        ]
        assert sorted(order, key=alarm.index) == order

    def test_a_machine_that_may_be_running_is_shown_as_not_responding(self) -> None:
        statuses = site(DOWN | {"is_unresponsive": True})
        page = self.get(statuses)
        assert "<strong>not responding</strong>" in page
        assert "Check whether n3 is overloaded" in page
        assert "Start the raftnode on n3" not in page
        with site_is(statuses):
            table = raftctl("status").partition("\n")[2]
        assert re.search(r"n3 .*not responding", table)

    def test_site_offers_only_actions_valid_for_all_databases(self) -> None:
        def links(statuses: dict[str, Any], query: str = "?live") -> set[str]:
            found = re.findall(r"verb=(\w+)&amp;node=(\w*)", self.get(statuses, query))
            return {" ".join(groups).strip() for groups in found}

        assert {"replace n3", "add"} <= links(site(DOWN))
        assert not {"replace n3", "remove n2", "backup"} & links(site(files=status(DOWN)))
        assert not {"add", "transfer n2"} & links(site(files=status(leader=None)))
        assert "resync n2" not in links(site(files=status(LOST)))
        assert {"resync n2", "backup"} <= links(site(files=status(LOST)), "?database=files")

    def test_card_acts_on_all_databases_but_alarm_and_page_only_on_theirs(self) -> None:
        done: list[str] = []
        run = mock.patch.object(
            Resync, "run_in_admin", lambda it: done.append(it.alias) or AdminResult("It copies.")
        )
        self.enterContext(run)
        statuses = site(files=status(DIFFERS), shard_1=status(DIFFERS))
        alarm, _, cards = self.get(statuses).partition("raft-members")
        answer = self.click(statuses, alarm, "resync")
        self.assertContains(answer, "It copies. This applies to the databases files and shard_1.")
        answer = self.click(statuses, self.get(statuses, "?database=shard_4"), "resync")
        assert answer.redirect_chain == [(f"{PAGE}?database=shard_4", 302)]
        assert done == ["files", "shard_1", "shard_4"]
        self.click(statuses, cards, "resync")
        assert sorted(done[3:]) == sorted(ALIASES)

    def test_a_machine_is_asked_once_to_lead_all_databases(self) -> None:
        run = mock.patch.object(Transfer, "run", lambda it: it.dialog.say(f"{len(it.aliases)} led"))
        with run:
            self.assertContains(self.click(site(), self.get(site()), "transfer"), ">34 led<")
            page = self.get(site(), "?database=files")
            self.assertContains(self.click(site(), page, "transfer"), ">1 led<")

    def test_a_machine_is_asked_to_lead_only_the_databases_that_the_page_names(self) -> None:
        run = mock.patch.object(Transfer, "run", lambda it: it.dialog.say(f"{len(it.aliases)} led"))
        statuses = site(files=status(member("n2", state="behind")))
        with run:
            self.assertContains(self.click(statuses, self.get(statuses), "transfer"), ">33 led<")

    def test_a_machine_is_also_asked_to_keep_the_databases_that_it_leads(self) -> None:
        run = mock.patch.object(Transfer, "run", lambda it: it.dialog.say(f"{len(it.aliases)} led"))
        statuses = site(files=status(leader="n2"))
        with run:
            self.assertContains(self.click(statuses, self.get(statuses), "transfer"), ">34 led<")

    def test_the_results_of_background_work_are_combined(self) -> None:
        outcomes: dict[str, Any] = dict.fromkeys(ALIASES, "Copied.")

        def start(operation: Resync) -> AdminResult:
            wait = mock.Mock(side_effect=[outcomes[operation.alias]])
            return AdminResult("It copies.", await_result=wait)

        self.enterContext(mock.patch.object(Resync, "run_in_admin", start))
        self.enterContext(
            mock.patch("raftdjango.admin.actions.replicated_aliases", lambda: ALIASES)
        )
        answer = self.click(site(), self.get(site()), "resync")
        self.assertContains(answer, '"success">Copied. This applies to all 34 databases.<')
        outcomes |= {"files": OperationAborted("No space."), "shard_1": None}
        answer = self.click(site(), self.get(site()), "resync")
        self.assertContains(answer, '"error">No space. This applies to database files. Copied.')
        self.assertContains(answer, "It copies. This applies to database shard_1.")

    def test_removing_a_partly_joined_machine_shows_the_full_warning(self) -> None:
        awaited = status(expected={"n2": "http://n2"})
        awaited["members"] = [row for row in awaited["members"] if row["id"] != "n2"]
        statuses = site(default=awaited)
        for page in ("", "&database=default"):
            form = self.get(statuses, f"?verb=remove&node=n2{page}")
            assert "n2 will be removed from all databases" in form
            assert "This cannot be undone." in form

    def test_a_page_of_one_database_replaces_no_machine_that_another_still_needs(self) -> None:
        for files in (status(), status(LOST)):
            statuses = site(member("n2", state="down"), files=files)
            assert not self.get(statuses, "?verb=replace&node=n2&database=default")

    def test_replica_rejects_actions_that_need_a_member(self) -> None:
        """A load balancer may fetch the form from a member and submit it to a replica."""
        self.enterContext(mock.patch("raftdjango.cli.operation.is_replica", lambda _: True))
        for subcommand in ("remove", "resync", "transfer", "verify"):
            fields = {"verb": subcommand, "node": "n2", "sure": "yes", "alias": "files"}
            with site_is(site()):
                answer = self.client.post(PAGE, fields, follow=True)
            self.assertContains(answer, f"is a replica, but {subcommand} must be run on a member")

    def test_error_partway_lists_the_completed_databases(self) -> None:
        results = [AdminResult("It copies."), OperationAborted("Not now.")]
        with mock.patch.object(Resync, "run_in_admin", side_effect=results):
            answer = self.click(site(), self.get(site()), "resync")
        self.assertContains(
            answer,
            "Not now. This applies to database files. The action was completed only for default.",
        )
        assert self.logged.call_args.kwargs == {"has_failed": True}

    def test_a_confirmation_shows_the_first_problem_with_its_next_step(self) -> None:
        form = text_of(self.get(site(files=status(low("n1", 9))), "?verb=resync&node=n2"))
        assert (
            "Degraded: n1: 9 MiB are free. Free up disk space on the affected machine. This applies to database files."
            in form
        )
