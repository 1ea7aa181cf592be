"""A restore reinstates the deployed release, A, if it fits the data, and otherwise warns."""

import json
import sqlite3
from contextlib import closing, nullcontext

import pytest

from raftdjango.backends.node_client import kept_connections, retirement
from raftdjango.cli.commands.restore import AwaitRestore
from raftdjango.formats.system_tables.site_tables import CUTOVER_TABLE, RETIRED_TABLE
from raftdjango.hosting.deploy.remote import resuming
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.health import release_fit
from raftdjango.ops.restore import outcome, releases

ALIASES = ["default", "other"]


class Site:
    def __init__(self, directory):
        self.directory = directory

    def write(self, name, migrations, retired=None, results=None):
        """Create a database. Each character of `migrations` is the name of a migration."""
        with closing(sqlite3.connect(self.directory / name)) as database, database:
            database.execute("CREATE TABLE django_migrations (app, name)")
            database.executemany("INSERT INTO django_migrations VALUES ('shop', ?)", migrations)
            for table, create, rows in [
                (RETIRED_TABLE, retirement.CREATE_RETIRED_TABLE, retired),
                (CUTOVER_TABLE, retirement.CREATE_CUTOVER_TABLE, results),
            ]:
                if rows:
                    database.execute(create)
                    database.executemany(f"INSERT INTO {table} VALUES (?, ?)", rows.items())

    def restore(self, **options):
        files = {path.stem: path for path in self.directory.glob("*.backup")}
        warning = releases.prepare_for_release(files, **options)
        for alias, path in files.items():
            path.replace(self.directory / alias)
        return warning

    def retired(self):
        return set(release_fit.read_records(self.directory / "default").retired)


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTDJANGO_RELEASE", "A")
    # The migration 1 is a squash of x and y.
    code = {("shop", "1"): {("shop", "x"), ("shop", "y")}, ("shop", "2"): {("shop", "2")}}
    monkeypatch.setattr(release_fit, "code_migrations", lambda: code)
    monkeypatch.setattr(release_fit, "migrated_aliases", lambda listed: ALIASES)
    for module in (release_fit, releases):
        monkeypatch.setattr(module, "backed_up_aliases", lambda: ALIASES)
    for module in (kept_connections, releases):
        monkeypatch.setattr(module, "database_path", tmp_path.joinpath)
    return Site(tmp_path)


@pytest.mark.parametrize(
    ("live", "backup", "retired", "migration"),
    [
        pytest.param(("123",), ("123", {"A": "c"}), "", None, id="kept migrations"),
        pytest.param(("12",), ("xy2", {"A": "c"}), "", None, id="squashed"),
        pytest.param(("12", {"Z": "c"}), ("12",), "Z", None, id="skipped machine"),
        pytest.param(("123", {"A": "c"}), ("12", {"B": "d"}), "B", None, id="undo"),
        pytest.param(("123", {"A": "c"}), ("123", {"A": "c"}), "A", 3, id="repeated"),
        pytest.param(("12", {"B": "d"}), ("123", {"A": "c"}), "A", 3, id="reversed"),
        pytest.param(("12", {"Z": "c"}), ("1",), "", 2, id="before a cutover"),
        pytest.param(("12",), ("1",), "", 2, id="before a rolling deploy"),
        pytest.param(None, ("12", {"A": "c"}), "", None, id="empty machine, fits"),
        pytest.param(None, ("123", {"A": "c"}), "A", 3, id="empty machine, does not fit"),
    ],
)
def test_release_runs_or_the_preview_and_the_status_explain(site, live, backup, retired, migration):
    if live:
        site.write("default", *live)
    site.write("default.backup", *backup)

    warning = site.restore(is_new_cluster=not live)

    assert site.retired() == set(retired)
    problems = release_fit.find_release_problems()
    if migration:
        assert f": shop.{migration}." in warning
        assert problems[0].next_step in warning
    else:
        assert warning is None
        assert problems == []


@pytest.mark.parametrize("other", ["other", "other.backup"])
def test_pages_stay_off_if_only_another_database_does_not_fit(site, other):
    site.write("default.backup", "12", {"A": "c"})
    site.write(other, "123", {"A": "c"})
    assert "requests will fail" in site.restore()
    assert site.retired() == {"A"}


@pytest.mark.parametrize("migrations", ["1k", "12k3"], ids=["older", "newer"])
def test_site_restore_retires_the_release_until_the_data_fits(site, migrations):
    """The migration k has been deleted from the code, and the site has always run with it."""
    site.write("default", "12k")
    for _ in range(2):
        site.write("default.backup", migrations)
        assert "cannot resume" in site.restore(may_retire=True)
        assert site.retired() == {"A"}
    site.write("default.backup", "12k")
    assert site.restore(may_retire=True) is None
    assert release_fit.find_release_problems() == []


def test_restoring_another_database_does_not_reinstate_the_release(site):
    site.write("other.backup", "1")
    site.write("default", "12")
    assert site.restore(may_retire=True)
    site.write("default.backup", "12")
    assert site.restore(may_retire=True)


@pytest.mark.parametrize("migrations", ["1", "12"])
def test_a_machine_learns_whether_its_code_fits(site, monkeypatch, migrations):
    def manage(machine, arguments):
        dialog = Dialog()
        AwaitRestore("default", dialog, timeout=1).run()
        return {"stdout": "\n".join(dialog.messages)}

    site.write("default", migrations)
    monkeypatch.setattr(outcome, "wait_for_outcome", lambda *a, **k: outcome.Outcome.RESTORED)
    monkeypatch.setattr(resuming.commands, "manage", manage)
    monkeypatch.setattr(resuming.holding, "until_a_peer_serves", nullcontext)
    result, problem = resuming._examine(None, {"versions": {}}, 0, None)
    assert result == ("restored" if migrations == "12" else "unfit")
    assert ("shop.2" in str(problem)) == (migrations == "1")


def test_half_migrated_data_does_not_fit(site):
    site.write("default.backup", "12", {"A": "c"}, {"c": json.dumps({"partial_step": {"name": 3}})})
    assert "requests will fail" in site.restore()
    assert site.retired() == {"A"}


@pytest.mark.parametrize(
    ("migrations", "warning"), [("1", "migrated incorrectly"), ("123", "may not fit")]
)
def test_later_cutover_causes_only_a_warning(site, migrations, warning):
    site.write("default", "12", {"Z": "c", "B": "d"})
    site.write("default.backup", migrations, {"Z": "c"})
    assert warning in site.restore()
    assert site.retired() == {"Z"}


@pytest.mark.parametrize("is_new_cluster", [False, True])
def test_removed_app_does_not_keep_the_release_retired(site, is_new_cluster):
    site.write("default", "123", {"A": "c"})
    site.write("default.backup", "12", {"A": "c"})
    with closing(sqlite3.connect(site.directory / "default.backup")) as database, database:
        database.execute("INSERT INTO django_migrations VALUES ('removed', '1')")
    assert "removed.1. That is harmless if" in site.restore(is_new_cluster=is_new_cluster)
    assert site.retired() == set()


def test_unreadable_database_does_not_block_the_restore_of_another(site):
    (site.directory / "other").write_bytes(b"corrupt" * 1000)
    site.write("default.backup", "12", {"A": "c"})
    assert site.restore() is None
    assert site.retired() == set()


@pytest.mark.parametrize("migrations", ["12", "123"])
def test_a_restore_neither_begins_nor_ends_the_pause_of_a_skipped_machine(site, migrations):
    paused = retirement.skipped_id(release_fit.get_settings().node_id, "A")
    site.write("default", "12", {paused: "B"})
    site.write("default.backup", migrations, {retirement.skipped_id("other", "B"): "A"})
    site.restore()
    assert site.retired() == {paused}
    assert [problem.code for problem in release_fit.find_release_problems()] == ["outdated_release"]
