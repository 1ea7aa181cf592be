"""What `raftdjango restore` does around the restore, for which a script stands in here."""

import json
import re

import pytest

from raftdjango.cli.terminal import Terminal
from raftdjango.hosting.deploy import retained
from raftdjango.hosting.over_ssh import restore_steps
from raftdjango.hosting.over_ssh.operating import SiteServices
from raftdjango.ops.text import times
from tests.raftdjango.cli.script import raftdjango
from tests.raftdjango.hosting.over_ssh.machines import NEW, OLD, SYSTEMCTL
from tests.raftdjango.hosting.over_ssh.restore_script import AFTER, CLOSED, FITS, PAUSED, install
from tests.raftdjango.ops.databases import stock_database

pytestmark = pytest.mark.needs("ssh")


def test_workers_pause_only_after_the_confirmation(hosts, settings, monkeypatch):
    settings.TIME_ZONE = "Asia/Tokyo"
    monkeypatch.setattr(times, "MACHINE_ZONE", hosts[0].root / "missing")
    install(hosts)
    assert "--yes" in raftdjango("restore", "latest").stderr
    assert [host.actions() for host in hosts] == [[], []]
    result = raftdjango("restore", "10", "minutes", "ago", "--yes")
    assert result.status == 0
    shown = re.search(r"means (.*\+09:00) .*Asia/Tokyo.*\+00:00 on this computer", result.stdout)
    assert f'"as_of": "{shown[1]}"' in result.stdout
    assert "unlocked" not in result.stdout
    assert [host.actions() for host in hosts] == [AFTER["restored"]] * 2


def test_no_web_server_runs_while_the_databases_are_replaced(hosts):
    install(hosts)
    output = raftdjango("restore", "latest", "--yes").stdout
    for host in hosts:
        assert f"{host.root.name}/systemctl" in output
        assert f"{host.root.name}/run/shop.holding" in output
        assert not host.markers()
    assert "The site has no proxy that could hold requests, so they failed for" in output


def test_all_machines_resume_if_one_cannot_stop_its_web_server(hosts):
    install(hosts)
    hosts[1].script("bin/systemctl", f'[ "$*" = "stop shop-web.service" ] && exit 1{SYSTEMCTL}')
    assert raftdjango("restore", "latest", "--yes").status == 1
    for host in hosts:
        assert host.actions()[-2:] == ["start web", "start celery"]
        assert not host.markers()


def test_a_restore_starts_no_web_server_that_a_cutover_or_the_operator_has_stopped(hosts):
    install(hosts)
    hosts[0].write("var/lib/shop.maintenance", "The cutover failed.")
    hosts[1].write("states/shop-web.service", "inactive")
    assert raftdjango("restore", "latest", "--yes").status == 0
    assert not any("start web" in action for host in hosts for action in host.actions())
    assert [host.markers() for host in hosts] == [{"maintenance"}, set()]


def test_a_lagging_machine_does_not_resume(hosts):
    install(hosts[:1])
    install(hosts[1:], "incomplete")
    result = raftdjango("restore", "latest", "--yes")
    assert result.status == 0
    assert "n2: This machine has not confirmed" in result.stdout
    assert (hosts[1].root / "units/shop-cutover.service").exists()
    assert [host.actions() for host in hosts] == [AFTER["restored"], PAUSED]
    assert [host.markers() for host in hosts] == [set(), CLOSED]


def test_a_lagging_machine_holds_its_visitors_until_another_machine_serves(hosts):
    install(hosts[:1])
    hosts[1].on_manage(
        'cd "$MACHINE"; touch peer-checks\n'
        "for _ in $(seq 600); do [ $(wc -l < peer-checks) -ge 2 ] && break; sleep 0.1; done\n"
        "ls run/*.holding > seen; touch has-peer\n"
        "for _ in $(seq 600); do [ -e run/shop.holding ] && sleep 0.1; done\n"
        f"ls run/*.holding var/lib/*.maintenance >> seen; echo '{FITS}'; echo restored"
    )
    assert raftdjango("restore", "latest", "--yes").status == 0
    seen = (hosts[1].root / "seen").read_text().split()
    assert seen == ["run/shop.holding", "var/lib/shop.maintenance"]
    assert hosts[1].actions() == AFTER["restored"]
    assert not hosts[1].markers()


@pytest.mark.parametrize("outcome", AFTER)
def test_another_machine_tells_the_outcome_if_the_raftnode_has_failed(hosts, outcome):
    install(hosts[:1], "incomplete")
    install(hosts[1:], outcome)
    assert raftdjango("restore", "latest", "--yes").status == 1
    assert hosts[1].actions() == AFTER[outcome][: len(AFTER["unchanged"])]
    assert hosts[0].actions() == PAUSED


def test_no_visitor_waits_for_a_machine_that_failed_while_the_data_was_sent(hosts, monkeypatch):
    def fail_afterward(site, original=SiteServices.pause_workers):
        original(site)
        hosts[1].go_down()

    monkeypatch.setattr(SiteServices, "pause_workers", fail_afterward)
    install(hosts)
    assert raftdjango("restore", "latest", "--yes").status == 1
    assert hosts[0].actions() == ["kill celery", "stop celery", "start web", "start celery"]


def test_a_web_server_that_does_not_start_again_is_an_error(hosts):
    install(hosts)
    fail = "case $* in enable*web*) echo failed >&2; exit 1; esac"
    hosts[0].script("bin/systemctl", fail + SYSTEMCTL)
    result = raftdjango("restore", "latest", "--yes", "--skip=n2")
    assert result.status == 1
    assert "journalctl -u shop-web.service" in result.stderr
    assert hosts[0].actions()[-1] == "start celery"
    assert not hosts[0].markers()


def test_an_incomplete_restore_does_not_change_the_target_of_a_rollback(hosts, monkeypatch):
    targets = []
    hosts[0].install(NEW)
    install(hosts, "incomplete")
    raftdjango("restore", "latest", "--yes", "--skip=n2")

    def find_target(session, machines, *args, **kwargs):
        targets.append(retained._previous_release(machines))

    monkeypatch.setattr(restore_steps, "restore_running_site", find_target)
    raftdjango("restore", "latest", "--yes", "--skip=n2")
    assert targets == [OLD]


def test_only_a_complete_restore_resumes_a_half_restored_site(hosts):
    for outcome in ("incomplete", "unchanged", "restored"):
        install(hosts, outcome)
        result = raftdjango("restore", "latest", "--yes", "--skip=n2")
        assert ("remain stopped" in result.stderr) == (outcome == "incomplete")
        assert ("start celery" in hosts[0].actions()) == (outcome == "restored")
        assert hosts[0].markers() == (set() if outcome == "restored" else CLOSED)
        for service in ("celery", "web"):
            hosts[0].write(f"states/shop-{service}.service", "inactive")


def test_a_machine_that_is_down_must_be_skipped(hosts):
    install(hosts)
    hosts[0].go_down()
    assert raftdjango("restore", "latest", "--yes").status == 1
    assert hosts[1].actions() == []
    result = raftdjango("restore", "latest", "--yes", "--skip=n1")
    assert "will not stop the site on n1" in result.stderr
    assert result.status == 0
    assert hosts[1].actions() == AFTER["restored"]


@pytest.mark.parametrize("source", ["warning", "misfit"])
def test_code_that_does_not_fit_is_not_started(hosts, source):
    misfit = json.dumps({"misfit": "Deploy now."})
    if source == "warning":
        install(hosts, warning="Deploy now.")
    else:
        line = f"[ $2 = await-restore ] && echo '{misfit}' && echo restored && exit"
        install(hosts, first_line=line)
    result = raftdjango("restore", "latest", "--yes", "--skip=n2")
    assert result.status == 1
    assert re.search(r"(?s)has been restored.*maintenance on n1.*raftdjango deploy", result.stderr)
    assert "Deploy now." in (hosts[0].root / "var/lib/shop.maintenance").read_text()
    assert hosts[0].actions() == PAUSED


@pytest.mark.parametrize(("answer", "actions"), [("y", AFTER["restored"]), ("", [])])
def test_the_operator_answers_on_a_terminal(hosts, monkeypatch, answer, actions):
    install(hosts)
    monkeypatch.setattr(Terminal, "can_ask", True)
    monkeypatch.setattr("builtins.input", lambda prompt: answer)
    raftdjango("restore", "latest", "--skip=n2")
    assert hosts[0].actions() == actions


def test_the_machine_interprets_a_time_from_its_journal(hosts):
    hosts[0].on_manage('echo "$@"')
    assert '"Dec  6 14:02:59"' in raftdjango("restore", "Dec  6 14:02:59", "--dry-run").stdout


def test_dismissing_missing_writes_pauses_nothing(hosts):
    hosts[0].on_manage('echo "$@"')
    result = raftdjango("restore", "--dismiss", "aa-1", "--yes")
    assert '"dismissed_timelines": "aa-1"' in result.stdout
    assert [host.actions() for host in hosts] == [[], []]


def test_a_variable_does_not_garble_the_undo_command(hosts):
    hosts[0].write("etc/shop.env", "QUEUE=default\n")
    hosts[0].on_manage("echo --undo default:7")
    assert "--undo default:7" in raftdjango("restore", "latest", "--dry-run").stdout


def test_any_failure_on_empty_machines_warns_against_a_deploy(hosts, monkeypatch):
    (hosts[0].root / "units/shop-web.service").unlink()
    monkeypatch.setattr(restore_steps, "deploy", lambda request, dialog: None)
    hosts[0].on_manage("exit 2")
    assert "without your data" in raftdjango("restore", "latest", "--yes", "--skip=n2").stderr


def test_empty_machines_need_the_secrets(hosts):
    for name in ("units/shop-web.service", "etc/shop.env"):
        (hosts[0].root / name).unlink()
    assert "Add --env-file" in raftdjango("restore", "latest", "--yes", "--skip=n2").stderr


def test_a_typed_file_is_on_this_computer(hosts, tmp_path):
    file = stock_database(tmp_path / "old.sqlite3")
    hosts[0].on_manage("""ls "$(echo "$@" | sed 's/.*"file": "\\([^"]*\\)".*/\\1/')" """)
    result = raftdjango("restore", file, "--missing-rows", "shop.Order")
    assert re.search(r"^/.*/old.sqlite3$", result.stdout, re.MULTILINE), result
    assert str(file) not in result.stdout

    result = raftdjango("restore", tmp_path / "on-a-machine", "--yes")
    assert re.search("not a file on this computer.*--node NODE raftctl restore", result.stderr)


def test_a_machine_of_the_previous_release_is_not_paused(hosts):
    hosts[0].on_manage('echo "usage: error: unrecognized arguments: --request" >&2; exit 2')
    result = raftdjango("restore", "latest", "--yes")
    assert "another version of raftdjango" in result.stderr
    assert not any("stop" in action for host in hosts for action in host.actions())
