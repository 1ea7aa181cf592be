"""Whatever happens during a cutover, no code runs against an incompatible schema."""

import itertools
import queue
import random
import re
from contextlib import suppress
from dataclasses import replace
from unittest import mock

import pytest

from raftdjango.hosting.cutover.migrating import choose_fit
from raftdjango.hosting.deploy import migration_plan
from raftdjango.hosting.deploy.remote import activation, cutover, workers
from raftdjango.hosting.deploy.remote.system import StepFailed
from raftdjango.ops.errors import OperationAborted, UsageError
from tests.raftdjango.hosting.deploy.fleet import CELERY, RAFTNODE, WEB, Interrupted, PowerLost
from tests.raftdjango.hosting.deploy.schema_model import migration_step
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.extended


def assert_code_fits(fleet):
    for host in fleet.hosts.values():
        for unit in host.running.keys() - {RAFTNODE}:
            assert host.running[unit]["schema"] == fleet.schema.applied


def require_no_failed_request(fleet):
    def check(kind):
        assert_code_fits(fleet)
        assert fleet.has_majority()
        for host in fleet.hosts.values():
            is_served = host.web_status() == "ok" or host.caddy.has_peer()
            assert is_served or host.site.holding_file.exists()
            assert host.passes_health_check()

    fleet.on_step = check


def state_of(host):
    """Return the version that serves the host's visitors, or "maintenance"."""
    assert not host.site.holding_file.exists()
    assert host.site.cutover_unit not in host.enabled
    if host.site.maintenance_file.exists():
        assert (
            "'raftdjango deploy --site shop.production'" in host.site.maintenance_file.read_text()
        )
        assert host.caddy.loaded
        assert {WEB, CELERY}.isdisjoint({*host.running, *host.enabled})
        return "maintenance"
    assert host.web_status() == "ok"
    assert {WEB, CELERY} <= host.enabled
    assert host.versions()[WEB] == host.versions()[CELERY]
    return host.versions()[WEB]


def states(fleet):
    return {state_of(host) for host in fleet.hosts.values() if host.is_up}


def test_a_migration_and_its_rollback_fail_no_request(fleet):
    require_no_failed_request(fleet)
    preview = fleet.deploy(2, schema=2, dry_run=True)
    assert preview["cutover"]
    assert [step["name"] for step in preview["migrations"]] == ["1", "2"]

    fleet.deploy(2, schema=2)
    fleet.assert_deployed(2)
    assert {host.starts.count(WEB) for host in fleet.hosts.values()} == {2}

    with pytest.raises(OperationAborted, match="add --reverse-migrations"):
        fleet.deploy(2, release="previous", rolling=True)
    assert "a column" in fleet.dialog.messages[-1]
    fleet.assert_deployed(2)

    fleet.deploy(2, release="previous", reverse_migrations=True)
    fleet.assert_deployed(1)


@pytest.mark.parametrize("hold_s", [5, 90])
def test_a_changed_hold_time_applies_to_the_same_deploy(fleet, hold_s):
    limits = set()

    def record_limits(kind):
        for host in fleet.hosts.values():
            if host.site.holding_file.exists():
                limits.update(re.findall(r'"try_duration": "(\d+)s"', host.caddy.loaded))

    fleet.configure(hold_s=hold_s)
    fleet.on_step = record_limits
    fleet.deploy(2, schema=1)
    assert limits == {str(hold_s)}
    fleet.assert_deployed(2)


def test_requests_that_outlast_their_time_are_closed(fleet, monkeypatch):
    commands = queue.Queue()

    def stop(units):
        assert commands.get(timeout=TIMEOUT_S) == ["systemctl", "kill", "--signal=SIGKILL", WEB]

    monkeypatch.setattr(cutover.visitors, "try_run", commands.put)
    monkeypatch.setattr(cutover.services, "stop", stop)
    cutover.visitors.stop_web_server(fleet.current.site, 0)
    assert "FINISH_S" in fleet.dialog.messages[-1]


def test_the_operator_can_override_the_plan(fleet):
    fleet.deploy(2, schema=1)
    fleet.require_availability()
    fleet.deploy(1, keep_migrations=True)
    fleet.assert_deployed(1)
    assert fleet.schema.applied == 1
    fleet.deploy(3, schema=2, rolling=True)
    fleet.assert_deployed(3)
    assert fleet.schema.applied == 2


def test_code_that_cannot_load_changes_nothing(fleet):
    with pytest.raises(OperationAborted, match="cannot be loaded"):
        fleet.deploy(2, schema=1, crashes="import")
    fleet.assert_deployed(1)


def test_the_previous_code_returns_if_the_first_migration_fails(fleet):
    require_no_failed_request(fleet)
    fleet.schema.failing_migration = 1
    with pytest.raises(
        OperationAborted, match="previous release is serving visitors on n1, n2, n3"
    ):
        fleet.deploy(2, schema=2)
    assert states(fleet) == {1}


@pytest.mark.parametrize("fault", ["migration", "page"])
@pytest.mark.parametrize("recovery", ["deploy", "rollback"])
def test_maintenance_lasts_until_some_code_works(fleet, fault, recovery):
    fleet.on_step = lambda kind: assert_code_fits(fleet)
    fleet.schema.failing_migration = 2 if fault == "migration" else None
    for _ in range(2):
        with pytest.raises(OperationAborted):
            fleet.deploy(2, schema=2, page=500)
        fleet.hosts["n2"].power_off()
        fleet.hosts["n2"].boot()
        assert states(fleet) == {"maintenance"}
    assert " --undo default:7" in fleet.hosts["n1"].site.maintenance_file.read_text()

    fleet.schema.failing_migration = None
    if recovery == "deploy":
        fleet.deploy(3, schema=2)
        fleet.assert_deployed(3)
    else:
        fleet.deploy(2, release="previous", reverse_migrations=True)
        fleet.assert_deployed(1)


def test_old_code_does_not_start_unasked_on_a_partly_applied_migration(fleet):
    fleet.schema.is_atomic = False
    fleet.schema.failing_migration = 1
    with pytest.raises(OperationAborted, match="a rollback would not undo it"):
        fleet.deploy(2, schema=1)
    # The second attempt's own restore point already contains a part of the migration.
    with pytest.raises(OperationAborted, match=r"(?s)default:8.*already in maintenance.*default:7"):
        fleet.deploy(2, schema=1)
    with pytest.raises(OperationAborted, match=r"migration shop\.1 failed.*--keep-migrations"):
        fleet.deploy(2, release="previous", reverse_migrations=True)
    assert states(fleet) == {"maintenance"}
    fleet.deploy(2, release="previous", keep_migrations=True)
    fleet.assert_deployed(1)


def test_a_failing_worker_does_not_prolong_maintenance(fleet):
    with pytest.raises(OperationAborted, match="maintenance page"):
        fleet.deploy(2, schema=1, page=500)
    with pytest.raises(OperationAborted, match="new release is serving visitors on n1, n2, n3"):
        fleet.deploy(3, schema=1, crashes=CELERY)


def test_a_rollback_works_if_only_one_machine_is_in_maintenance(fleet):
    start = activation.start_after_cutover

    def fail_on_n2(site, release_id):
        if site.node == "n2":
            raise StepFailed("The web server has run out of memory.")
        start(site, release_id)

    with (
        mock.patch.object(activation, "start_after_cutover", fail_on_n2),
        pytest.raises(OperationAborted, match="raftdjango rollback"),
    ):
        fleet.deploy(2, schema=1)
    assert states(fleet) == {2, "maintenance"}
    fleet.deploy(2, release="previous", reverse_migrations=True)
    fleet.assert_deployed(1)


@pytest.mark.parametrize("rolling", [False, True])
def test_new_code_starts_only_after_its_machine_has_applied_the_migrations(fleet, rolling):
    def check(kind):
        for node, host in fleet.hosts.items():
            if host.versions().get(WEB) == 2:
                assert fleet.schema.applied_on.get(node) == 1

    fleet.add_host("n4")
    fleet.on_step = check
    fleet.deploy(2, schema=1, rolling=rolling)
    fleet.assert_deployed(2)


def test_a_unit_that_systemd_cannot_start_does_not_block_the_next_deploy(fleet, monkeypatch):
    start = workers.start

    def fail_in_version_2(site):
        if fleet.current.versions()[WEB] == 2:
            raise StepFailed("The program does not exist.")
        return start(site)

    monkeypatch.setattr(workers, "start", fail_in_version_2)
    require_no_failed_request(fleet)
    with pytest.raises(OperationAborted, match="The program does not exist"):
        fleet.deploy(2, schema=1)
    fleet.deploy(2, release="previous", reverse_migrations=True)
    fleet.assert_deployed(1)


def test_a_worker_that_fails_does_not_take_the_pages_down(fleet):
    require_no_failed_request(fleet)
    with pytest.raises(OperationAborted, match="new release is serving visitors on n1, n2, n3"):
        fleet.deploy(2, schema=1, crashes=CELERY)
    fleet.deploy(3, schema=1)
    fleet.assert_deployed(3)


@pytest.mark.parametrize("schema", [0, 1])
def test_a_task_that_outlasts_the_limit_leaves_the_previous_code_running(fleet, schema):
    def give_up(site):
        fleet.current.running.pop(CELERY)
        raise StepFailed("A task is still running.")

    require_no_failed_request(fleet)
    with mock.patch.object(workers, "stop", give_up), pytest.raises(OperationAborted, match="task"):
        fleet.deploy(2, schema=schema)
    assert states(fleet) == {1}
    assert {host.starts.count(WEB) for host in fleet.hosts.values()} == {1}


def test_a_skipped_machine_is_retired_until_the_next_deploy(new_fleet):
    fleet = new_fleet(5)
    fleet.deploy(1)
    fleet.deploy(2, schema=1, skipped_nodes=["n1"])
    assert fleet.hosts["n1"].web_status() == "retired"
    fleet.deploy(2, schema=1)
    fleet.assert_deployed(2)


def test_machines_outside_the_deploy_need_a_confirmation(new_fleet):
    fleet = new_fleet(5)
    fleet.deploy(1)
    del fleet.config.nodes["n5"]
    fleet.dialog.confirm = mock.Mock(side_effect=OperationAborted("Nothing was changed."))
    with pytest.raises(OperationAborted, match="Nothing was changed"):
        fleet.deploy(2, schema=1)
    assert "cannot stop the previous code on n5" in fleet.dialog.messages[-1]
    assert fleet.schema.applied == 0


def test_raftnodes_have_the_new_code_before_they_execute_its_migrations(fleet):
    def check(kind):
        if fleet.schema.applied:
            assert {host.versions()[RAFTNODE] for host in fleet.hosts.values()} == {2}

    fleet.on_step = check
    fleet.deploy(2, schema=1, rolling=True)
    assert fleet.schema.applied == 1


@pytest.mark.parametrize(("before", "after"), [("own", "own"), ("own", ""), ("", "own")])
def test_a_cutover_without_a_proxy_needs_consent(new_fleet, before, after):
    fleet = new_fleet()
    fleet.configure(web=before)
    fleet.deploy(1)
    fleet.configure(web=after)
    fleet.on_step = lambda kind: assert_code_fits(fleet)
    with pytest.raises(OperationAborted, match=r"no proxy would hold .* add --allow-downtime"):
        fleet.deploy(2, schema=1)
    fleet.assert_runs(1)
    fleet.deploy(2, schema=1, allow_downtime=True)
    fleet.assert_deployed(2)


@pytest.mark.parametrize("change", ["add database", "remove database", "add machine", "proxy unit"])
def test_a_cutover_can_accompany_other_changes(new_fleet, change):
    fleet = new_fleet()
    fleet.config.migrate.append("files")
    fleet.deploy(1)
    if change == "add database":
        fleet.config.migrate.append("tasks")
    elif change == "remove database":
        fleet.config.migrate.remove("files")
    elif change == "add machine":
        fleet.add_host("n4")
    else:
        fleet.proxy_unit += "\nNice=1"
    fleet.on_step = lambda kind: assert_code_fits(fleet)
    fleet.deploy(2, schema=1)
    fleet.assert_deployed(2)


def test_a_rollback_does_not_silently_undo_other_changes(fleet, monkeypatch):
    with pytest.raises(OperationAborted, match="no previous release"):
        fleet.deploy(1, release="previous")
    with pytest.raises(UsageError, match="not the id of a release"):
        fleet.deploy(1, release="../other")
    with pytest.raises(OperationAborted, match="is not retained"):
        fleet.deploy(1, release="0" * 12)
    monkeypatch.setenv("API_KEY", "a new key")
    fleet.deploy(2, copied_variables=["API_KEY"])
    monkeypatch.setenv("SECRET_KEY", "replaces a leaked key")
    fleet.deploy(2, copied_variables=["SECRET_KEY"])
    fleet.deploy(2, release="previous")
    for host in fleet.hosts.values():
        variables = host.site.env_file.read_text()
        assert "a new key" in variables
        assert "replaces a leaked key" in variables

    fleet.configure(port=8001)
    with pytest.raises(OperationAborted, match="other machines, ports"):
        fleet.deploy(2, release="previous")


def interrupt(fleet, fault, count, **project):
    """Deploy with a fault at the given step of the cutover. Return whether that step was reached."""
    steps = itertools.count()
    fleet.dialog.messages.clear()

    def on_step(kind):
        assert_code_fits(fleet)
        if "Stopping the workers." not in fleet.dialog.messages:
            return
        if kind == ("call" if fault == "laptop" else "change") and next(steps) == count:
            raise PowerLost if fault == "machine" else Interrupted

    fleet.on_step = on_step
    with suppress(OperationAborted, Interrupted):
        fleet.deploy(**project)
    fleet.on_step = lambda kind: assert_code_fits(fleet)
    if fault == "everything":
        for host in fleet.hosts.values():
            host.power_off()
    return next(steps) > count


def run_watchdogs(fleet):
    for host in fleet.hosts.values():
        host.run_watchdog()


def boot_in_turn(fleet):
    for host in fleet.hosts.values():
        if not host.is_up:
            host.boot()
        run_watchdogs(fleet)


@pytest.mark.parametrize(
    ("fault", "stride"),
    [
        ("laptop", 1),
        ("machine", 17),
        ("everything", 19),
        pytest.param("machine", 1, marks=pytest.mark.slow),
        pytest.param("everything", 1, marks=pytest.mark.slow),
    ],
)
def test_an_interrupted_cutover_ends_by_itself(saved_fleet, monkeypatch, fault, stride):
    outcomes = set()
    for count in itertools.count(step=stride):
        fleet = saved_fleet.restore(monkeypatch)
        if not interrupt(fleet, fault, count, version=2, schema=2):
            break
        expected = [1, "maintenance", 2][fleet.schema.applied]
        run_watchdogs(fleet)
        assert states(fleet) <= {expected}
        boot_in_turn(fleet)
        assert states(fleet) == {expected}
        outcomes.add(expected)
        fleet.deploy(2, schema=2)
        fleet.assert_deployed(2)
    assert outcomes >= {1, 2}


@pytest.mark.parametrize("seed", range(4))
def test_a_deploy_can_overtake_the_watchdogs(fleet, seed):
    rng = random.Random(seed)
    for version in range(2, 6):
        fault = rng.choice(["laptop", "machine", "everything"])
        count = rng.randrange(13 if fault == "laptop" else 120)
        interrupt(fleet, fault, count, version=version, schema=version, page=rng.choice([200, 500]))
        for host in fleet.hosts.values():
            host.boot()
    fleet.deploy(6, schema=5)
    fleet.assert_deployed(6)


@pytest.mark.parametrize(
    ("first", "second", "fit"),
    [
        ({}, {}, "neither"),
        ({"hazard": None}, {}, "previous"),
        ({"hazard": None}, {"is_atomic": False}, "neither"),
    ],
)
def test_which_code_fits_if_the_second_migration_fails(first, second, fit):
    steps = [migration_step(1, **first), migration_step(2, **second)]
    assert choose_fit(steps, lambda step: step["name"] == "1") == fit


def test_an_impossible_reversal_changes_nothing(fleet, monkeypatch):
    def make_plan(*args, **kwargs):
        plan = fleet.schema.make_plan(*args, **kwargs)
        return replace(plan, reversal=None, reversal_problem="Irreversible.", warnings=["Beware."])

    fleet.deploy(2, schema=1)
    monkeypatch.setattr(migration_plan, "make_plan", make_plan)
    with pytest.raises(OperationAborted, match=r"The site was not changed\. Irreversible"):
        fleet.deploy(1, reverse_migrations=True)
    assert "Beware." in fleet.dialog.messages
    assert fleet.schema.applied == 1
    fleet.assert_deployed(2)


def test_migrations_cannot_be_both_kept_and_reversed(fleet):
    with pytest.raises(UsageError, match="--reverse-migrations"):
        fleet.deploy(1, reverse_migrations=True, keep_migrations=True)
