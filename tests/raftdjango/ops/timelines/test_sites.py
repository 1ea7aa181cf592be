"""The archive, backups and commands treat a project's two databases as one site."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from contextlib import nullcontext
from io import StringIO
from unittest.mock import Mock

import pytest
from django.core.management import CommandError, call_command

from raftdjango.cli.commands import backup as backups
from raftdjango.conf import STORAGE_BACKEND
from raftdjango.formats.archive import ArchiveError, markers
from raftdjango.formats.archive.missing_writes import Finding, Records, mark_as_watched
from raftdjango.formats.entries import Barrier
from raftdjango.hosting.container.decision import Facts, decide
from raftdjango.node.archiving.other_timelines import OtherTimelines
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore import missing_writes, plan
from raftdjango.ops.timelines import local_cluster, sites
from tests.raftdjango.ops.archives import at
from tests.raftdjango.ops.commands import history_text, raftctl
from tests.raftdjango.ops.databases import rows, stock_database
from tests.raftdjango.ops.timelines.archived_sites import ALIASES, restored, site

pytestmark = pytest.mark.extended

__all__ = ["site"]


@pytest.fixture
def saved(tmp_path):
    """A function that returns the timelines that `backup --all` reads."""

    def saved(*options):
        told = json.loads(raftctl("backup", tmp_path / "all", "--all", "--json", *options))
        return {alias: result["as_of"]["timeline"] for alias, result in told.items()}

    return saved


def test_one_timeline_name_selects_the_site_for_all_databases(site, saved):
    live = site("a", "09:00").use("09:10")
    staging = site("b", "10:00").use("10:10")
    live.use("11:00", ["default"])  # The other database appears to end before staging starts.
    with pytest.raises(CommandError, match="Several clusters wrote"):
        saved("--as-of", "latest")
    for archived_site in (live, staging):
        for name in archived_site.names.values():
            assert saved("--as-of", "latest", "--timeline", name[:4]) == archived_site.names
    with pytest.raises(CommandError, match="no timeline ff"):
        saved("--as-of", "latest", "--timeline", "ff")


@pytest.mark.parametrize("aliases", [("default",), ("other",), ALIASES])
def test_either_branch_of_a_forked_site_can_be_restored(site, aliases):
    forked = site("a", "09:00").use("09:10")
    old_names = forked.names
    forked.fork(*aliases).use("10:00")
    assert restored() == forked.names
    assert restored(as_of="2025-06-02 09:05") == old_names
    for alias in aliases:
        assert restored(old_names[alias]) == old_names
        assert restored(old_names[alias], "2025-06-02 09:30")[alias] == old_names[alias]
        assert restored(forked.names[alias]) == forked.names


@pytest.mark.parametrize("forks", [(ALIASES, ("other",)), (("other",), ALIASES)])
def test_branches_are_not_matched_by_number_if_one_database_forked_more_often(
    site, tmp_path, forks
):
    forked = site("a", "09:00").use("09:10")
    forked.fork(*forks[0]).use("10:00").fork(*forks[1]).use("11:00")
    with pytest.raises(OperationAborted, match=r"--database ALIAS.*adding --timeline"):
        restored()
    file = tmp_path / "backup"
    timeline = forked.names["other"]
    raftctl("backup", file, "--as-of=latest", "--database=other", "--timeline", timeline)
    assert rows(file, "SELECT count(*) FROM note") == [(3,)]


@pytest.mark.parametrize("written", [ALIASES, ("other",)])
def test_branches_are_not_matched_by_number_between_separate_forks(site, tmp_path, written):
    forked = site("a", "09:00").use("09:10")
    old_names = forked.names
    forked.fork("other").use("10:00", written).use("11:00", written)
    forked.fork("default", clock="11:30").use("12:00")
    assert restored(as_of="2025-06-02 09:05") == old_names
    assert restored() == forked.names
    between = "2025-06-02 10:30"
    with pytest.raises(OperationAborted, match=r"--database ALIAS.*adding --timeline"):
        restored(as_of=between)
    assert restored(old_names["default"]) == forked.names | {"default": old_names["default"]}
    file = tmp_path / "backup"
    timeline = forked.names["other"]
    raftctl("backup", file, "--as-of", between, "--database=other", "--timeline", timeline)
    assert rows(file, "SELECT count(*) FROM note") == [(2,)]


@pytest.mark.parametrize("first", [("default",), ("other",), ALIASES])
@pytest.mark.parametrize("second", [("default",), ALIASES])
def test_abandoned_timeline_is_restored_with_the_branch_that_accompanied_it(site, first, second):
    """A rollback forks only the databases that had later entries, so their numbers drift apart."""
    forked = site("a", "09:00").use("09:10")
    oldest_names = forked.names
    names = forked.fork(*first, clock="09:30").use("10:00").names
    forked.fork(*second, clock="10:30").use("11:00")
    assert restored(names["default"]) == names
    assert restored(oldest_names["default"], "2025-06-02 09:05") == oldest_names


@pytest.mark.parametrize(
    "earlier", [[], [("default",)], [("other",)], [ALIASES], [("default",), ("other",)]]
)
@pytest.mark.parametrize("forked_aliases", [(), ("other",), ALIASES])
def test_missing_writes_of_a_secondary_database_are_restored(site, earlier, forked_aliases):
    """The problem's advice names a timeline of the database that is missing the writes."""
    forked = site("a", "09:00").use("09:10")
    for number, aliases in enumerate(earlier):
        forked.fork(*aliases, clock=f"09:{number + 2}0").use(f"09:{number + 2}5")
    names = forked.use("10:00", ["other"]).names
    forked.fork(*forked_aliases, clock="10:30").use("11:00")
    assert restored(names["other"]) == names


def test_branch_from_an_older_disk_is_the_newest_although_it_begins_with_older_entries(site):
    forked = site("a", "09:00").use("09:10")
    forked.fork("default", clock="09:30").use("10:00")
    database = forked.databases["default"]
    name = f"{database.timeline.cluster_id.hex()}-3"
    database.timeline = database.archive.timeline(name)
    database.apply(Barrier(), time_ms=at("09:20"))
    database.flush()
    forked.use("11:00")
    database.base()
    assert restored()["default"] == name


def test_branches_are_not_matched_by_number_if_a_cloned_disk_kept_writing(site, tmp_path):
    forked = site("a", "09:00").use("09:10")
    old_names = forked.names
    forked.fork(*ALIASES).use("10:00")
    for alias, database in forked.databases.items():
        database.become(old_names[alias])
    forked.use("11:00")
    for names in (old_names, forked.names):
        with pytest.raises(OperationAborted, match=r"--database ALIAS.*adding --timeline"):
            restored(names["default"])
    for alias, name in forked.names.items():
        file = tmp_path / f"{alias}.sqlite3"
        raftctl("backup", file, "--as-of=latest", "--database", alias, "--timeline", name)
        assert rows(file, "SELECT count(*) FROM note") == [(2,)]


class TestCurrentDiskReturns:
    """An old disk has started at 10:00, and the current disk has then taken its place again."""

    @pytest.fixture
    def forks(self, site):
        forked = site("a", "09:00").use("09:10")
        self.names = forked.names
        originals = [database.timeline for database in forked.databases.values()]
        forked.fork(*ALIASES, clock="10:00")
        forks = {alias: database.timeline for alias, database in forked.databases.items()}
        for database, original in zip(forked.databases.values(), originals, strict=True):
            mark_as_watched(database.timeline)
            database.become(original.name, at("10:30"))
        forked.use("11:00")
        return forks

    def test_the_unused_fork_is_ignored(self, forks):
        assert restored() == self.names
        assert restored(self.names["default"]) == self.names

    def test_the_fork_is_not_replaced_with_another_branch_if_it_is_named(self, forks):
        with pytest.raises(OperationAborted, match=r"--database ALIAS.*adding --timeline"):
            restored(forks["default"].name)

    @pytest.mark.parametrize("alias", ALIASES)
    def test_a_fork_with_writes_needs_the_operator(self, forks, alias):
        Records(forks[alias]).add(Finding(forks[alias].name, 5, 5, 1, 1, 1, self.names[alias]))
        with pytest.raises(ArchiveError, match="Several clusters wrote"):
            restored()


class TestOldDiskStarts:
    """A disk from 09:10 starts at 10:00, although the archive has writes from 09:20."""

    @pytest.fixture
    def revert(self, site):
        def revert(written=ALIASES, forked=ALIASES, **options):
            current = site("a", "09:00").use("09:10").use("09:20", written)
            self.names = current.names
            self.originals = {alias: item.timeline for alias, item in current.databases.items()}
            old = site("a", "09:00", disk="old", **options).use("09:10")
            for alias in forked:
                old.start_fork(alias, "10:00")
            return old

        return revert

    @pytest.mark.parametrize("written", [ALIASES, ("default",), ("other",)])
    def test_the_later_writes_are_restored(self, revert, written):
        revert(written)
        assert restored() == self.names

    @pytest.mark.parametrize("written", [ALIASES, ("default",), ("other",)])
    def test_on_that_disk_the_later_writes_must_be_named(self, revert, written, monkeypatch):
        """They may be the writes of a staging site that runs on a clone of the disk."""
        revert(written, is_here=True)
        # A raftnode on the old disk knows that the later writes are not in its log.
        monkeypatch.setattr(local_cluster, "_raftnode_is_listening", Mock(return_value=True))
        monkeypatch.setattr(local_cluster, "_has_foreign_entries", Mock(return_value=True))
        with pytest.raises(OperationAborted, match="writes that this site is missing") as caught:
            restored()
        assert restored(str(caught.value).rpartition("add: --timeline ")[2]) == self.names

    def test_on_that_disk_a_dismissal_keeps_the_fork(self, revert, monkeypatch):
        old = revert(["default"], is_here=True)
        original = self.originals["default"]
        Records(original).add(Finding(original.name, 4, 4, 1, 1, 1, old.names["default"]))
        with pytest.raises(OperationAborted, match="writes that this site is missing") as caught:
            restored()
        for name in ("archive_status", "record_event", "_await_withdrawal"):
            monkeypatch.setattr(missing_writes, name, Mock(return_value=None))
        timeline = re.search(r"--dismiss (\S+)'", str(caught.value))[1]
        raftctl("restore", "--dismiss", timeline, "--yes")
        assert restored() == old.names

    @pytest.mark.parametrize("alias", ALIASES)
    def test_only_one_database_has_forked(self, revert, alias):
        revert([alias], [alias])
        assert restored() == self.names

    def test_the_fork_can_be_named(self, revert):
        old = revert()
        assert restored(old.names["default"]) == old.names

    @pytest.mark.parametrize("alias", ALIASES)
    def test_a_fork_with_writes_is_the_site(self, revert, alias):
        old = revert().use("10:10", [alias])
        assert restored() == old.names

    def test_a_fork_whose_writes_were_pruned_is_the_site(self, revert):
        old = revert().use("10:10")
        for database in old.databases.values():
            database.timeline.refresh()
            for file in [*database.timeline.segments, *database.timeline.bases]:
                database.timeline.location.delete(file.name)
            database.apply(Barrier())
            database.flush()
            database.base()
        assert restored() == old.names

    def test_the_advice_of_a_container_covers_every_database(self, revert, monkeypatch):
        old = revert()
        findings = []
        for alias, original in self.originals.items():
            findings.append(Finding(original.name, 6, 6, 1, 1, len(findings), old.names[alias]))
            Records(original).add(findings[-1])
        advice = decide(Facts(has_site=True, is_confirmed=True, missing_writes=findings)).reason
        timeline = advice.rpartition("latest --timeline ")[2]
        assert timeline == self.names["default"]
        assert restored(timeline) == self.names

        for name in ("archive_status", "record_event", "_await_withdrawal"):
            monkeypatch.setattr(missing_writes, name, Mock(return_value=None))
        names = re.search(r"--dismiss (\S+)'", advice)[1]
        with pytest.raises(CommandError, match="Nothing was changed"):
            raftctl("restore", "--dismiss", f"{names},ff-1", "--yes")
        assert all(Records(item).open_findings(None) for item in self.originals.values())
        raftctl("restore", "--dismiss", names, "--yes")
        assert not any(Records(item).open_findings(None) for item in self.originals.values())

    def test_the_fork_is_the_site_after_a_dismissal(self, revert):
        old = revert()
        for alias, original in self.originals.items():
            Records(original).add(Finding(original.name, 4, 4, 1, 1, 1, old.names[alias]))
        assert restored() == self.names
        for original in self.originals.values():
            Records(original).resolve(4, 4)
        assert restored() == old.names


class TestReclaim:
    """A cluster restores the site at 10:00, and the original one reclaims the archive at 11:00."""

    @pytest.fixture(autouse=True)
    def reclaimed(self, site):
        self.owner = site("a", "09:00").use("09:10")
        self.displaced = site("b", "10:00").restore(*ALIASES).use("10:10")
        self.take_over(self.displaced, "10:00", source="a0")
        self.take_over(self.owner, "11:00")

    def take_over(self, archived_site, clock, source=""):
        timeline = archived_site.databases["default"].timeline
        ownership = markers.Ownership.read(timeline.location, dict)
        takeover = ownership.plan_takeover(timeline.cluster_id.hex(), at(clock) / 1000)
        assert markers.take_over(timeline.location, ownership, takeover._replace(source=source), "")

    def problem(self, alias):
        database = self.owner.databases[alias]
        others = OtherTimelines(database.archive, self.owner.directory / alias)
        others.refresh(database.timeline.name, at("12:00"))
        return others.shared_archive_problem

    @pytest.mark.parametrize("written", [ALIASES, ()])
    def test_the_owner_is_restored(self, written):
        self.owner.use("11:10", written)
        assert restored() == self.owner.names
        assert restored(self.displaced.names["default"]) == self.displaced.names

    def test_an_interrupted_restore_does_not_hide_the_owner(self, site):
        self.owner.use("11:10")
        self.take_over(site("c", "12:00").restore("other"), "12:00", source="a0")
        assert restored() == self.owner.names

    def test_a_later_cluster_replaces_the_owner(self, site):
        later = site("c", "12:00").restore(*ALIASES)
        self.take_over(later, "12:00", source="a0")
        assert restored() == later.names

    @pytest.mark.parametrize("alias", ALIASES)
    def test_the_other_cluster_is_reported_only_if_it_writes_again(self, alias):
        assert not self.problem(alias)
        self.displaced.use("11:05", [alias])
        self.owner.use("11:10")
        assert self.displaced.names[alias] in self.problem(alias)
        with pytest.raises(ArchiveError, match="Several clusters wrote"):
            restored()


def test_corrupt_first_segment_does_not_make_an_empty_cluster_look_restored(site, tmp_path):
    site("a", "09:00").use("09:10", ["default"])
    database = site("b", "10:00").databases["default"]
    database.base()
    database.timeline.refresh()
    (tmp_path / "archive" / database.timeline.segments[0].name).write_bytes(b"corrupt")
    with pytest.raises(OperationAborted, match="started without the data"):
        restored()


@pytest.mark.parametrize("as_of", ["latest", "now"])
def test_corrupt_last_segment_is_not_taken_for_the_end_of_the_archive(site, tmp_path, as_of):
    timeline = site("a", "09:00").use("09:10").databases["default"].timeline
    timeline.refresh()
    (tmp_path / "archive" / timeline.segments[-1].name).write_bytes(b"corrupt")
    with pytest.raises(ArchiveError, match="is corrupt"):
        restored(as_of=as_of)
    assert restored(as_of="2025-06-02 09:05")["default"] == timeline.name


def test_the_other_sites_are_listed_once(site, tmp_path):
    site("a", "09:00").use("09:10")
    site("b", "10:00").use("10:10")
    told = raftctl("backup", tmp_path / "all", "--all", "--as-of", "latest")
    assert told.count("Use --timeline to select") == 1


def test_timelines_without_marks_are_matched_by_time_where_that_is_certain(site, saved):
    old = site("a", "09:00", has_marks=False).use("09:10")
    new = site("b", "10:00", has_marks=False).use("10:10")
    assert saved("--as-of", "latest") == new.names
    assert saved("--as-of", "2025-06-02 09:30") == old.names
    old.use("11:00")
    with pytest.raises(CommandError, match="Cannot determine which timeline of the database other"):
        saved("--as-of", "latest", "--timeline", "a0")


@pytest.mark.parametrize("done", [(), ("default",), ("other",)])
@pytest.mark.parametrize("is_here", [True, False])
def test_restore_skips_a_migrated_or_half_restored_cluster(site, done, is_here):
    lost = site("a", "09:00").use("09:10")
    site("b", "10:00", is_here=is_here).restore(*done)
    assert restored() == lost.names


@pytest.mark.parametrize("is_here", [True, False])
def test_restore_selects_a_fully_restored_cluster(site, is_here):
    site("a", "09:00").use("09:10")
    new = site("b", "10:00", is_here=is_here).restore(*ALIASES)
    assert restored() == new.names
    assert restored() == new.use("10:10").names


def test_restore_selects_a_restored_cluster_that_already_had_shard_keys(site, monkeypatch):
    monkeypatch.setattr(sites, "KEYS_ALIAS", "other")
    site("a", "09:00").use("09:10")
    new = site("b", "10:00").use("10:10", ["other"]).restore("default")
    assert restored() == new.names


@pytest.mark.parametrize("is_here", [True, False])
def test_used_cluster_that_started_empty_requires_timeline_option(site, saved, is_here):
    lost = site("a", "09:00").use("09:10")
    new = site("b", "10:00", is_here=is_here).use("10:10", ["default"])
    with pytest.raises(OperationAborted, match="started without the data") as caught:
        restored()
    assert restored(re.search(r"--timeline ([\w-]+)", str(caught.value))[1]) == lost.names
    assert restored(new.names["default"]) == saved("--as-of", "latest") == new.names


@pytest.mark.parametrize("is_here", [True, False])
@pytest.mark.parametrize("as_of", ["now", "1 minute ago"])
def test_time_after_the_last_entry_does_not_select_an_empty_cluster(site, is_here, as_of):
    lost = site("a", "09:00").use("09:10")
    new = site("b", "10:00", is_here=is_here)
    assert restored(as_of=as_of) == lost.names
    new.use("10:10", ["default"])
    with pytest.raises(OperationAborted, match="started without the data"):
        restored(as_of=as_of)
    assert restored(lost.names["default"], as_of) == lost.names


def test_site_that_started_empty_restores_its_own_past_by_default(site):
    site("a", "09:00").use("09:10")
    new = site("b", "10:00", is_here=True).use("10:10").use("10:20")
    assert restored(as_of="2025-06-02 10:15") == new.names


@pytest.mark.parametrize("as_of", ["latest", "now"])
def test_an_archive_without_a_site_restores_nothing(site, as_of):
    site("a", "09:00", is_here=True)
    with pytest.raises(OperationAborted, match="contains no site with data"):
        restored(as_of=as_of)


@pytest.fixture
def restore_one(tmp_path, monkeypatch):
    """A function that previews the restore of one database, without a raftnode."""

    def restore_one(alias, live, *words):
        monkeypatch.setattr(plan, "database_path", lambda alias: live)
        pending = Mock(path=tmp_path / "prepared")
        pending.prepare = lambda source, progress: shutil.copy(source, pending.path)
        monkeypatch.setattr(plan, "begin_restore", lambda alias, timeout_s: nullcontext(pending))
        return raftctl("restore", *words, "--database", alias, "--dry-run")

    return restore_one


@pytest.mark.parametrize("alias", ALIASES)
def test_one_database_is_not_restored_from_a_cluster_that_was_only_migrated(
    site, restore_one, alias
):
    lost = site("a", "09:00").use("09:10")
    new = site("b", "10:00", is_here=True)
    result = json.loads(restore_one(alias, new.directory / alias, "latest", "--json"))
    assert result["as_of"]["timeline"] == lost.names[alias]


@pytest.mark.parametrize(
    ("alias", "has_files"), [("default", True), ("default", False), ("other", True)]
)
def test_restore_warns_that_uploaded_files_are_in_another_database(
    settings, tmp_path, restore_one, alias, has_files
):
    storage = {"BACKEND": STORAGE_BACKEND, "OPTIONS": {"database": "other"}}
    settings.STORAGES = settings.STORAGES | {"default": storage}
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "tests.raftdjango.ops.store"]
    table = "store_scan" if has_files else "note"
    file = stock_database(tmp_path / "backup", f"CREATE TABLE {table} (id integer PRIMARY KEY)")
    said = restore_one(alias, stock_database(tmp_path / "live"), file)
    assert ("restore --all" in said) == (has_files and alias == "default")


def test_a_time_needs_no_quotes(site, tmp_path):
    site("a", "09:00").use("09:10").use("09:20")
    file = tmp_path / "then"
    words = ["2025-06-02", "09:15"]
    for arguments in ([file, "--as-of", *words], ["--as-of", *words, file]):
        assert '"2025-06-02 09:15" is 2025-06-02 09:15:00' in raftctl("backup", *arguments)
        assert rows(file, "SELECT id FROM note") == [(1,)]
    for arguments, window in [
        (words, "09:10:00.* 09:20:00"),
        (["--since", *words, "--until", "2025-06-02", "09:30"], "09:15:00.* 09:30:00"),
        (["--since", "2025-06-02T09:00", "2025-06-02T09:15"], "09:00:00.* 09:20:00"),
    ]:
        assert re.match(f"From 2025-06-02 {window}", history_text(*arguments))


@pytest.mark.parametrize("time", ["latest", "2025-06-02 09:15", "2025-06-02 9:15 am"])
def test_the_end_of_a_time_is_not_taken_for_the_backups_name(site, tmp_path, monkeypatch, time):
    site("a", "00:00").use("09:10").use("09:20")
    monkeypatch.chdir(tmp_path)
    with pytest.raises(CommandError, match="Specify where to write the backup"):
        raftctl("backup", "--as-of", *time.split())
    assert backups.Backup("default", Dialog(), as_of=["0:00", "2025-06-02"]).options.file


def warned(*arguments):
    errors = StringIO()
    call_command("raftctl", *map(str, arguments), stdout=StringIO(), stderr=errors)
    return errors.getvalue()


def test_the_backup_of_one_database_suggests_the_command_for_all(site, tmp_path):
    site("a", "09:00").use("09:10")
    arguments = ["backup", tmp_path / "one", "--as-of", "2025-06-02 09:15"]
    assert warned(*arguments, "--database", "other") == warned(*arguments, "-v0") == ""
    command = re.fullmatch(
        r".* only to database default, .* manage.py raftctl (.*)\n", warned(*arguments)
    )[1]
    words = shlex.split(command.replace("DIRECTORY", str(tmp_path / "all")))
    assert tuple(json.loads(raftctl(*words, "--json"))) == ALIASES
    assert warned(*words) == ""
