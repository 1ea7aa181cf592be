"""The output, options and exit statuses of `raftctl`, mainly of `raftctl status`."""

from __future__ import annotations

import io
import json
import os
import socket
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest import mock

import pytest
from django.core.management import CommandError, call_command
from django.test import override_settings

from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.cli.commands.vacuum import Vacuum
from raftdjango.cli.operation import Operation
from raftdjango.conf import get_settings
from raftdjango.formats.data_dir.lock import DataDirLock
from raftdjango.management.commands.raftctl import Command
from raftdjango.node.problems import ProblemKind
from raftdjango.ops.health import overview
from raftdjango.ops.health.status import format_time_ago
from raftdjango.ops.repair import reject, verify
from raftdjango.ops.text.tables import format_table
from raftdjango.utils.advice import SITE_OPTION_VARIABLE
from tests import ROOT
from tests.raftdjango.management.commands.calling import raftctl
from tests.support.fake_status import (
    CLOSED_STATUS,
    FOLLOWER_STATUS,
    LEADER_STATUS,
    FakeClient,
    not_ready,
    raftnode_says,
    with_health,
)
from tests.support.harness.forked_python import run_python_text

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:Overriding setting DATABASES"),
]


def test_json_output_is_the_nodes_status() -> None:
    status = with_health(LEADER_STATUS)
    with raftnode_says(status):
        printed = json.loads(raftctl("status", "--json"))
    summary = printed.pop("site")
    assert summary.keys().isdisjoint(status)
    assert printed == status | summary


def test_check_fails_unless_all_databases_are_healthy() -> None:
    rows = [{**row, "lag": 0, "last_contact_ms": 9} for row in LEADER_STATUS["members"]]
    healthy = {**LEADER_STATUS, "members": rows}
    with raftnode_says(healthy), raftnode_says(healthy, "other"):
        first = raftctl("status", "--check").splitlines()[0]
    assert first == "Healthy: The cluster can survive the loss of 1 more machine."
    with raftnode_says(healthy), raftnode_says(LEADER_STATUS, "other"):
        raftctl("status", "--check", "--database", "default")
        raftctl("status", "--database", "other")
        with pytest.raises(
            CommandError, match=r"Degraded: n3 is down.* applies to database other"
        ) as caught:
            raftctl("status", "--check", "--json")
    assert caught.value.returncode == 1


def test_status_shows_problems_log_and_members() -> None:
    with raftnode_says(LEADER_STATUS):
        text = raftctl("status", "--database=default")
    down, behind, impact, manual, _, *lines = text.splitlines()
    assert down == (
        "Degraded: n3 is down. Start its raftnode. If the machine is permanently lost, run 'manage.py "
        "raftctl replace n3'."
    )
    assert behind.startswith("n2 is behind.")
    assert impact == "Writes still work, but they will stop if n1 or n2 fails."
    assert manual == "Documentation: raftdjango help down behind"
    assert lines[0] == "cluster 5f0c7d1e9a, group default"
    assert lines[1] == "reported by n1, leader in term 7; leader: n1"
    assert lines[2] == "commit index 123,456, applied index 123,450"
    assert lines[3] == (
        "log: 3.0 MB starting at entry 100,001 (32.0 MB on disk, including preallocated space)"
    )
    first, second, third = (line.split() for line in lines[-3:])
    assert first[:4] == ["*", "n1", "http://127.0.0.1:7001", "leader"]
    assert first[-2:] == ["in", "sync"]
    assert second[2:5] == ["follower", "120,000", "3,456"]
    assert second[-1] == "behind"
    assert "1 min 5 s ago" in " ".join(third)
    assert third[-1] == "down"


def test_a_member_that_holds_up_the_log_is_named() -> None:
    with raftnode_says(LEADER_STATUS | {"log_held_up_by": ["n3"]}):
        text = raftctl("status")
    assert "old entries are kept so that n3 can catch up" in text
    assert text.partition("raftdjango help ")[2].splitlines()[0].endswith(" log")


def test_a_long_holder_of_row_locks_is_named() -> None:
    holder = "A transaction of process 7 (task report) on n2 has held row locks for 61 s."
    with raftnode_says(LEADER_STATUS | {"long_row_lock": holder}):
        text = " ".join(raftctl("status").split())
    assert holder in text
    assert "stop its process" in text


def test_each_problem_in_the_json_names_its_entry_of_the_manual() -> None:
    with raftnode_says(LEADER_STATUS):
        down, behind = json.loads(raftctl("status", "--json"))["health"]["problems"]
    assert down["manual"] == "docs/troubleshooting.md#down"
    assert behind["manual"] == "docs/troubleshooting.md#behind"


def test_little_free_space_is_shown() -> None:
    with raftnode_says(LEADER_STATUS | {"disk_low": "the disk is nearly full: 9 MiB are free"}):
        assert "n1: the disk is nearly full: 9 MiB are free" in raftctl("status")


def test_follower_without_news_from_the_leader_shows_no_member_progress() -> None:
    with raftnode_says(FOLLOWER_STATUS):
        lines = raftctl("status", "--database=default").splitlines()
    assert lines[0].startswith("Degraded: ")
    assert "reported by n2, follower in term 7; leader: n1" in lines
    assert lines[-1].split()[3:] == ["-", "-", "-", "no", "contact"]


def test_status_reports_that_there_is_no_leader() -> None:
    with raftnode_says({**LEADER_STATUS, "leader": None, "role": "candidate"}):
        assert "leader: none (writes need" in raftctl("status", "--database=default")


def test_node_that_is_not_ready_says_why() -> None:
    with raftnode_says(
        LEADER_STATUS | not_ready(ProblemKind.STOPPED_APPLYING, "stopped applying: disk full")
    ):
        assert "n1 is not ready: stopped applying: disk full" in raftctl("status")


def test_unreachable_raftnode_exits_with_status_2_and_advice() -> None:
    with raftnode_says(None), pytest.raises(CommandError) as caught:
        raftctl("status", "--timeout", "0.1")
    assert caught.value.returncode == 2
    assert "/x/node.sock" in str(caught.value)
    assert "manage.py raftnode" in str(caught.value)
    assert "Nothing was written" not in str(caught.value)


def test_status_falls_back_to_another_member_without_a_raftnode(tmp_path: Path) -> None:
    settings = {"DATA_DIR": tmp_path, "NODES": {"n1": "http://n1"}, "NODE_ID": "n1"}
    (tmp_path / "default").mkdir()
    (tmp_path / "default" / "identity.json").touch()
    theirs = mock.patch.object(
        overview, "query_other_members", return_value=with_health(LEADER_STATUS)
    )
    for options, beginning in (([], "Degraded: n3 is down."), (["--json"], "")):
        out = io.StringIO()
        with override_settings(RAFTDJANGO=settings), raftnode_says(None), theirs:
            with pytest.raises(CommandError, match="did not return a status") as caught:
                call_command(
                    "raftctl", "status", "--database=default", *options, stdout=out, no_color=True
                )
        assert (caught.value.returncode, out.getvalue()[:21]) == (2, beginning)


def test_status_timeout_is_short_only_if_the_raftnode_has_exited() -> None:
    ended = subprocess.Popen(["true"])
    ended.wait()
    with TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX) as listener:
        settings = {"DATA_DIR": directory, "NODES": {"n1": "http://n1"}, "NODE_ID": "n1"}
        with override_settings(RAFTDJANGO=settings):
            lock = Path(directory, "lock")
            path = get_settings().socket_path("default")
            path.parent.mkdir()
            listener.bind(str(path))  # Nothing is listening, as if the raftnode had been killed.
            lock.write_text(f"{os.getpid()}\n")
            assert overview.local_timeout_s("default") == overview.TIMEOUT_S
            lock.write_text(f"{ended.pid}\n")
            assert overview.local_timeout_s("default") == overview.SINGLE_ATTEMPT_TIMEOUT_S
            listener.listen()  # Simulate a raftnode in another container.
            assert overview.local_timeout_s("default") == overview.TIMEOUT_S


def test_status_shows_why_the_raftnode_exited(tmp_path: Path) -> None:
    lock = DataDirLock(tmp_path)
    lock.acquire()
    lock.release("Node 'n3' was removed from the cluster.")
    settings = {"DATA_DIR": tmp_path, "NODES": {"n1": "http://n1"}, "NODE_ID": "n1"}
    with override_settings(RAFTDJANGO=settings), raftnode_says(None):
        with pytest.raises(CommandError, match=r"exited with an error: Node 'n3' was removed"):
            raftctl("status", "--timeout", "0.1")
        lock.acquire()  # A new raftnode has started.
        with pytest.raises(CommandError) as caught:
            raftctl("status", "--timeout", "0.1")
    assert "exited with an error" not in str(caught.value)
    lock.release()


def test_the_advice_to_start_the_raftnode_is_given_once(tmp_path: Path) -> None:
    def complaint() -> str:
        client = SocketClient("default", database=tmp_path / "db")
        with mock.patch("raftdjango.ops.health.status.node_client", return_value=client):
            with pytest.raises(CommandError, match="did not return a status") as caught:
                raftctl("status", "--timeout", "0.1")
        assert "Nothing was written" not in str(caught.value)
        return str(caught.value)

    with TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX) as hanging:
        settings = {"DATA_DIR": directory, "NODES": {"n1": "http://n1"}, "NODE_ID": "n1"}
        with override_settings(RAFTDJANGO=settings):
            assert complaint().endswith("node.sock. Start it with 'manage.py raftnode'.")
            path = get_settings().socket_path("default")
            path.parent.mkdir()
            hanging.bind(str(path))
            hanging.listen()
            assert complaint().endswith(
                "time. If the raftnode is not running, start it with 'manage.py raftnode'."
            )


def test_the_members_are_shown_once_the_database_is_open() -> None:
    statuses = [CLOSED_STATUS, with_health(LEADER_STATUS)]
    with raftnode_says(None), mock.patch.object(FakeClient, "status", side_effect=statuses):
        assert "n3" in raftctl("members", "--timeout", "600")


def test_verify_fails_while_the_database_is_closed() -> None:
    with raftnode_says(CLOSED_STATUS), mock.patch.object(verify, "begin_verify", return_value=9):
        with pytest.raises(CommandError, match="it reopens its database"):
            raftctl("verify", "--timeout", "0.1")


def test_a_rejection_is_awaited_while_the_database_is_closed() -> None:
    entry = {"index": 9, "tables": [], "error": "", "restarted": [], "members": {"n1": "failed"}}
    stuck = with_health(LEADER_STATUS) | {"level": 8, "stuck_entry": entry}
    statuses = [stuck, CLOSED_STATUS, stuck | {"rejected_entries": [9]}]
    with (
        raftnode_says(None),
        mock.patch.object(FakeClient, "status", side_effect=statuses),
        mock.patch.multiple(reject, Caller=mock.DEFAULT, record_event=mock.DEFAULT),
    ):
        assert "Entry 9 was rejected" in raftctl("reject", "--yes")


def test_the_resync_that_reject_advises_is_of_the_same_database() -> None:
    entry = {"index": 9, "members": {"n1": "failed", "n2": "applied"}}
    with (
        mock.patch.object(reject, "wait_for_leader", return_value={"stuck_entry": entry}),
        pytest.raises(CommandError, match=r"raftctl resync n1 --database other'\.$"),
    ):
        raftctl("reject", "--database=other")


def test_members_says_that_it_shows_one_database(capsys: Any) -> None:
    with raftnode_says(LEADER_STATUS):
        raftctl("members")
    assert "all databases, run: manage.py raftctl status" in capsys.readouterr().err


def test_a_repair_of_one_database_advises_the_command_that_stops_the_services(
    capsys: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(SITE_OPTION_VARIABLE, "")
    with mock.patch.object(Vacuum, "run"):
        raftctl("vacuum")
    assert "all databases, run: raftdjango vacuum --node NODE --all" in capsys.readouterr().err


def test_interrupt_reports_whether_the_change_may_still_complete(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "raftdjango.ops.health.status.node_client", mock.Mock(side_effect=KeyboardInterrupt)
    )
    with pytest.raises(CommandError, match="Nothing was changed") as caught:
        raftctl("verify")
    assert caught.value.returncode == 130
    with pytest.raises(CommandError, match="may still complete"):
        raftctl("promote", "n3")
    with pytest.raises(CommandError, match="To complete the removal"):
        raftctl("remove", "n3")


@pytest.mark.parametrize("seconds", ["0", "-1", "nan", "inf", "soon"])
def test_invalid_timeout_is_rejected(seconds: str) -> None:
    with pytest.raises(CommandError, match="--timeout"):
        raftctl("status", f"--timeout={seconds}")


@pytest.mark.parametrize("alias", ["plain", "nowhere"])
def test_non_replicated_alias_exits_with_status_2(alias: str) -> None:
    with pytest.raises(CommandError, match=r"default, other") as caught:
        raftctl("status", "--database", alias)
    assert caught.value.returncode == 2


def test_database_option_selects_the_alias() -> None:
    with raftnode_says({**LEADER_STATUS, "node": "n3"}, alias="other"):
        assert "group other" in raftctl("status", "--database", "other")


def test_project_without_replicated_database_exits_with_status_2(settings: Any) -> None:
    settings.DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3"}}
    with pytest.raises(CommandError, match="ENGINE") as caught:
        raftctl("status")
    assert caught.value.returncode == 2


@pytest.mark.parametrize("first", [True, False])
def test_common_options_work_before_or_after_the_subcommand(first: bool, tmp_path: Path) -> None:
    options = ["--settings", "demo_site.settings", "--pythonpath", ".", "-v", "2", "--traceback"]
    options += ["--no-color", "--skip-checks"]
    environment = {**os.environ, "DEMO_FOLDER": str(tmp_path), "DEMO_ENGINE": ""}
    environment.pop("DJANGO_SETTINGS_MODULE", None)
    subcommand = ["status", "--timeout", "0.1"]
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "django",
            "raftctl",
            *((options + subcommand) if first else (subcommand + options)),
        ],
        env=environment,
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert "unrecognized" not in done.stderr
    assert done.stderr.startswith("Traceback"), "as --traceback asks for"
    assert "manage.py raftnode" in done.stderr


@pytest.mark.parametrize("arguments", [["--verbosity", "0", "status"], ["status", "-v", "0"]])
def test_verbosity_is_parsed_before_or_after_the_subcommand(arguments: list[str]) -> None:
    parser = Command().create_parser("manage.py", "raftctl")
    assert parser.parse_args(arguments).verbosity == 0
    assert Command().create_parser("manage.py", "raftctl").parse_args(["status"]).verbosity == 1


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    "arguments", [[], ["dance"], ["status", "--database", "plain"], ["status", "--timeout", "0.1"]]
)
def test_shell_sees_exit_code_2(arguments: list[str], tmp_path: Path) -> None:
    """A usage error and a missing raftnode both cause exit status 2, without a traceback."""
    environment = {**os.environ, "DJANGO_SETTINGS_MODULE": "demo_site.settings"}
    done = run_python_text(
        ["manage.py", "raftctl", *arguments],
        env={**environment, "DEMO_FOLDER": str(tmp_path), "DEMO_ENGINE": ""},
        cwd=ROOT,
    )
    assert done.returncode == 2, done.stderr
    assert done.stdout == ""
    assert done.stderr
    assert "Traceback" not in done.stderr


def test_columns_line_up() -> None:
    text = format_table(
        ["node", "lag"], [["n1", "5"], ["a-long-name", "12,345"]], right_aligned={"lag"}
    )
    assert text.splitlines() == [
        "node            lag",
        "n1                5",
        "a-long-name  12,345",
    ]


@pytest.mark.parametrize(
    ("milliseconds", "words"),
    [
        (None, ""),
        (0, "0 ms ago"),
        (999, "999 ms ago"),
        (1000, "1 s ago"),
        (119_999, "1 min 59 s ago"),
        (90_000_000, "1 d 1 h ago"),
    ],
)
def test_ages_are_shown_in_words(milliseconds: int | None, words: str) -> None:
    assert format_time_ago(milliseconds) == words


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["alerts", "--database=default"], "does not accept --database"),
        (["autobackup", "--database=default"], "does not accept --database"),
        (["clone", "--database=default"], "does not accept --database"),
    ],
)
def test_option_that_would_have_no_effect_is_rejected(arguments: list[str], error: str) -> None:
    with (
        mock.patch.object(Operation, "run_in_terminal"),
        pytest.raises(CommandError, match=error) as raised,
    ):
        raftctl(*arguments)
    assert raised.value.returncode == 2


@pytest.mark.parametrize(("name", "accepts_database"), [("verify", True), ("admit-plain", False)])
def test_help_lists_only_the_options_that_a_command_accepts(
    name: str, accepts_database: bool, capsys: Any
) -> None:
    with pytest.raises(SystemExit):
        raftctl(name, "--help")
    assert ("--database " in capsys.readouterr().out) == accepts_database
