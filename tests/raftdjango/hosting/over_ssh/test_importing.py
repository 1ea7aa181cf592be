import gzip
import json
import re
import shutil
import sqlite3
from contextlib import closing

import pytest
from django.contrib.sessions.backends.db import SessionStore
from django.core import signing
from django.core.management import call_command
from django.db import connection

from raftdjango.cli.terminal import Terminal
from raftdjango.hosting.cutover import records
from raftdjango.hosting.over_ssh import import_files, importing, restore_steps
from raftdjango.ops.backups.manifest import save_backup
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files.locations import DirectoryLocation
from tests.raftdjango.cli.script import raftdjango
from tests.raftdjango.hosting.over_ssh import restore_script
from tests.raftdjango.hosting.over_ssh.machines import error_of, run
from tests.raftdjango.hosting.over_ssh.restore_script import AFTER
from tests.support.waiting import wait_until

pytestmark = pytest.mark.needs("ssh")

MIGRATIONS = [["shop", "0001"], ["shop", "0002"]]
RESTORE = "restore default.sqlite3"
NEW_SITE_STEPS = ["raftnodes", f"{RESTORE} is_before_start", "deploy"]
UPLOADED_FILES = """ls "$(echo "$4" | sed 's/.*"file": "//; s/".*//')" """
FLAGS = """echo "$4" | grep -oE '(holds_tasks|is_before_start)": true' | cut -d'"' -f1"""
FOR_NEW_SITE = ("--yes", "--new-secret-key", "--skip=n2")


@pytest.fixture
def backup(tmp_path, monkeypatch):
    monkeypatch.setattr(import_files, "backed_up_aliases", lambda: ["default"])
    directory = tmp_path / "backup"
    directory.mkdir()
    execute(directory, "CREATE TABLE django_migrations (app, name)")
    for migration in [*MIGRATIONS, ["debug_toolbar", "0001"]]:
        execute(directory, "INSERT INTO django_migrations VALUES (?, ?)", migration)
    return directory


def execute(backup, *statement):
    with closing(sqlite3.connect(backup / "default.sqlite3")) as database, database:
        database.execute(*statement)


def install(hosts, outcome="restored", **options):
    migrations = json.dumps({"applied": {"default": MIGRATIONS}, "in_code": MIGRATIONS})
    first_line = (
        f"[ $1 = shell ] && echo '{migrations}' && exit\n"
        f"[ $2 = restore ] && echo restore $({UPLOADED_FILES}) $({FLAGS})"
    )
    restore_script.install(hosts, outcome, first_line=first_line, **options)


@pytest.fixture(autouse=True)
def site(hosts, monkeypatch):
    install(hosts)

    def deploy(request, dialog, **options):
        dialog.say("raftnodes" if request.raftnodes_only else "deploy")

    monkeypatch.setattr(restore_steps, "deploy", deploy)


def steps(result):
    lines = map(str.strip, result.stdout.splitlines())
    return [line for line in lines if re.fullmatch("raftnodes|deploy|restore .*", line)]


def assert_rejected(message, *words):
    """Assert that an import fails before any of its steps."""
    result = raftdjango("import", *words)
    assert (result.status, steps(result)) == (1, [])
    assert message in result.stderr


def test_a_new_site_starts_only_after_a_successful_restore(hosts, backup):
    hosts[1].go_down()
    (hosts[0].root / "units/shop-web.service").unlink()
    result = run("import", backup, *FOR_NEW_SITE)
    assert steps(result) == NEW_SITE_STEPS
    hosts[0].on_manage("exit 2")
    result = raftdjango("import", backup, *FOR_NEW_SITE)
    assert (result.status, steps(result)) == (2, ["raftnodes"])
    assert "does not have your data" in result.stderr
    wait_until(lambda: not hosts[0].transfers(), "the upload to be deleted")


def test_import_is_repeated_if_the_machines_could_not_be_set_up(hosts, backup, monkeypatch):
    def fail(request, dialog):
        raise OperationAborted("Fix the cause, and deploy again.")

    (hosts[0].root / "units/shop-web.service").unlink()
    with monkeypatch.context() as patch:
        patch.setattr(restore_steps, "deploy", fail)
        assert re.search(
            r"Fix the cause\.\n.*by repeating the import", error_of("import", backup, *FOR_NEW_SITE)
        )
    result = run("import", backup, *FOR_NEW_SITE)
    assert steps(result) == NEW_SITE_STEPS


def test_a_started_site_is_replaced_only_on_request(hosts, backup):
    assert "add: --replace" in error_of("import", backup, "--yes")
    result = run("import", backup, "--yes", "--replace")
    assert steps(result) == [RESTORE]
    assert [host.actions() for host in hosts] == [AFTER["restored"]] * 2


def test_import_fails_if_a_failed_deploy_does_not_fit(hosts, backup):
    hosts[0].write("var/lib/shop.maintenance", "The migration failed.")
    install(hosts, warning="Deploy now.")
    assert "Deploy now." in error_of("import", backup, "--yes", "--replace", "--skip=n2")


def test_stopped_code_is_not_started(hosts, backup):
    hosts[0].write("states/shop-celery.service", "inactive")
    hosts[1].write("var/lib/shop.maintenance", "The migration failed.")
    result = run("import", backup, "--yes", "--replace")
    assert "n2: The site was not running on this machine" in result.stdout
    assert "start web" in hosts[0].actions()
    assert "start celery" not in hosts[0].actions()
    assert not any("start" in action for action in hosts[1].actions())


def add_session(backup, key):
    data = signing.dumps({}, key=key, salt=SessionStore().key_salt, compress=True)
    execute(backup, "CREATE TABLE django_session (session_data, expire_date)")
    execute(backup, "INSERT INTO django_session VALUES (?, '2030-01-01')", [data])


def add_schedule(backup):
    table = "django_celery_beat_periodictask"
    execute(backup, f"CREATE TABLE {table} AS SELECT 'charge' name, 'shop.charge' task, 1 enabled")


def answer_no(monkeypatch):
    """Give the command a terminal, on which only the question about the key is declined."""
    monkeypatch.setattr(Terminal, "can_ask", True)
    monkeypatch.setattr("builtins.input", lambda prompt: "n" if "SECRET_KEY" in prompt else "y")


@pytest.mark.parametrize("has_session", [False, True])
def test_a_new_site_asks_for_the_key_of_its_data(hosts, backup, monkeypatch, has_session):
    (hosts[0].root / "units/shop-web.service").unlink()
    if has_session:
        add_session(backup, "the-live-key")
    monkeypatch.setenv("SECRET_KEY", "the-live-key")
    answer_no(monkeypatch)

    result = raftdjango("import", backup, "--skip=n2")
    assert (result.status, "raftnodes" in result.stdout) == (1, False)
    assert "add: --env SECRET_KEY" in result.stderr

    assert raftdjango("import", backup, "--skip=n2", "--env", "SECRET_KEY").status == 0
    file = hosts[0].write("saved.env", "DJANGO_SECRET_KEY=the-live-key")
    assert raftdjango("import", backup, "--skip=n2", "--env-file", file).status == 0

    monkeypatch.setenv("SECRET_KEY", "another-key")
    result = raftdjango("import", backup, "--skip=n2", "--env", "SECRET_KEY")
    assert result.status == int(has_session)


def test_a_running_site_asks_if_it_has_another_key(hosts, backup, monkeypatch):
    add_session(backup, "the-live-key")
    answer_no(monkeypatch)
    result = raftdjango("import", backup, "--replace", "--skip=n2")
    assert (result.status, hosts[0].actions()) == (1, [])
    assert "raftdjango deploy --env SECRET_KEY" in result.stderr

    hosts[0].write("etc/shop.env", "SECRET_KEY=the-live-key\n")
    assert raftdjango("import", backup, "--replace", "--skip=n2").status == 0


@pytest.mark.parametrize("is_new", [False, True])
def test_a_script_needs_an_option_to_import_data_without_its_key(hosts, backup, is_new):
    add_session(backup, "the-live-key")
    if is_new:
        (hosts[0].root / "units/shop-web.service").unlink()
    words = [backup, "--replace", "--yes", "--skip=n2"]
    assert_rejected("Pass --new-secret-key", *words)
    result = run("import", *words, "--new-secret-key")
    assert steps(result) == (NEW_SITE_STEPS if is_new else [RESTORE])


@pytest.mark.parametrize("is_new", [False, True])
def test_only_production_gets_schedules_without_a_warning(hosts, backup, monkeypatch, is_new):
    if is_new:
        (hosts[0].root / "units/shop-web.service").unlink()
    add_schedule(backup)
    arguments = ["import", backup, "--replace", *FOR_NEW_SITE]
    assert "charge" not in raftdjango(*arguments).stderr

    monkeypatch.setattr(importing, "is_production", lambda: False)
    result = raftdjango(*arguments)
    assert result.status == 0
    assert re.search(r"site starts:\W+charge", result.stderr)


@pytest.mark.parametrize("is_compressed", [False, True])
@pytest.mark.parametrize("name", ["restore", "adopt"])
def test_a_single_file_is_reviewed_like_an_import(hosts, backup, monkeypatch, name, is_compressed):
    monkeypatch.setattr(importing, "is_production", lambda: False)
    add_session(backup, "the-live-key")
    add_schedule(backup)
    file = backup / "default.sqlite3"
    if is_compressed:
        file.write_bytes(gzip.compress(file.read_bytes()))

    result = raftdjango(name, file, "--yes")
    assert (result.status, steps(result)) == (1, [])
    assert re.search(r"(?s)site starts:\W+charge.*Pass --new-secret-key", result.stderr)
    assert [host.actions() for host in hosts] == [[], []]

    assert steps(run(name, file, "--yes", "--new-secret-key"))


@pytest.mark.parametrize("option", ["--dry-run", "--missing-rows=shop.Order"])
def test_a_file_that_replaces_no_database_needs_no_key(hosts, backup, option):
    add_session(backup, "the-live-key")
    hosts[0].on_manage("exit 0")
    run("restore", backup / "default.sqlite3", option)


@pytest.mark.django_db(transaction=True)
def test_the_site_keeps_its_own_retired_releases(backup, monkeypatch):
    def run_script(machine, script, failure):
        if script != importing.LIST_MIGRATIONS:
            call_command("shell", command=script)
        return json.dumps({"applied": {"default": MIGRATIONS}, "in_code": MIGRATIONS})

    def restore(session, machines, chosen, restore, dialog, **options):
        with closing(sqlite3.connect(f"{restore.source.file}/default.sqlite3")) as database:
            restored.extend(database.execute("SELECT id FROM raft_retired_release"))

    restored = []
    monkeypatch.setattr(importing, "_run_script", run_script)
    monkeypatch.setattr(restore_steps, "restore_running_site", restore)
    execute(backup, "CREATE TABLE raft_retired_release AS SELECT 'running' AS id")
    records.retire(["default"], ["obsolete"], cutover="1")
    try:
        run("import", backup, "--replace", "--skip=n2")
    finally:
        with connection.cursor() as cursor:
            cursor.execute("DROP TABLE raft_retired_release")
    assert restored == [("obsolete",)]


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ("DELETE FROM django_migrations WHERE name = '0002'", "code needs: shop.0002"),
        ("INSERT INTO django_migrations VALUES ('shop', '0003')", "not applied: shop.0003"),
    ],
)
def test_running_code_never_gets_another_schema(backup, change, error):
    execute(backup, change)
    assert_rejected(error, backup, "--yes", "--replace", "--skip=n2")


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("default.sqlite3", "cannot be read as a SQLite database"),
        ("default.sqlite3-wal", "is still in default.sqlite3-wal"),
        ("photos.sqlite3", "no replicated database called photos"),
        ("INCOMPLETE", "left over from an earlier backup"),
    ],
)
def test_an_unusable_backup_is_rejected_before_any_login(hosts, backup, name, error):
    (backup / name).write_text("Some text. " * 20)
    assert error in error_of("import", backup)
    assert not hosts[0].server.commands


def test_a_site_that_starts_during_the_import_is_not_replaced(hosts, backup, monkeypatch):
    unit = hosts[0].root / "units/shop-web.service"
    unit.unlink()
    monkeypatch.setattr(restore_steps, "deploy", lambda *args: unit.write_text("\n[Install]"))
    assert_rejected("Another deploy has started the site", backup, *FOR_NEW_SITE)


def test_a_failed_preparation_prevents_the_restore(backup, hosts):
    migrations = json.dumps({"applied": {"default": MIGRATIONS}, "in_code": MIGRATIONS})
    hosts[0].on_manage(f"case $3 in *DROP*) exit 1; esac; echo '{migrations}'")
    assert_rejected("The backup could not be prepared", backup, "--yes", "--replace", "--skip=n2")


def test_a_partly_replaced_backup_is_imported_on_request(backup):
    (backup / "INCOMPLETE").touch()
    result = run("import", backup, "--replace", "--newest-files", "--yes", "--skip=n2")
    assert steps(result) == [RESTORE]


def test_tasks_are_held_on_request(backup):
    result = run("import", backup, "--replace", "--hold-tasks", "--yes", "--skip=n2")
    assert steps(result) == [f"{RESTORE} holds_tasks"]


def test_the_main_database_cannot_be_omitted(hosts, backup):
    (backup / "default.sqlite3").unlink()
    assert "does not exist" in error_of("import", backup)
    assert "default cannot be excluded" in error_of("import", backup, "--exclude=default")
    assert not hosts[0].server.commands


def test_a_file_that_differs_from_its_manifest_is_rejected(backup, tmp_path):
    def write(alias, path):
        shutil.copy(backup / "default.sqlite3", path)
        return 1

    execute(backup, "ALTER TABLE django_migrations ADD COLUMN applied")
    save_backup(DirectoryLocation(tmp_path), "new", ["default"], write, name="new")
    words = [tmp_path / "new", "--yes", "--replace", "--skip=n2"]
    assert steps(run("import", *words)) == [RESTORE]
    execute(tmp_path / "new", "CREATE TABLE edited (id)")
    assert_rejected("does not match its checksum", *words)


def test_adopt_sends_the_file_from_this_computer(hosts, backup):
    file = backup / "default.sqlite3"
    assert "raftctl adopt /srv/old.sqlite3" in error_of("adopt", "/srv/old.sqlite3")
    assert re.search(
        r'transfers/.*default.sqlite3.*"is_adoption": true', run("adopt", file, "--yes").stdout
    )
    file.with_name("default.sqlite3-wal").write_text("The latest writes.")
    assert "is still in default.sqlite3-wal" in error_of("adopt", file, "--yes")
