"""`stop`, `start` and `restart`, and the repairs that stop a machine, on simulated machines."""

import itertools
import json
import re
import shlex
from types import SimpleNamespace
from unittest import mock

import pytest

from raftdjango.formats.wire.relay import MESSAGE_PREFIX
from raftdjango.hosting.deploy.remote import commands, cutover, installed, lifecycle, resuming
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import COMPUTER
from tests.raftdjango.cli.script import raftdjango
from tests.raftdjango.hosting.deploy.fleet import CELERY, RAFTNODE, WEB, Host, Interrupted
from tests.raftdjango.hosting.deploy.proxy_model import PROXY, Balancer
from tests.raftdjango.hosting.deploy.restore_model import Restorer

ALL_UNITS = {RAFTNODE, WEB, CELERY}


def run(fleet, line, *answers):
    """Run a command, on a terminal if there are answers."""
    with (
        mock.patch("raftdjango.cli.context.read_config", lambda: fleet.config),
        mock.patch("sys.stdin", SimpleNamespace(isatty=lambda: bool(answers))),
        mock.patch("builtins.input", side_effect=answers),
    ):
        return raftdjango(*shlex.split(line))


def succeed(fleet, line, *answers):
    result = run(fleet, line, *answers)
    assert result.status == 0, result.stderr
    return result


def follow_advice(fleet, text):
    succeed(fleet, re.findall(r"'raftdjango (start[^']*)'", text)[-1])


def reboot(host):
    host.power_off()
    host.boot()


def running(fleet):
    return {node: set(host.running) for node, host in fleet.hosts.items()}


def assert_stopped(host):
    for _ in range(2):
        assert not host.running
        assert host.caddy.loaded
        assert "was stopped on purpose" in host.site.maintenance_file.read_text()
        reboot(host)


def assert_in_service(fleet, version=1):
    fleet.assert_runs(version)
    assert not any(host.site.stopped_file.exists() for host in fleet.hosts.values())


def hold(host, text="The restore is incomplete."):
    host.run(["systemctl", "stop", WEB, CELERY])
    host.write(host.site.maintenance_file, text)


class TestStop:
    def test_a_spare_machine_stops_without_a_question_and_stays_stopped(self, fleet):
        fleet.require_availability()
        output = succeed(fleet, "stop --node n2").stdout
        assert_stopped(fleet.hosts["n2"])
        follow_advice(fleet, output)
        assert_in_service(fleet)

    def test_the_whole_site_stops_only_after_a_confirmation(self, fleet):
        assert "--yes" in run(fleet, "stop").stderr
        assert run(fleet, "stop", "n").status == 1
        assert_in_service(fleet)
        output = succeed(fleet, "stop", "y").stdout
        for host in fleet.hosts.values():
            assert_stopped(host)
        succeed(fleet, "stop")
        follow_advice(fleet, output)
        assert_in_service(fleet)

    def test_no_application_outlives_what_it_needs(self, fleet):
        def check(kind):
            units = set().union(*running(fleet).values())
            if CELERY in units:
                assert all(WEB in host.running for host in fleet.hosts.values())
            if WEB in units:
                assert len(fleet.running_members()) == 3
            for host in fleet.hosts.values():
                assert WEB in host.running or host.site.maintenance_file.exists()

        fleet.on_step = check
        succeed(fleet, "stop --yes")

    def test_a_machine_that_the_majority_needs_requires_a_confirmation(self, fleet):
        fleet.hosts["n3"].power_off()
        assert "The majority needs n1" in run(fleet, "stop --node n1").stderr
        assert running(fleet)["n1"] == ALL_UNITS
        succeed(fleet, "stop --node n1 --yes")
        assert_stopped(fleet.hosts["n1"])

    def test_a_machine_that_its_proxy_cannot_cover_leaves_the_load_balancer(self, fleet):
        fleet.configure(balancer=["10.0.0.9"])
        for host in fleet.hosts.values():
            host.blocked_ports.add(fleet.config.ports.get("peers"))
        balancer = Balancer(fleet)
        succeed(fleet, "stop --node n2")
        assert not fleet.hosts["n2"].site.maintenance_file.exists()
        succeed(fleet, "start --node n2")
        succeed(fleet, "restart")
        assert balancer.removals == ["n2", "n1", "n2", "n3"]

    def test_an_interruption_leaves_each_machine_running_or_stopped(self, saved_fleet, monkeypatch):
        for count in itertools.count():
            fleet = saved_fleet.restore(monkeypatch)
            if not is_interrupted(fleet, "stop --yes", count):
                break
            for host in fleet.hosts.values():
                is_stopped = host.site.stopped_file.exists()
                assert set(host.running) == (set() if is_stopped else ALL_UNITS)
                assert host.site.maintenance_file.exists() == is_stopped
        assert count > 12


def is_interrupted(fleet, line, count):
    """Lose the connections before a call, and return whether the command got that far."""
    calls = itertools.count()

    def interrupt(kind):
        if kind != "change" and next(calls) == count:
            raise Interrupted

    fleet.on_step = interrupt
    try:
        succeed(fleet, line)
    except Interrupted:
        return True
    finally:
        fleet.on_step = lambda kind: None
    return False


@pytest.mark.parametrize(
    ("command", "units"), [("stop", set()), ("start", ALL_UNITS), ("restart", ALL_UNITS)]
)
def test_an_unreachable_machine_is_named_and_the_others_obey(fleet, command, units):
    if command == "start":
        succeed(fleet, "stop --yes")
    fleet.hosts["n1"].power_off()
    result = run(fleet, f"{command} --yes")
    assert result.status == 1
    assert "n1: The SSH login failed.\nThe services on n1 were not" in result.stderr
    assert running(fleet) == {"n1": set(), "n2": units, "n3": units}
    assert "Nothing was changed" in run(fleet, f"{command} --node n1").stderr
    succeed(fleet, f"{command} --node n2 --yes")


@pytest.mark.parametrize("command", ["stop", "start", "restart"])
def test_the_deploy_lock_of_every_machine_is_taken_first(fleet, command):
    with mock.patch.object(Host, "call", autospec=True, side_effect=Host.call) as call:
        succeed(fleet, f"{command} --node n2")
    calls = [(item.args[1].__name__, item.args[0].node) for item in call.call_args_list]
    checks = {"read_env_file", "find_versions", "runs_legacy_release"}
    calls = [item for item in calls if item[0] not in checks]
    assert calls[:3] == [("lock", "n1"), ("lock", "n2"), ("lock", "n3")]


class TestDeploy:
    @pytest.mark.parametrize("line", ["stop --node n2", "stop --yes"])
    @pytest.mark.parametrize("schema", [0, 1])
    def test_a_deploy_starts_stopped_machines(self, fleet, line, schema):
        succeed(fleet, line)
        fleet.deploy(2, schema=schema)
        assert_in_service(fleet, 2)

    def test_empty_machines_never_start_before_the_data(self, fleet):
        succeed(fleet, "stop --yes")
        fleet.hosts["n1"].cluster = fleet.hosts["n2"].cluster = None
        fleet.members = {"n3": fleet.members["n3"]}
        with pytest.raises(OperationAborted, match="new, empty cluster"):
            fleet.deploy(2, skipped_nodes=["n3"])
        assert not any(running(fleet).values())
        fleet.deploy(2)
        assert_in_service(fleet, 2)

    def test_a_stopped_machine_can_return_to_its_release(self, fleet):
        succeed(fleet, "stop --node n2")
        with pytest.raises(OperationAborted, match="back in service with the previous release"):
            fleet.deploy(2, crashes=WEB)
        versions = fleet.hosts["n2"].versions()
        assert versions[WEB] == versions[CELERY] == 1

    def test_a_stop_does_not_change_which_release_is_the_previous(self, fleet):
        fleet.deploy(2)
        succeed(fleet, "stop --yes")
        succeed(fleet, "rollback --yes")
        assert_in_service(fleet)

    def test_a_skipped_machine_stays_stopped_and_is_told_to_deploy(self, fleet):
        succeed(fleet, "stop --node n2")
        fleet.deploy(2, schema=1, skipped_nodes=["n2"], allow_downtime=True)
        assert_stopped(fleet.hosts["n2"])
        result = run(fleet, "start --node n2")
        assert result.status == 1
        assert "has missed a deploy" in result.stderr
        fleet.deploy(2, schema=1)
        assert_in_service(fleet, 2)


class TestStart:
    @pytest.mark.parametrize("command", ["start", "restart"])
    @pytest.mark.parametrize("is_stopped", [False, True])
    def test_no_code_starts_on_a_site_that_is_held(self, fleet, command, is_stopped):
        succeed(fleet, "stop --node n2")  # This machine does not learn of the hold.
        hold(fleet.hosts["n1"])
        hold(fleet.hosts["n3"])
        if is_stopped:
            succeed(fleet, "stop --yes")
        for option in ("", "--node n2"):
            result = run(fleet, f"{command} --yes {option}")
            assert result.status == 1
            assert "The restore is incomplete." in result.stderr
        assert running(fleet) == dict.fromkeys(fleet.hosts, frozenset({RAFTNODE}))
        assert all(host.site.maintenance_file.exists() for host in fleet.hosts.values())
        assert CELERY in fleet.hosts["n1"].enabled  # The end of a restore starts only such units.

    def test_one_held_machine_does_not_hold_a_site_that_serves(self, fleet):
        succeed(fleet, "stop --node n2")
        hold(fleet.hosts["n1"])
        succeed(fleet, "start --node n2")
        assert running(fleet) == {"n1": {RAFTNODE}, "n2": ALL_UNITS, "n3": ALL_UNITS}

    def test_an_unfinished_cutover_is_left_to_its_watchdog(self, fleet):
        host = fleet.hosts["n1"]
        host.call(cutover.begin, {"release": "new"})
        succeed(fleet, "stop --node n1")
        host.run_watchdog()
        assert_stopped(host)
        assert run(fleet, "start --node n1").status == 1
        assert set(host.running) == {RAFTNODE}
        host.run_watchdog()
        assert_in_service(fleet)

    def test_one_machine_starts_without_a_majority(self, fleet):
        succeed(fleet, "stop --yes")
        assert "accepts no writes" in succeed(fleet, "start --node n1").stderr
        assert running(fleet)["n1"] == ALL_UNITS

    def test_the_raftnodes_can_run_while_the_site_stays_stopped(self, fleet):
        succeed(fleet, "stop --yes")
        succeed(fleet, "start --raftnodes-only")
        for host in fleet.hosts.values():
            reboot(host)
            assert set(host.running) == {RAFTNODE}
            assert host.site.maintenance_file.exists()
        succeed(fleet, "start")
        assert_in_service(fleet)

    def test_a_service_that_crashes_is_an_error(self, fleet):
        succeed(fleet, "stop --node n1")
        next(iter(fleet.projects.values()))["crashes"] = CELERY
        assert f"n1: {CELERY} exited" in run(fleet, "start").stderr

    def test_empty_machines_never_start_before_the_data(self, fleet):
        succeed(fleet, "stop --yes")
        fleet.hosts["n1"].cluster = fleet.hosts["n2"].cluster = None
        assert "new, empty cluster" in run(fleet, "start --node n1").stderr
        assert not running(fleet)["n1"]
        fleet.members = {"n3": fleet.members["n3"]}
        succeed(fleet, "start")
        assert_in_service(fleet)


def test_a_machine_that_is_missing_one_database_counts_as_empty(tmp_path, monkeypatch):
    paths = {alias: tmp_path / alias for alias in ("default", "files")}
    code = {"layout": {"groups": paths, "databases": paths}}
    monkeypatch.setattr(installed, "find_code", lambda site, unit: code)
    site = SimpleNamespace(raftnode_unit=RAFTNODE)
    paths["files"].write_text("data")
    assert not lifecycle.has_data(site)
    paths["default"].write_text("data")
    assert lifecycle.has_data(site)


class TestRestart:
    def test_every_service_restarts_while_the_site_stays_available(self, fleet):
        fleet.require_availability()
        for host in fleet.hosts.values():
            host.starts.clear()
        succeed(fleet, "restart")
        assert_in_service(fleet)
        for host in fleet.hosts.values():
            assert sorted(host.starts) == sorted({PROXY, *ALL_UNITS})

    def test_the_requests_of_a_single_server_wait(self, new_fleet):
        fleet = new_fleet(1)
        fleet.deploy(1)
        host = fleet.hosts["n1"]
        health = set()
        fleet.on_step = lambda kind: health.add(
            (host.passes_health_check() or host.web_status(), host.site.maintenance_file.exists())
        )
        succeed(fleet, "restart")
        assert health == {(True, False)}
        assert host.starts.count(RAFTNODE) == 2

    def test_a_broken_machine_comes_first(self, fleet):
        fleet.hosts["n3"].running.clear()
        fleet.require_availability()
        succeed(fleet, "restart")
        assert_in_service(fleet)

    def test_an_outage_requires_a_confirmation(self, fleet):
        succeed(fleet, "stop --node n3")
        assert "The majority needs n1" in run(fleet, "restart").stderr
        assert "n3: This machine stays stopped" in succeed(fleet, "restart", "y").stdout
        assert_stopped(fleet.hosts["n3"])
        succeed(fleet, "restart --node n3")
        assert_in_service(fleet)

    def test_no_majority_is_needed(self, fleet):
        fleet.hosts["n2"].power_off()
        fleet.hosts["n3"].power_off()
        fleet.hosts["n1"].starts.clear()
        succeed(fleet, "restart --node n1")
        assert set(fleet.hosts["n1"].starts) >= ALL_UNITS

    def test_a_machine_that_fails_to_return_ends_the_command(self, fleet):
        next(iter(fleet.projects.values()))["crashes"] = WEB
        fleet.require_availability()
        result = run(fleet, "restart")
        assert result.status == 1
        assert "The services on n2, n3 were not restarted." in result.stderr
        assert not fleet.hosts["n1"].site.switching_file.exists()


class TestRestore:
    """An operator stops the site to limit the damage of an accident, and then restores it."""

    @pytest.fixture
    def restorer(self, fleet, monkeypatch):
        succeed(fleet, "stop --yes")
        succeed(fleet, "start --raftnodes-only")
        return Restorer(fleet, monkeypatch)

    def assert_no_code_runs(self, fleet):
        assert running(fleet) == dict.fromkeys(fleet.hosts, frozenset({RAFTNODE}))
        for host in fleet.hosts.values():
            assert host.site.maintenance_file.exists()
            assert not host.site.holding_file.exists()

    def test_a_command_advises_a_start_that_keeps_the_site_stopped(self, fleet, raftctl):
        succeed(fleet, "stop --yes")
        follow_advice(fleet, run(fleet, "restore latest --dry-run").stderr)
        self.assert_no_code_runs(fleet)

    @pytest.mark.parametrize("line", ["restore latest", "restore latest --dry-run"])
    def test_an_error_does_not_end_with_the_advice_to_start_one_machine(
        self, fleet, raftctl, monkeypatch, line
    ):
        def fail(host, arguments):
            advice = f"start it with '{COMPUTER.command('start', node=host.node)}'"
            host.handle_output("stderr", f"CommandError: If the raftnode is not running, {advice}.")
            return 1

        monkeypatch.setattr(raftctl, "start", fail)
        succeed(fleet, "stop --yes")
        follow_advice(fleet, run(fleet, line).stderr)
        self.assert_no_code_runs(fleet)

    @pytest.mark.parametrize("failing_alias", [None, "files", "default"])
    def test_the_site_stays_stopped(self, fleet, restorer, failing_alias):
        fleet.on_step = lambda kind: self.assert_no_code_runs(fleet)
        if failing_alias:
            with pytest.raises(OperationAborted, match="has failed"):
                restorer.restore(0, failing_alias=failing_alias)
        restorer.restore(0)
        fleet.on_step = lambda kind: None
        follow_advice(fleet, "".join(fleet.dialog.messages))
        assert_in_service(fleet)

    def test_a_partly_restored_site_does_not_start(self, fleet, restorer):
        with pytest.raises(OperationAborted, match="partly restored"):
            restorer.restore(0, failing_alias="default")
        assert "partly restored" in run(fleet, "start").stderr
        self.assert_no_code_runs(fleet)
        restorer.restore(0)
        assert_in_service(fleet)

    def test_a_start_waits_for_the_outcome_of_an_interrupted_restore(self, fleet, restorer):
        interrupt = mock.patch.object(resuming, "_examine", side_effect=Interrupted)
        with interrupt, pytest.raises(Interrupted):
            restorer.restore(0)
        assert run(fleet, "start").status == 1
        self.assert_no_code_runs(fleet)
        for host in fleet.hosts.values():
            host.run_watchdog()
        assert_in_service(fleet)

    def test_missing_migrations_are_left_to_a_deploy(self, fleet, monkeypatch):
        fleet.deploy(2, schema=1)
        succeed(fleet, "stop --yes")
        succeed(fleet, "start --raftnodes-only")
        with pytest.raises(OperationAborted, match="stays in maintenance"):
            Restorer(fleet, monkeypatch).restore(0)
        assert run(fleet, "start").status == 1
        self.assert_no_code_runs(fleet)
        fleet.deploy(2, schema=1)
        assert_in_service(fleet, 2)


class Raftctl:
    """A subcommand that asks one question, unless it is `vacuum` or a dry run."""

    def __init__(self, fleet, monkeypatch):
        self.fleet = fleet
        self.status = 0
        self.runs = []
        real_call = Host.call

        def call(host, function, *args, **kwargs):
            if function not in {commands.start, commands.reply}:
                return real_call(host, function, *args, **kwargs)
            fleet.step("call")
            return getattr(self, function.__name__)(host, args[0])

        monkeypatch.setattr(Host, "call", call)

    def start(self, host, arguments):
        assert not host.running
        assert "--yes" not in arguments
        self.name = arguments[1]
        if self.name in {"vacuum", "adopt"} or "--dry-run" in arguments:
            return self._finish(host)
        return json.dumps(["confirm", "Really?"])

    def reply(self, host, line):
        if error := json.loads(line).get("error"):
            host.handle_output("stderr", f"CommandError: {error}")
            return 1
        if self.name == "recover":
            self.fleet.members = {host.node: host.site.node_url}
        elif self.name == "set-aside":
            host.cluster = None
        return self._finish(host)

    def _finish(self, host):
        self.runs.append(self.name)
        host.handle_output("stdout", MESSAGE_PREFIX + json.dumps(["report", {"done": True}]))
        return self.status


@pytest.fixture
def raftctl(fleet, monkeypatch):
    return Raftctl(fleet, monkeypatch)


def lose_majority(fleet):
    fleet.hosts["n2"].power_off()
    fleet.hosts["n3"].power_off()


class TestRepairs:
    @pytest.mark.parametrize("name", ["vacuum", "adopt", "set-aside"])
    def test_the_services_stop_after_a_confirmation_and_return(self, fleet, raftctl, name):
        fleet.require_availability()
        starts = list(fleet.hosts["n2"].starts)
        assert run(fleet, f"{name} --node n2", "n").status == 1
        assert fleet.hosts["n2"].starts == starts
        assert json.loads(succeed(fleet, f"{name} --node n2 --yes --json").stdout) == {"done": True}
        assert raftctl.runs == [name]
        assert_in_service(fleet)

    @pytest.mark.parametrize("line", ["vacuum --yes", "set-aside"])
    def test_the_services_return_if_nothing_has_changed(self, fleet, raftctl, line):
        raftctl.status = 1
        assert run(fleet, f"{line} --node n2", "y", "n").status == 1
        assert_in_service(fleet)

    def test_the_services_stay_stopped_if_files_may_have_changed(self, fleet, raftctl):
        raftctl.status = 1
        error = run(fleet, "set-aside --node n2 --yes").stderr
        assert_stopped(fleet.hosts["n2"])
        raftctl.status = 0
        succeed(fleet, "set-aside --node n2 --yes")
        assert_stopped(fleet.hosts["n2"])
        follow_advice(fleet, error)
        assert_in_service(fleet)

    def test_a_lost_connection_never_starts_changed_files(self, saved_fleet, monkeypatch):
        outcomes = set()
        for count in itertools.count():
            with monkeypatch.context() as patches:
                fleet = saved_fleet.restore(patches)
                raftctl = Raftctl(fleet, patches)
                if not is_interrupted(fleet, "clone --node n2 --yes", count):
                    break
                if raftctl.runs or fleet.hosts["n2"].site.stopped_file.exists():
                    assert_stopped(fleet.hosts["n2"])
                else:
                    assert_in_service(fleet)
                outcomes.add(bool(raftctl.runs))
        assert outcomes == {False, True}

    @pytest.mark.parametrize("name", ["set-aside", "clone"])
    def test_a_machine_without_a_source_of_data_stays_stopped(self, fleet, raftctl, name):
        lose_majority(fleet)
        assert "stay stopped" in succeed(fleet, f"{name} --node n1 --yes").stdout
        assert_stopped(fleet.hosts["n1"])

    def test_a_raftnode_that_was_stopped_by_hand_stays_stopped(self, fleet, raftctl):
        host = fleet.hosts["n2"]
        host.run(["systemctl", "stop", RAFTNODE])
        assert "Pass --yes" in run(fleet, "vacuum --node n2").stderr
        succeed(fleet, "vacuum --node n2 --yes")
        assert set(host.running) == {WEB, CELERY}
        host.run(["systemctl", "start", RAFTNODE])
        assert_in_service(fleet)

    def test_a_working_cluster_is_not_recovered(self, fleet, raftctl):
        fleet.on_step = lambda kind: fleet.assert_runs(1)
        assert "nothing to recover" in run(fleet, "recover --node n1 --yes").stderr

    @pytest.mark.parametrize("is_stopped", [False, True])
    def test_a_recovery_returns_to_three_machines(self, fleet, raftctl, is_stopped):
        lose_majority(fleet)
        if is_stopped:
            succeed(fleet, "stop --node n1 --yes")
        before = running(fleet)
        succeed(fleet, "recover --node n1 --dry-run --yes")
        assert running(fleet) == before
        succeed(fleet, "recover --node n1 --yes")
        fleet.assert_available()
        fleet.add_host("n2")
        fleet.add_host("n3")
        fleet.deploy(1)
        assert_in_service(fleet)

    def test_no_code_runs_on_data_with_a_gap_until_it_has_been_checked(self, fleet, raftctl):
        lose_majority(fleet)
        output = succeed(fleet, "recover --node n1 --skip-missing --yes").stdout
        assert running(fleet)["n1"] == {RAFTNODE}
        follow_advice(fleet, output)
        assert running(fleet)["n1"] == ALL_UNITS
