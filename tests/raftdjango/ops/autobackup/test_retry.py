"""`autobackup --retry` completes a daily backup without repeating what has succeeded."""

from types import SimpleNamespace

import pytest
from django.core.files.storage import storages
from django.core.management import CommandError, call_command

from raftdjango.machine.wall_clock import wall_time
from raftdjango.models import JobRun
from raftdjango.node.status.audit_trail.files import new_event
from raftdjango.ops.autobackup import daily, retention, retry
from raftdjango.ops.backups import order
from raftdjango.ops.backups.runs import catalog, grouping
from raftdjango.ops.backups.runs.record import append_record
from raftdjango.ops.subcommands import services
from raftdjango.shards.databases import KEYS_ALIAS
from tests.raftdjango.ops.databases import stock_database

pytestmark = [pytest.mark.extended, pytest.mark.django_db(transaction=True)]

ALIASES = ["default", "shard", "files", KEYS_ALIAS]


@pytest.fixture
def site(monkeypatch, settings):
    def write(alias, target, attempt):
        if alias in site.failing:
            raise OSError("The disk is full.")
        append_record(stock_database(target), attempt.run, attempt.next_time_ms())
        site.written.append(alias)

    def record(alias, index, target, asked_by):
        events[alias].insert(0, new_event("backup", "n1", "", asked_by=asked_by))

    def record_event(alias, kind, text, asked_by):
        events[alias].insert(0, new_event(kind, "n1", text))

    site = SimpleNamespace(failing=set(), written=[])
    events = {alias: [new_event("join", "n1", "", at=wall_time() - 7200)] for alias in ALIASES}
    backend = {"BACKEND": "django.core.files.storage.InMemoryStorage"}
    settings.STORAGES = settings.STORAGES | {"bucket": backend}
    options = SimpleNamespace(backups="bucket", archive=None, backups_keep=7)
    monkeypatch.setattr(services, "get_settings", lambda: options)
    monkeypatch.setattr(services, "open_destination", daily.open_location)
    monkeypatch.setattr(services, "replicated_aliases", list)
    monkeypatch.setattr(services, "local_series", lambda: "cluster-0123abcd")
    monkeypatch.setattr(services, "backup_order", lambda: ALIASES)
    monkeypatch.setattr(daily, "backup_order", lambda: ALIASES)
    monkeypatch.setattr(daily, "_write_restorable_backup", write)
    monkeypatch.setattr(daily, "record_backup", record)
    monkeypatch.setattr(retry, "read_audit_trail", events.get)
    for module in (catalog, order):
        monkeypatch.setattr(module, "group_of", str)
    for module in (daily, retention, order):
        monkeypatch.setattr(module, "backed_up_aliases", lambda: ALIASES)
    monkeypatch.setattr(order, "is_shard", lambda alias: alias == "shard")
    monkeypatch.setattr(order, "storage_databases", lambda: {"default": "files"})
    monkeypatch.setattr(services, "record_event", record_event)
    return site


def autobackup(site, *options):
    """Run the command as if the previous retry were long ago, and return what it backs up."""
    site.written.clear()
    JobRun.objects.filter(job=services.RETRY_JOB).delete()
    call_command("raftctl", "autobackup", *options)
    return site.written


def test_bucket_is_asked_about_a_backup_that_was_just_saved(site, monkeypatch):
    asked = []
    monkeypatch.setattr(services.bucket_protection, "report_once", lambda *args: asked.append(args))
    autobackup(site)
    autobackup(site, "--retry")
    ((alias, name, _),) = asked
    assert storages[alias].exists(name)


def test_retry_completes_the_failed_run(site):
    site.failing = {"shard"}
    for options in ([], ["--retry"]):
        with pytest.raises(CommandError, match="disk is full"):
            autobackup(site, *options)
    assert site.written == []
    site.failing = set()
    assert autobackup(site, "--retry") == ["shard", "files", KEYS_ALIAS]
    assert autobackup(site, "--retry") == []
    (run,), _ = storages["bucket"].listdir("")
    assert len(storages["bucket"].listdir(run)[1]) == 2 * len(ALIASES)


@pytest.mark.parametrize("dependent", ["files", KEYS_ALIAS])
def test_run_is_incomplete_until_what_a_retried_shard_needs_is_saved(site, dependent):
    def missing():
        (run,) = grouping.group_into_runs(catalog.Catalog.open(".", "bucket").files(ALIASES))
        return run.missing(ALIASES)

    for alias, options in (("shard", []), (dependent, ["--retry"])):
        site.failing = {alias}
        with pytest.raises(CommandError, match="disk is full"):
            autobackup(site, *options)
        assert missing() == [alias]
    site.failing = set()
    assert autobackup(site, "--retry") == [dependent]
    assert missing() == []


def test_missed_run_is_made_up_without_suppressing_a_manual_run(site, monkeypatch):
    assert autobackup(site, "--retry") == []
    monkeypatch.setattr(retry, "MISSED_AFTER_S", 3600)
    assert autobackup(site, "--retry") == ALIASES
    assert autobackup(site) == ALIASES


def test_declined_run_is_retried_unless_another_machine_has_made_it(site, monkeypatch, tmp_path):
    for expected in (ALIASES, []):
        with monkeypatch.context() as patch:
            patch.setattr(services, "open_destination", lambda where: tmp_path / "unmounted")
            with pytest.raises(CommandError, match="not a directory"):
                autobackup(site)
        assert autobackup(site, "--retry") == expected


def test_fast_clock_does_not_cause_hourly_backups(site):
    autobackup(site)
    event = new_event(retry.DECLINED_EVENT, "n2", "", at=wall_time() + 86400)
    retry.read_audit_trail("default").insert(0, event)
    assert autobackup(site, "--retry") == []


def test_location_must_accept_a_file(site, monkeypatch):
    def deny(name, file):
        raise OSError("Access denied")

    autobackup(site, "--test")
    assert storages["bucket"].listdir("") == ([], [])
    monkeypatch.setattr(storages["bucket"], "save", deny)
    with pytest.raises(CommandError, match=r"does not accept a file.*Access denied"):
        autobackup(site, "--test")
