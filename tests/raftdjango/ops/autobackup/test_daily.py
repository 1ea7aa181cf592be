"""A daily backup is either complete or ignored, whatever happens while it is being made."""

import json
import random
import shutil
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
from django.conf import settings
from django.core.management import CommandError, call_command
from django.test import override_settings

from raftdjango.conf import STORAGE_BACKEND
from raftdjango.integration.checks.backups import check_backups
from raftdjango.node.problems import ProblemKind
from raftdjango.ops.autobackup import daily
from raftdjango.ops.backups.manifest import MANIFEST
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health import container
from raftdjango.ops.health.status import Unreachable
from raftdjango.utils.files.locations import Location
from tests.raftdjango.ops.backups.sites import (
    ALIASES,
    DAY,
    HOUR,
    in_bucket,
    in_directory,
    site,
    whole,
)

__all__ = ["site"]
FILES = sorted([MANIFEST, *(f"{alias}.sqlite3" for alias in ALIASES)])


def contents(site):
    return [sorted(file.name for file in path.iterdir()) for path in site.directory.iterdir()]


def test_backup_is_one_directory_and_is_recorded_once_it_has_a_manifest(site):
    recorded = []
    daily.record_backup.side_effect = lambda alias, *_, **__: recorded.append(contents(site))
    files = json.loads(site.raftctl("autobackup", "--force", "--json"))["files"]
    assert recorded == [[FILES]] * 3
    assert all((site.directory / name).is_file() for name in files)


@pytest.mark.parametrize("earlier", ["daily", "old_run"])
def test_kill_at_any_step_leaves_a_whole_backup_and_no_lasting_remains(site, monkeypatch, earlier):
    getattr(site, earlier)("old")
    site.now += DAY
    states = []

    def save_state(*_):
        states.append(shutil.copytree(site.directory, site.root / f"state{len(states)}"))

    def watched(original):
        return lambda *arguments: (save_state(), original(*arguments))[1]

    with monkeypatch.context() as patch:
        patch.setattr(site, "on_copy", save_state)
        for method in ("save", "read", "delete"):
            patch.setattr(Location, method, watched(getattr(Location, method)))
        site.daily("new", keep=1)

    restored = []
    for state in states:
        shutil.rmtree(site.directory)
        state.rename(site.directory)
        restored.append(site.restore())
        with mock.patch.object(site, "now", site.now + DAY + HOUR):
            site.daily("next", keep=1)
        assert contents(site) == [FILES]
    old_count = restored.count(["old"] * 3)
    assert 0 < old_count < len(states)
    assert restored == whole(*["old"] * old_count, *["new"] * (len(states) - old_count))


@pytest.mark.parametrize("alias", ALIASES)
@pytest.mark.parametrize("clock_error_s", [0, 12 * HOUR, 2 * DAY])
def test_backup_of_another_machine_never_spoils_one_in_progress(site, alias, clock_error_s):
    def interfere(copied):
        if copied == alias:
            with mock.patch.multiple(site, on_copy=len, now=site.now + clock_error_s, label=""):
                site.daily("other", keep=2)

    site.on_copy = interfere
    try:
        site.daily("slow", keep=2)
    except OperationAborted:
        assert clock_error_s > DAY
        assert site.labels() == ["other"]
    else:
        assert sorted(site.labels()) == ["other", "slow"]
        assert contents(site) == [FILES] * 2


@pytest.mark.parametrize("seed", range(4))
def test_any_history_keeps_the_newest_backups_and_the_last_days(site, seed):
    """The oracle is the manual: the last good backup and the days of each database stay."""
    rng = random.Random(seed)
    keep = rng.randint(2, 3)
    made = []
    for number in range(12):
        site.now += rng.choice([1, HOUR, DAY, DAY, 9 * DAY])
        failing = rng.choice([[], [], rng.sample(ALIASES, rng.randint(1, 3))])
        made.append((str(number), site.now // DAY, failing))
        site.daily(str(number), failing, keep=keep)
        complete = [label for label, _, failed in made if not failed]
        assert site.labels()[-keep:] == complete[-keep:]
        backups = site.backups()
        assert len(backups) <= keep + len(ALIASES) * (keep + 1)
        for alias in ALIASES:
            days = sorted({day for _, day, failed in made if alias not in failed})
            kept = {backup.time_ms // 1000 // DAY for backup in backups if alias in backup.files}
            assert kept >= set(days[-keep:])


@pytest.mark.parametrize("error", [OperationAborted, Unreachable])
def test_file_that_cannot_be_restored_is_left_out(site, error):
    prepare = daily.begin_restore().__enter__().prepare
    prepare.side_effect = [None, error("It cannot be replicated."), None]
    with pytest.raises(OperationAborted, match=r"Database other .* cannot be replicated"):
        site.daily("")
    assert contents(site) == [[name for name in FILES if name != "other.sqlite3"]]
    assert [call.args[0] for call in daily.record_backup.mock_calls] == ["default", "files"]


@in_bucket
def test_corrupted_manifest_is_not_a_backup(site):
    site.daily("good")
    save = site.bucket.save

    def truncate(name, file):
        save(name, file)
        if name.endswith(MANIFEST):
            (site.directory / name).write_text("{")
        return name

    with mock.patch.object(site.bucket, "save", truncate):
        with pytest.raises(OperationAborted, match="unfinished"):
            site.daily("bad", keep=1)
    assert site.restore() == ["good"] * 3
    assert daily.record_backup.call_count == 3


@in_bucket
def test_bucket_that_denies_deletions_still_gets_backups(site):
    site.daily("first")
    with mock.patch.object(site.bucket, "delete", side_effect=PermissionError("Locked")):
        with pytest.raises(OperationAborted, match="could not be deleted"):
            site.daily("second", keep=1)
    assert site.labels() == ["first", "second"]


@in_directory
@pytest.mark.parametrize(
    ("aliases", "order"),
    [
        (["other"], ["default", "files", "other"]),
        (["default"], ["other", "files", "default"]),
        (["default", "other"], ["files", "default", "other"]),
    ],
)
def test_uploads_are_backed_up_after_the_rows(site, aliases, order):
    storages = {name: storage for name, storage in settings.STORAGES.items() if name != "uploads"}
    for alias in aliases:
        storages[f"in-{alias}"] = {"BACKEND": STORAGE_BACKEND, "OPTIONS": {"database": alias}}
    with override_settings(STORAGES=storages):
        site.daily("")
    assert site.written == order


def test_site_warns_about_the_backups_of_other_clusters(site):
    assert "another cluster" not in site.raftctl("autobackup", "--force")
    (production,) = site.backups()
    site.cluster_id = b"\xbb" * 16
    assert production.name in site.raftctl("autobackup", "--force")


@in_directory
def test_diverged_node_neither_creates_nor_deletes_backups(site):
    daily.check_not_diverged.side_effect = OperationAborted("It has diverged.")
    with pytest.raises(CommandError, match="diverged"):
        site.raftctl("autobackup")
    assert contents(site) == []


@in_directory
def test_outdated_volume_makes_no_backup(site, monkeypatch):
    state = container.State(container.Phase.REFUSED, "Choose the data.", [], "")
    monkeypatch.setattr(container, "deploy_settings", lambda: SimpleNamespace(container=True))
    monkeypatch.setattr(container.State, "read", lambda: state)
    site.raftctl("autobackup", "--force")
    state = replace(state, reason_code=ProblemKind.OUTDATED_VOLUME.code)
    with pytest.raises(CommandError, match=r"volume is outdated\. Choose the data"):
        site.raftctl("autobackup", "--force")
    assert len(site.backups()) == 1


@in_bucket
def test_location_must_accept_a_file(site):
    site.raftctl("autobackup", "--test")
    assert contents(site) == []
    with mock.patch.object(site.bucket, "save", side_effect=OSError("Access denied")):
        with pytest.raises(CommandError, match=r"does not accept a file.*Access denied"):
            site.raftctl("autobackup", "--test")


@pytest.mark.parametrize(
    ("backups", "check_id", "error"),
    [
        ("{tmp}/media/backups", "E019", "must be kept private"),
        ("default", "E019", "visible to the site's visitors"),
        ("relative", "E019", "nor an absolute path"),
        ("{tmp}/unmounted", "W007", "Create or mount"),
    ],
)
def test_unusable_location_is_rejected(settings, tmp_path, backups, check_id, error):
    settings.MEDIA_ROOT = tmp_path / "media"
    settings.RAFTDJANGO = {"BACKUPS": backups.format(tmp=tmp_path)}
    assert [message.id for message in check_backups()] == [f"raftdjango.{check_id}"]
    with pytest.raises(CommandError, match=error):
        call_command("raftctl", "autobackup")
