"""Whatever happens during a restore, no code runs until all data is back and the code fits it."""

import itertools
import re
from contextlib import suppress
from unittest import mock

import pytest

from raftdjango.hosting.deploy.remote import resuming
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.cli.script import parse
from tests.raftdjango.hosting.deploy.fleet import (
    CELERY,
    RAFTNODE,
    WEB,
    Fleet,
    Interrupted,
    PowerLost,
    SavedFleet,
)
from tests.raftdjango.hosting.deploy.restore_model import Restorer

DOLLARS = 0
CENTS = 1
"""The schemas of versions 1 and 2."""


@pytest.fixture(scope="session")
def saved_fleet(tmp_path_factory):
    with pytest.MonkeyPatch.context() as monkeypatch:
        fleet = Fleet(tmp_path_factory.mktemp("migrated") / "fleet", monkeypatch, 3)
        fleet.deploy(1, schema=DOLLARS)
        fleet.deploy(2, schema=CENTS)
        return SavedFleet(fleet)


@pytest.fixture
def restorer(fleet, monkeypatch):
    restorer = Restorer(fleet, monkeypatch)
    fleet.on_step = lambda kind: assert_code_fits(restorer)
    return restorer


def assert_code_fits(restorer):
    for host in restorer.fleet.hosts.values():
        for unit in host.running.keys() - {RAFTNODE}:
            assert host.running[unit]["schema"] == restorer.fleet.schema.applied
            assert not restorer.is_half_restored


def states(fleet):
    """Return the versions that serve visitors, and "maintenance" if a machine is held."""
    found = set()
    for host in fleet.hosts.values():
        assert not host.site.holding_file.exists()
        if host.site.maintenance_file.exists():
            assert "raftdjango deploy" in host.site.maintenance_file.read_text()
            assert {WEB, CELERY}.isdisjoint({*host.running, *host.enabled})
            found.add("maintenance")
        else:
            assert host.web_status() == "ok"
            assert host.enabled >= {WEB, CELERY}
            assert host.site.cutover_unit not in host.enabled
            found |= {host.versions()[WEB], host.versions()[CELERY]}
    return found


def reboot(fleet):
    for host in fleet.hosts.values():
        host.power_off()
    boot_in_turn(fleet)


def boot_in_turn(fleet):
    for host in fleet.hosts.values():
        if not host.is_up:
            host.boot()
        for other in fleet.hosts.values():
            other.run_watchdog()


def hold(restorer, schema=DOLLARS, **options):
    """Restore, decline to migrate, and return the error."""
    decline = mock.patch.object(restorer.fleet.dialog, "confirm", side_effect=OperationAborted())
    with decline, pytest.raises(OperationAborted, match="stays in maintenance") as failure:
        restorer.restore(schema, **options)
    return str(failure.value)


def follow_rollback_advice(fleet, message):
    options = parse(*re.search(r"raftdjango (rollback .*)", message)[1].split())
    fleet.deploy(0, release=options.release, skipped_nodes=options.skipped)


def test_data_that_fits_needs_no_question(fleet, restorer):
    fleet.dialog.confirm = mock.Mock()
    restorer.restore(CENTS)
    fleet.assert_deployed(2)
    fleet.dialog.confirm.assert_not_called()


def test_the_site_resumes_only_after_it_has_migrated(fleet, restorer):
    fleet.dialog.messages.clear()
    restorer.restore(DOLLARS)
    assert fleet.schema.applied == CENTS
    fleet.assert_deployed(2)
    assert not any("--undo" in message for message in fleet.dialog.messages)


@pytest.mark.parametrize("way", ["restore", "deploy"])
def test_yes_does_not_drop_the_restored_data_again(fleet, restorer, way):
    fleet.schema.drops = ["the column shop.Order.dollars"]
    with pytest.raises(OperationAborted, match="stays in maintenance"):
        restorer.restore(DOLLARS)  # The fleet's dialog answers as `--yes` does.
    assert "add --drop-data" in fleet.dialog.messages[-1]
    assert (fleet.schema.applied, states(fleet)) == (DOLLARS, {"maintenance"})

    if way == "restore":
        restorer.restore(DOLLARS, drop_data=True)
    else:
        fleet.deploy(2, schema=CENTS, drop_data=True)
    assert (fleet.schema.applied, states(fleet)) == (CENTS, {2})


@pytest.mark.parametrize("way", ["deploy", "fix", "advised rollback", "rollback", "undo"])
def test_each_way_ends_the_maintenance(fleet, restorer, way):
    message = hold(restorer)
    reboot(fleet)
    assert states(fleet) == {"maintenance"}
    ways = {
        "deploy": (2, lambda: fleet.deploy(2, schema=CENTS)),
        "fix": (3, lambda: fleet.deploy(3, schema=CENTS)),
        "advised rollback": (1, lambda: follow_rollback_advice(fleet, message)),
        "rollback": (1, lambda: fleet.deploy(0, release="previous")),
        "undo": (2, lambda: restorer.restore(CENTS)),
    }
    version, action = ways[way]
    action()
    assert states(fleet) == {version}
    assert not any(host.site.restoring_file.exists() for host in fleet.hosts.values())


def test_newer_data_is_never_reversed(fleet, restorer):
    follow_rollback_advice(fleet, hold(restorer))
    with pytest.raises(OperationAborted, match="stays in maintenance") as failure:
        restorer.restore(CENTS)
    assert (states(fleet), fleet.schema.applied) == ({"maintenance"}, CENTS)
    follow_rollback_advice(fleet, str(failure.value))
    assert (states(fleet), fleet.schema.applied) == ({2}, CENTS)


def test_no_rollback_is_advised_if_it_would_migrate(fleet, restorer):
    message = hold(restorer, schema=5)
    assert "raftdjango rollback" not in message
    fleet.deploy(3, schema=5)
    fleet.assert_deployed(3)


def test_a_rollback_works_after_the_migration_has_failed(fleet, restorer):
    fleet.schema.failing_migration = CENTS
    with pytest.raises(OperationAborted, match="don't repeat"):
        restorer.restore(DOLLARS)
    assert states(fleet) == {"maintenance"}
    fleet.deploy(0, release="previous")
    assert states(fleet) == {1}


def test_a_failed_restore_does_not_end_an_earlier_hold(fleet, restorer):
    hold(restorer)
    for alias in ("files", "default"):
        with pytest.raises(OperationAborted, match="has failed"):
            restorer.restore(CENTS, failing_alias=alias)
        assert states(fleet) == {"maintenance"}
    restorer.restore(CENTS)
    fleet.assert_deployed(2)


def test_a_skipped_machine_serves_only_once_the_code_fits(fleet, monkeypatch):
    restorer = Restorer(fleet, monkeypatch)
    skipped = fleet.hosts["n3"]
    skipped.power_off()
    message = hold(restorer, skip=["n3"])
    assert re.search(r"raftdjango deploy .*--skip=n3", message)
    skipped.boot()
    assert skipped.web_status() == "retired"
    restorer.restore(DOLLARS, skip=["n3"])
    assert states(fleet) == {2}


@pytest.mark.parametrize("way", ["restore", "rollback"])
def test_a_hold_without_a_record_can_be_ended(fleet, restorer, way):
    for host in fleet.hosts.values():
        host.site.restoring_file.write_text("The site may be partly restored.")
        host.site.maintenance_file.write_text("The site may be partly restored.")
        host.enabled.remove(WEB)
        del host.running[WEB], host.running[CELERY]
    if way == "restore":
        restorer.restore(DOLLARS)
    else:
        fleet.deploy(0, release="previous", reverse_migrations=True)
    assert states(fleet) == {2 if way == "restore" else 1}


@pytest.mark.parametrize("command", ["deploy", "restore"])
def test_the_next_command_can_overtake_the_watchdogs(fleet, restorer, command):
    interrupt = mock.patch.object(resuming, "_examine", side_effect=Interrupted)
    with interrupt, pytest.raises(Interrupted):
        restorer.restore(DOLLARS)
    if command == "deploy":
        fleet.deploy(2, schema=CENTS)
    else:
        restorer.restore(CENTS)
    boot_in_turn(fleet)
    assert states(fleet) == {2}


def interrupt(restorer, schema, fault, count):
    """Restore with a fault at the given step. Return whether that step was reached."""
    fleet = restorer.fleet
    steps = itertools.count()

    def on_step(kind):
        assert_code_fits(restorer)
        if (kind == "change") != (fault == "laptop") and next(steps) == count:
            raise PowerLost if fault == "machine" else Interrupted

    fleet.on_step = on_step
    with suppress(OperationAborted, Interrupted):
        restorer.restore(schema)
    fleet.on_step = lambda kind: assert_code_fits(restorer)
    return next(steps) > count


@pytest.mark.extended
@pytest.mark.parametrize("schema", [DOLLARS, CENTS])
@pytest.mark.parametrize(
    ("fault", "stride"),
    [
        ("laptop", 3),
        ("machine", 11),
        ("everything", 13),
        *(
            pytest.param(fault, 1, marks=pytest.mark.slow)
            for fault in ("laptop", "machine", "everything")
        ),
    ],
)
def test_an_interrupted_restore_ends_by_itself(saved_fleet, monkeypatch, schema, fault, stride):
    outcomes = set()
    for count in itertools.count(step=stride):
        fleet = saved_fleet.restore(monkeypatch)
        restorer = Restorer(fleet, monkeypatch)
        if not interrupt(restorer, schema, fault, count):
            break
        if fault == "everything":
            reboot(fleet)
        boot_in_turn(fleet)
        found = states(fleet)
        if restorer.is_half_restored or fleet.schema.applied != CENTS:
            assert found == {"maintenance"}
        elif schema == CENTS:
            assert found == {2}
        outcomes |= found
        if restorer.is_half_restored:
            restorer.restore(schema)
        elif found != {2}:
            fleet.deploy(2, schema=CENTS)
        assert states(fleet) == {2}
    assert outcomes >= ({2} if schema == CENTS else {2, "maintenance"})
