"""If another app has a command with the same name as ours, both commands take effect."""

from __future__ import annotations

import json
import math
import sys
from io import StringIO

import pytest
from django.contrib.auth.models import Group
from django.core.management import call_command, get_commands, load_command_class
from django.db import connection, connections, transaction
from django.db.migrations.recorder import MigrationRecorder
from django.db.models.signals import pre_migrate

from raftdjango.integration.checks.commands import check_commands
from tests.support.small_apps import write_app

pytestmark = [pytest.mark.extended, pytest.mark.django_db(transaction=True, databases="__all__")]
in_both_orders = pytest.mark.parametrize("is_first", [True, False])


@pytest.fixture
def install(tmp_path, settings, monkeypatch):
    """Install the app `theirs` with one command. The app is removed before the tables are flushed."""
    monkeypatch.syspath_prepend(tmp_path)
    usual = list(settings.INSTALLED_APPS)

    def install(name, source, *, is_first=True, files=None):
        write_app(tmp_path, "theirs", {f"management/commands/{name}.py": source, **(files or {})})
        settings.INSTALLED_APPS = ["theirs", *usual] if is_first else [*usual, "theirs"]

    yield install
    settings.INSTALLED_APPS = usual
    for name in [name for name in sys.modules if name.split(".")[0] == "theirs"]:
        del sys.modules[name]


def subclass(name, body):
    lines = [
        "from django.core.management import call_command",
        f"from django.core.management.commands import {name}",
        "from django.db import connection",
        f"class Command({name}.Command):",
    ]
    return "\n".join(lines + [f"    {line}" for line in body])


def run(*args, **options):
    output = StringIO()
    call_command(*args, stdout=output, **options)
    return output.getvalue()


@pytest.fixture
def fenced():
    """Whether each database was fenced by its migration lock when Django began to migrate it."""
    seen = set()

    def look(using, **kwargs):
        seen.add((using, bool(connections[using].replication.proposer.fence)))

    pre_migrate.connect(look)
    yield seen
    pre_migrate.disconnect(look)


REPORTS_FENCE = [
    "def handle(self, *args, **options):",
    "    self.lock = self._migrate = None",
    "    super().handle(*args, **options)",
    "    self.stdout.write(f'fenced: {bool(connection.replication.proposer.fence)}')",
]


@in_both_orders
def test_an_apps_migrate_runs_under_the_lock(install, fenced, is_first):
    install("migrate", subclass("migrate", REPORTS_FENCE), is_first=is_first)
    assert run("migrate", verbosity=0) == "fenced: True\n"
    assert fenced == {("default", True)}
    assert not check_commands()


def test_a_subclass_of_migrate_with_another_name_runs_under_the_lock(install):
    install("upgrade", subclass("migrate", REPORTS_FENCE))
    assert run("upgrade", verbosity=0) == "fenced: True\n"


def test_an_apps_migrate_takes_the_lock_of_each_database_that_it_migrates(install, fenced):
    body = [
        "def handle(self, *args, **options):",
        "    for alias in ('other', 'default'):",
        "        super().handle(*args, **{**options, 'database': alias})",
    ]
    install("migrate", subclass("migrate", body))
    run("migrate")
    assert fenced == {("default", True), ("other", True)}


@pytest.mark.parametrize("has_option", [True, False], ids=["default None", "no option"])
def test_an_apps_migrate_may_choose_the_databases_itself(install, fenced, has_option):
    body = [
        "def add_arguments(self, parser):",
        "    super().add_arguments(parser)",
        "    parser.set_defaults(database=None)",
        "def execute(self, *args, **options):",
        f"    {has_option} or options.pop('database')",
        "    return super().execute(*args, **options)",
        "def handle(self, *args, database=None, **options):",
        "    for alias in [database] if database else ['other', 'default']:",
        "        super().handle(*args, database=alias, **options)",
    ]
    install("migrate", subclass("migrate", body))
    run("migrate")
    assert fenced == {("default", True), ("other", True)}


def test_an_apps_migrate_may_call_another_migrate(install, fenced):
    body = [
        "def handle(self, *args, **options):",
        "    call_command(migrate.Command(), verbosity=0)",
    ]
    install("migrate", subclass("migrate", body + REPORTS_FENCE[-1:]))
    assert run("migrate", verbosity=0) == "fenced: True\n"
    assert fenced == {("default", True)}
    assert not connection.replication.proposer.fence


def test_a_migration_is_atomic_with_its_record_although_the_app_reports_progress(
    install, monkeypatch
):
    migration = """
        from django.db import migrations

        class Migration(migrations.Migration):
            operations = [migrations.RunPython(lambda apps, editor: editor.deferred_sql.append(
                "CREATE TABLE theirs_deferred (id INTEGER PRIMARY KEY)"
            ))]
    """
    body = ["def migration_progress_callback(self, *args): pass"]
    install("migrate", subclass("migrate", body), files={"migrations/0001_first.py": migration})

    def fail(*args):
        raise ZeroDivisionError

    monkeypatch.setattr(MigrationRecorder, "record_applied", fail)
    with pytest.raises(ZeroDivisionError):
        run("migrate")
    assert "theirs_deferred" not in connection.introspection.table_names()


@in_both_orders
def test_an_apps_dumpdata_omits_our_tables(install, is_first):
    body = [
        "def handle(self, *args, **options):",
        "    super().handle(*args, **{**options, 'indent': 7})",
    ]
    install("dumpdata", subclass("dumpdata", body), is_first=is_first)
    Group.objects.create(name="staff")
    dumped = run("dumpdata")
    assert f'\n{" " * 7}"model"' in dumped
    assert not [row for row in json.loads(dumped) if row["model"].startswith("raftdjango.")]


@in_both_orders
def test_an_apps_loaddata_keeps_the_write_lock(install, is_first):
    body = ["def handle(self, *args, **options):", "    self.look()"]
    install("loaddata", subclass("loaddata", body), is_first=is_first)
    limits = []

    def look():
        with transaction.atomic():
            limits.append(connection.replication.transaction.lock.hold.limits.total_s)

    command = load_command_class(get_commands()["loaddata"], "loaddata")
    command.look = look
    run(command, "fixture")
    assert limits == [math.inf]


@in_both_orders
def test_an_apps_flush_can_flush_all_databases(install, is_first):
    body = [
        "def handle(self, **options):",
        "    super().handle(**options)",
        "    self.stdout.write(options['database'])",
    ]
    install("flush", subclass("flush", body), is_first=is_first)
    Group.objects.using("other").create(name="staff")
    assert run("flush", all=True, interactive=False).split() == ["default", "other"]
    assert not Group.objects.using("other").exists()


def test_an_apps_flush_keeps_its_own_options(install):
    body = [
        "def add_arguments(self, parser):",
        "    super().add_arguments(parser)",
        "    parser.add_argument('--all', action='store_true')",
        "    parser.set_defaults(database='other')",
    ]
    install("flush", subclass("flush", body))
    for alias in ("default", "other"):
        Group.objects.using(alias).create(name="staff")
    run("flush", "--all", interactive=False)
    assert Group.objects.using("default").exists()
    assert not Group.objects.using("other").exists()
    (message,) = check_commands()
    assert "its own --all option" in message.msg


@in_both_orders
@pytest.mark.parametrize("name", ["showmigrations", "sqlflush", "sqlmigrate"])
def test_an_apps_command_is_combined_with_that_of_the_shards(install, settings, name, is_first):
    settings.INSTALLED_APPS = usual = [*settings.INSTALLED_APPS, "raftdjango.shards"]
    install(name, subclass(name, ["help = 'theirs'"]))
    settings.INSTALLED_APPS = ["theirs", *usual] if is_first else [*usual, "theirs"]
    command = load_command_class(get_commands()[name], name)
    assert command.help == "theirs"
    assert "shard" in command.shards_hint or "migrate --plan" in command.shards_hint


UNRELATED = """
    from django.core.management import BaseCommand

    class Command(BaseCommand):
        help = "theirs"
"""


def test_check_reports_a_migrate_command_that_does_not_subclass_djangos(install, settings, fenced):
    install("migrate", UNRELATED)
    (message,) = check_commands()
    assert message.id == "raftdjango.W095"
    assert "a migration may be applied twice" in message.msg
    assert "list 'raftdjango' before 'theirs'" in message.hint

    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS[1:], "theirs"]
    run("migrate")
    assert fenced == {("default", True)}
    (message,) = check_commands()
    assert "raftdjango's migrate command is used instead" in message.msg


def test_check_reports_a_command_that_cannot_be_imported(install):
    install("dumpdata", "import no_such_module")
    (message,) = check_commands()
    assert "no_such_module" in message.msg


@pytest.mark.parametrize("name", ["raftctl", "raftnode"])
def test_no_app_replaces_the_operators_commands(install, name):
    install(name, UNRELATED)
    assert load_command_class(get_commands()[name], name).help != "theirs"
    assert [message.id for message in check_commands()] == ["raftdjango.W096"]
