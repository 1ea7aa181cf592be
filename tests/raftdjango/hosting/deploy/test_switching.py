"""A rolling deploy strands no task, and reports the services that crash meanwhile."""

import itertools
from contextlib import nullcontext

import pytest

from raftdjango.hosting.deploy.remote import services
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.hosting.deploy.fleet import CELERY, RAFTNODE, WEB, Interrupted

pytestmark = pytest.mark.extended

PROCESS = "shop-process-rq.service"
UNITS = (RAFTNODE, WEB, CELERY, PROCESS)


def versions(fleet, unit):
    return [host.versions().get(unit) for host in fleet.hosts.values()]


def can_strand_task(fleet, worker=CELERY):
    has_visitors = [
        host
        for host in fleet.hosts.values()
        if host.web_status() == "ok" or (host.caddy.is_listening and not host.caddy.has_peer())
    ]
    senders = [host.versions().get(WEB) for host in has_visitors] + versions(fleet, worker)
    return 2 in senders and 1 in versions(fleet, worker)


def after_message(fleet, text, action):
    def watch(kind):
        if any(text in message for message in fleet.dialog.messages):
            fleet.on_step = lambda kind: None
            action()

    fleet.dialog.messages.clear()
    fleet.on_step = watch


def interrupt():
    raise Interrupted


@pytest.mark.parametrize("scenario", ["update", "new machine", "no forwarding"])
def test_no_previous_worker_runs_once_new_code_can_send_a_task(fleet, scenario):
    fleet.configure(balancer=[])
    if scenario == "new machine":
        fleet.add_host("n4")
    if scenario == "no forwarding":
        for host in fleet.hosts.values():
            host.blocked_ports.add(7002)
    seen = set()
    fleet.on_step = lambda kind: seen.add(can_strand_task(fleet))
    fleet.deploy(2)
    fleet.assert_runs(2)
    assert seen == {False}


@pytest.mark.parametrize(
    ("setting", "unpaused"),
    [([], {PROCESS}), (["rq"], set()), (True, set()), (False, {CELERY, PROCESS})],
)
def test_setting_selects_the_workers(new_fleet, setting, unpaused):
    fleet = new_fleet(2)
    fleet.raftnode_code = "unchanged"
    fleet.configure(pause_workers=setting)
    fleet.deploy(1, units=UNITS)
    seen = set()
    fleet.on_step = lambda kind: seen.update(
        unit for unit in (CELERY, PROCESS) if versions(fleet, unit) == [2, 1]
    )
    fleet.deploy(2, units=UNITS)
    assert seen == unpaused


def test_code_that_cannot_serve_a_page_does_not_affect_tasks(fleet):
    seen = set()
    fleet.on_step = lambda kind: seen.add(tuple(versions(fleet, CELERY)))
    with pytest.raises(OperationAborted):
        fleet.deploy(2, page=500)
    assert seen == {(1, 1, 1), (None, 1, 1)}


def test_new_machine_is_not_mistaken_for_a_switched_machine(fleet):
    fleet.config.migrate.append("files")
    fleet.deploy(2)
    fleet.config.migrate.remove("files")
    fleet.add_host("n4")
    seen = set()
    fleet.on_step = lambda kind: seen.add(tuple(versions(fleet, CELERY)))
    with pytest.raises(OperationAborted, match="HTTP 500"):
        fleet.deploy(3, page=500)
    assert seen == {(2, 2, 2, None), (None, 2, 2, None)}


def test_broken_worker_gets_no_visitors_and_the_others_resume_before_the_rollback(fleet):
    def check(kind):
        host = fleet.hosts["n1"]
        assert host.web_status() != "ok" or host.versions()[WEB] == 1
        if "n1: Returning to the previous release." in fleet.dialog.messages:
            assert versions(fleet, CELERY)[1:] == [1, 1]

    fleet.on_step = check
    with pytest.raises(OperationAborted, match="back in service"):
        fleet.deploy(2, crashes=CELERY)


def test_workers_resume_after_an_interruption_until_the_deploy_is_repeated(fleet):
    after_message(fleet, "n1: Running release", interrupt)
    with pytest.raises(Interrupted):
        fleet.deploy(2)
    assert versions(fleet, CELERY) == [2, 1, 1]
    seen = []
    after_message(fleet, "Restarting the services", lambda: seen.extend(versions(fleet, CELERY)))
    fleet.deploy(2)
    assert seen == [2, None, None]


# -- Crashes ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("unit", "schema", "moment", "advice"),
    [
        (WEB, 0, "n2: Restarting", "not started on n3"),
        (CELERY, 0, "n3: Running release", "raftdjango rollback"),
        (WEB, 1, "Requests were held", "raftdjango rollback"),
    ],
)
def test_crash_fails_only_the_deploy_in_which_it_happens(fleet, unit, schema, moment, advice):
    after_message(fleet, moment, lambda: fleet.hosts["n1"].starts.append(unit))
    with pytest.raises(OperationAborted, match=f"(?s)n1: {unit} exited.*{advice}"):
        fleet.deploy(2, schema=schema)
    fleet.deploy(2, schema=schema)
    fleet.assert_runs(2)


def test_extra_process_may_exit_on_purpose(new_fleet, monkeypatch):
    fleet = new_fleet(1)
    monkeypatch.setattr(services.StartedUnit, "has_exited_cleanly", lambda unit: True)
    after_message(fleet, "Running release", lambda: fleet.hosts["n1"].starts.append(PROCESS))
    fleet.deploy(1, units=UNITS)


@pytest.mark.parametrize(
    ("line", "count", "fails"),
    [
        ("[WARNING] Worker (pid:{}) was sent SIGSEGV!", 3, True),
        ("Worker {} exited with status -9.", 3, True),
        ("[ERROR] Worker (pid:{}) exited with code 1.", 2, False),
        ("Not Found: /Worker {} exited with status 1", 3, False),
        ("[INFO] Worker (pid:{}) was sent SIGTERM!", 3, False),
    ],
)
def test_web_workers_must_not_keep_crashing(new_fleet, monkeypatch, line, count, fails):
    log = "\n".join(map(line.format, range(count)))
    monkeypatch.setattr(services.StartedUnit, "read_log", lambda unit, lines: log)
    with pytest.raises(OperationAborted, match="have crashed") if fails else nullcontext():
        new_fleet(1).deploy(1)


# -- A release that changes only the code ----------------------------------------------------------


@pytest.fixture
def steady_fleet(new_fleet):
    fleet = new_fleet(3)
    fleet.raftnode_code = "unchanged"
    fleet.deploy(1)
    return fleet


@pytest.mark.parametrize("change", ["code", "units", "raftnode", "uploads"])
def test_later_machines_start_their_workers_first_if_only_the_code_changes(steady_fleet, change):
    fleet = steady_fleet
    if change == "raftnode":
        fleet.raftnode_code = "changed"
    if change == "uploads":
        fleet.config.migrate.append("files")
        fleet.deploy(1, restart_raftnodes=True)
        fleet.layout = {"storages": {"default": "replicated:files/default"}}
    early_nodes = set()

    def watch(kind):
        fleet.assert_available()
        assert not can_strand_task(fleet)
        for node, host in fleet.hosts.items():
            if (host.versions().get(WEB), host.versions().get(CELERY)) == (1, 2):
                early_nodes.add(node)

    fleet.on_step = watch
    fleet.deploy(2, units=UNITS if change == "units" else (RAFTNODE, WEB, CELERY))
    assert early_nodes == ({"n2", "n3"} if change == "code" else set())


def test_worker_that_crashes_while_the_web_server_stops_causes_a_rollback(steady_fleet):
    fleet = steady_fleet
    host = fleet.hosts["n2"]

    def crash_once(kind):
        if host.versions().get(CELERY) == 2 and WEB not in host.running:
            host.starts.append(CELERY)
            fleet.require_availability()

    fleet.on_step = crash_once
    with pytest.raises(OperationAborted, match=f"(?s)n2: {CELERY} exited.*previous release"):
        fleet.deploy(2)
    assert versions(fleet, WEB) == versions(fleet, CELERY) == [2, 1, 1]


@pytest.mark.parametrize("count", range(8))
def test_switch_of_a_later_machine_survives_a_power_failure(steady_fleet, count):
    fleet = steady_fleet
    changes = itertools.count()

    def cut_power(kind):
        fleet.assert_available()
        is_switching = "n2: Restarting the services." in fleet.dialog.messages
        if is_switching and kind == "change" and next(changes) == 2 * count:
            raise Interrupted

    fleet.dialog.messages.clear()
    fleet.on_step = cut_power
    with pytest.raises(Interrupted):
        fleet.deploy(2)
    fleet.hosts["n2"].power_off()
    fleet.hosts["n2"].boot()
    fleet.require_availability()
    fleet.deploy(2)
    fleet.assert_runs(2)
