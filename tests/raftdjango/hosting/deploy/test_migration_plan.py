import re
import sys

import pytest

from raftdjango.conf import DEPLOYING_VARIABLE
from raftdjango.hosting.deploy import strategy
from raftdjango.hosting.deploy.console import Console
from raftdjango.hosting.deploy.migration_plan import MigrationPlan, record_kept
from raftdjango.hosting.deploy.request import DeployRequest
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.hosting.deploy.tiny_shop import (
    ADD_NOTE,
    ADD_PAID,
    CREATE,
    ID,
    MODELS_3,
    NOTE,
    TOTAL,
    V1,
    V2,
    reverse,
)
from tests.raftdjango.hosting.deploy.tiny_site import migration, model
from tests.support.harness import free_ports, releases
from tests.support.postgresql import running_postgresql
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

V3 = V2 | migration("shop.0003", ADD_PAID, after=["shop.0002"]) | MODELS_3
REPLACED = ["shop.0001", "shop.0002", "shop.0003"]
SQUASH = migration("shop.squash", CREATE, ADD_NOTE, ADD_PAID, replaces=REPLACED)
BRANCH = migration("shop.branch", "AlterModelOptions('order', {})", after=["shop.0001"])


def summary(plan):
    """Return the names of the steps. "-" marks a backward step, and "!" a forward hazard."""
    return [
        ("-" if step["is_backward"] else "!" if step["hazard"] else "") + step["name"]
        for step in plan.steps
    ]


def test_forward_steps(site):
    new = site.build(V3)
    assert summary(site.plan(new)) == ["0001", "0002", "0003"]
    assert not list(site.root.glob("*.sqlite3"))
    site.deploy(V1)
    assert site.plan(new).describe() == [
        "Migrations to apply:",
        "  shop.0002",
        "  shop.0003: shop.Order.paid has neither null=True nor a db_default, so older code cannot insert rows.",
    ]


def test_rows_of_deleted_migrations_cost_no_further_process(site):
    old = site.deploy(V1)
    site.sql("INSERT INTO django_migrations VALUES (0, 'shop', 'old', 0), (9, 'gone', '0001', 0)")
    for release in (old, site.build(V1))[::-1]:
        assert site.plan(release) == MigrationPlan()
    assert site.process_count == 1


def test_rollback_reverses_only_what_the_code_cannot_tolerate(site):
    site.deploy(V3)
    old = site.build(V1)
    plan = site.plan(old)
    assert summary(plan) == ["-0003"]
    assert "This drops the data in the column shop.Order.paid." in plan.describe()
    reverse(site, plan)
    assert site.plan(old) == MigrationPlan(tolerated=[["shop", "0002"]])


def test_diverged_branch_is_reversed_although_it_is_tolerated(site):
    site.deploy(V2)
    other = site.build(V1 | BRANCH)
    assert summary(site.plan(other, keep_migrations=True)) == ["!branch"]
    plan = site.plan(other)
    assert summary(plan) == ["-0002", "branch"]
    reverse(site, plan)


def test_dependent_migrations_of_other_apps_are_reversed(site):
    site.deploy(V3 | migration("blog.first", f"CreateModel('Post', [{ID}])", after=["shop.0003"]))
    plan = site.plan(site.build(V2))
    assert summary(plan) == ["-first", "-0003"]
    reverse(site, plan)


def test_kept_migrations_are_remembered_until_the_code_has_them_again(site):
    new = site.deploy(V3)
    old = site.build(V2)
    plan = site.plan(old, keep_migrations=True)
    assert plan == MigrationPlan(kept={"default": [["shop", "0003"]]}, warnings=plan.warnings)
    assert "no value for the column shop_order.paid" in plan.warnings[0]
    record_kept([site], plan)
    assert site.plan(old) == plan
    assert site.process_count == 1
    later = site.build(V2 | migration("shop.later", after=["shop.0002"]))
    assert "added by shop.0003" in site.plan(later).steps[0]["hazard"]
    record_kept([site], site.plan(new))
    assert summary(site.plan(old)) == ["-0003"]


def test_removed_required_field_can_only_be_restored_in_an_empty_table(site):
    site.deploy(V1 | migration("shop.0002", "RemoveField('order', 'total')", after=["shop.0001"]))
    old = site.build(V1)
    site.sql("INSERT INTO shop_order VALUES (1)")
    assert "shop.Order.total has no default" in site.plan(old).reversal_problem
    site.sql("DELETE FROM shop_order")
    reverse(site, site.plan(old))


@pytest.mark.parametrize(
    ("deployed", "target", "problem"),
    [
        (
            V1 | migration("shop.0002", "RunSQL('SELECT 1')", after=["shop.0001"]),
            V1,
            "irreversible",
        ),
        (
            V2 | BRANCH | migration("shop.merge", after=["shop.0002", "shop.branch"]),
            V1 | BRANCH | migration("shop.next", after=["shop.branch"]),
            "No 'migrate' command",
        ),
        (SQUASH | MODELS_3, V2, "requires the deleted files of shop.0003"),
        (
            V3 | migration("shop.0004", after=["shop.0003"]),
            V2 | migration("shop.0004", after=["shop.0002"]),
            "shop.0004, which the code still has",
        ),
    ],
    ids=["irreversible", "merged", "squashed", "relinked"],
)
def test_impossible_reversal(site, deployed, target, problem):
    site.deploy(deployed)
    plan = site.plan(site.build(target))
    assert problem in plan.reversal_problem
    assert plan.reversal is None
    assert plan.steps[0]["is_backward"]


def test_migration_that_no_release_has(site):
    new = site.deploy(V3)
    site.sql("INSERT INTO django_migrations VALUES (9, 'shop', '0004', 0)")
    assert "later migration shop.0004" in site.plan(site.build(V2)).reversal_problem
    plan = site.plan(new)
    assert not plan.steps
    assert "--keep-migrations" in plan.warnings[0]
    record_kept([site], site.plan(new, keep_migrations=True))
    assert not site.plan(new).warnings


def test_broken_release_does_not_prevent_a_deploy(site):
    (site.directory(site.deploy(V2)) / "settings.py").write_text("1 / 0")
    assert "cannot be loaded" in site.plan(site.build(V1)).warnings[0]


def test_unsupported_release_is_named_instead_of_analyzed(site):
    old = site.deploy(V3, version="0.6.0")
    supported = site.deploy(V3)
    assert site.plan(supported) == MigrationPlan()
    plan = site.plan(site.build(V2))
    assert plan.reversal["release"] == supported
    assert plan.warnings[0].startswith(f"Release {old} runs raftdjango 0.6.0, but")


def test_removed_app_stays_and_does_not_hide_the_migrations_of_another_release(site):
    blog = migration("blog.a", f"CreateModel('Post', [{ID}])")
    site.deploy(V2 | blog | migration("blog.b", "RunSQL('SELECT 1')", after=["blog.a"]))
    new = site.deploy(V3)
    plan = site.plan(site.build(V2))
    assert summary(plan) == ["-0003"]
    assert plan.reversal["release"] == new


def test_removed_app_must_not_leave_a_foreign_key_behind(site):
    create = f"CreateModel('Post', [{ID}, ('order', ForeignKey('shop.Order', CASCADE))])"
    site.deploy(V1 | migration("blog.a", create, after=["shop.0001"]))
    plan = site.plan(site.build(V1))
    assert "cannot delete the rows of shop.Order" in plan.steps[0]["hazard"]
    reverse(site, plan)


def test_every_stage_of_squashing_can_be_deployed(site):
    unsquashed = site.deploy(V3)
    assert site.plan(site.build(SQUASH | MODELS_3)) == MigrationPlan()
    site.deploy(V3 | SQUASH)
    final = migration("shop.squash", CREATE, ADD_NOTE, ADD_PAID) | MODELS_3
    assert site.plan(site.build(final)) == MigrationPlan()
    assert site.plan(unsquashed) == MigrationPlan()


def test_partly_applied_squash(site):
    both = site.build(V3 | SQUASH)
    assert site.plan(both).steps[0]["records"] == [name.split(".") for name in REPLACED]
    site.deploy(V2)
    with pytest.raises(OperationAborted, match="still has these files"):
        site.plan(site.build(SQUASH | MODELS_3))
    assert summary(site.plan(both)) == ["!0003"]


def test_rollback_into_a_squash(site):
    site.deploy(V3 | SQUASH | migration("shop.0004", after=["shop.squash"]))
    old = site.build(V2)
    plan = site.plan(old)
    assert summary(plan) == ["-0004", "-0003"]
    reverse(site, plan)
    assert site.plan(old) == MigrationPlan()


def test_renamed_migration(site):
    site.deploy(V2)
    base = V1 | model("shop.Order", TOTAL, NOTE)
    renamed = site.build(base | migration("shop.new", ADD_NOTE, after=["shop.0001"]))
    for options in ({}, {"keep_migrations": True}):
        with pytest.raises(OperationAborted, match=r"code uses: the column shop\.Order\.note"):
            site.plan(renamed, **options)
    fixed = migration("shop.new", ADD_NOTE, after=["shop.0001"], replaces=["shop.0002"])
    assert site.plan(site.build(base | fixed)) == MigrationPlan()


@pytest.mark.parametrize(
    ("files", "message"),
    [
        (V2 | BRANCH, "conflicting migrations: 0002, branch"),
        (V1 | model("shop.Order", TOTAL, NOTE), "the column shop.Order.note, which would"),
        (V1 | model("blog.Post"), "the table of blog.Post, which would"),
    ],
    ids=["conflict", "field", "app"],
)
def test_advice_to_run_makemigrations(site, files, message):
    release = site.build(files)
    with pytest.raises(OperationAborted, match=message) as caught:
        site.plan(release)
    site.manage(
        release, *re.search(r"'manage.py (.*?)'", str(caught.value))[1].split(), "--no-input"
    )
    assert not site.plan(release).warnings


def test_edited_history_is_rejected(site):
    site.deploy(V1)
    cases = {
        "restore its file": migration("shop.0001", CREATE, ADD_NOTE, ADD_PAID) | MODELS_3,
        "not its dependency shop.a": migration("shop.a") | migration("shop.0001", after=["shop.a"]),
        "added to Git": migration("shop.0003", after=["shop.0002"]),
    }
    for message, files in cases.items():
        with pytest.raises(OperationAborted, match=message):
            site.plan(site.build(V1 | files))


def test_uncertain_model_changes_only_cause_warnings(site):
    sql = migration("shop.0002", "RunSQL('ALTER TABLE shop_order ADD note')", after=["shop.0001"])
    release = site.build(V1 | sql | model("shop.Order", NOTE))
    (warning,) = site.plan(release).warnings
    assert "shop.Order.total, which the database may still require" in warning
    assert "shop.Order.note, which may be missing" in warning
    site.manage(release, "migrate")
    with pytest.raises(OperationAborted, match=r"^The code has no value for the column shop"):
        site.plan(release)


def test_implicit_rowid_is_not_reported_as_missing(site):
    """Wagtail's search index has a model whose primary key is the implicit rowid."""
    key = "IntegerField(primary_key=True, db_column='rowid')"
    state = f"CreateModel('Entry', [('id', {key})])"
    sql = f"RunSQL('CREATE VIRTUAL TABLE shop_entry USING fts5(body)', state_operations=[{state}])"
    release = site.build(migration("shop.0001", sql) | model("shop.Entry", f"id = {key}"))
    site.manage(release, "migrate")
    assert site.plan(release).warnings == []


def test_database_that_the_running_code_does_not_use_has_no_hazards(site):
    aliases = ["other", "default"]
    site.deploy(V2, aliases=aliases)
    site.running = site.build(V2)
    assert summary(site.plan(site.build(V3, aliases=aliases), aliases)) == ["0003", "!0003"]


def test_dry_run_changes_nothing_and_queries_no_local_database(site, settings):
    """pytest-django rejects any query in this test."""
    settings.MIGRATION_MODULES = {}  # The plan then begins with a migration that has no hazard.
    steps = site.plan(None).steps
    assert site.process_count == 0
    site.deploy(V1)
    first = steps[0]
    records = set(site.site.records.iterdir())
    plan = site.plan(None)
    assert plan.steps[0] == first
    assert plan.tolerated == [["shop", "0001"]]
    assert set(site.site.records.iterdir()) == records


def test_dry_run_names_a_package_that_only_the_machines_have(site, settings, monkeypatch, tmp_path):
    (tmp_path / "needy_migrations.py").write_text("import production_only")
    monkeypatch.syspath_prepend(tmp_path)
    settings.MIGRATION_MODULES = {"sessions": "needy_migrations"}
    with pytest.raises(OperationAborted, match=r"'production_only'\n.*production requirements"):
        site.plan(None)
    monkeypatch.setitem(sys.modules, "production_only", object())
    assert site.plan(None).steps
    del sys.modules["needy_migrations"]


def test_long_plan_is_abbreviated_but_shows_hazards_and_all_dropped_data():
    steps = [
        {
            "alias": f"shard_{shard}",
            "app": "shop",
            "name": str(number),
            "is_backward": False,
            "hazard": "Reason." if (shard, number) == (3, 150) else None,
            "drops": ["the column x"] if number == 199 else [],
        }
        for shard in range(16)
        for number in range(200)
    ]
    lines = MigrationPlan(steps).describe()
    assert lines[0].endswith("shard_4 and 11 more):")
    assert lines[10:] == [
        "  shop.150: Reason.",
        "  ... and 190 more",
        "This drops the data in the column x.",
    ]


def replicated(port, shard_count):
    return f"""
from raftdjango.shards import shard_databases
DATABASES["default"]["ENGINE"] = "raftdjango.backends.sqlite3"
DATABASES |= shard_databases({shard_count}, DATA, apps=["shop"])
DATABASE_ROUTERS = ["raftdjango.shards.ShardRouter"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS += ["django.contrib.contenttypes", "django.contrib.auth", "raftdjango", "raftdjango.shards"]
RAFTDJANGO = dict(NODE_ID="n1", NODES=dict(n1="http://127.0.0.1:{port}"), SECRET="s" * 50)
"""


@pytest.mark.cluster
@pytest.mark.needs("git")
def test_sharded_site_that_runs_an_earlier_release(site, tmp_path_factory):
    (port,) = free_ports(1)
    groups = {alias: alias for alias in ("default", "shard_keys", "shard_0")}
    library = releases.unpack(releases.SUPPORTED[0], tmp_path_factory.mktemp("release"))
    site.running = site.build(V3, settings=replicated(port, 1), library=library, groups=groups)
    target = site.build(V2, settings=replicated(port, 2))
    with site.raftnode(site.running):
        wait_until(lambda: len(list(site.root.rglob("*.sock"))) >= len(groups), "the raftnode")
        site.manage(site.running, "migrate")
        plan = site.plan(target)
        assert [(step["alias"], step["drops"]) for step in plan.steps if step["hazard"]] == [
            ("shard_0", ["the column shop.Order.paid"]),
            ("shard_keys", []),
            ("default", []),
        ]
        # The upgrade also applies raftdjango's own new migrations to the existing databases.
        rest = [step for step in plan.steps[3:] if step["app"] != "raftdjango"]
        assert {step["alias"] for step in rest} == {"shard_1"}
        assert not plan.warnings
        assert not (site.root / "shard_1.sqlite3").exists()
        reverse(site, plan)
        assert summary(site.plan(site.running)) == ["0003", "0003", "!0003"]


@pytest.mark.needs("initdb")
def test_postgresql(site):
    with running_postgresql() as port:
        server = {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": "postgres",
            "USER": "site",
            "HOST": "127.0.0.1",
            "PORT": port,
        }
        settings = f"DATABASES['default'] = {server}"
        new = site.deploy(V3, settings=settings)
        reverse(site, site.plan(site.build(V2, settings=settings)))
        assert summary(site.plan(new)) == ["!0003"]


def test_check_for_manual_deploys(site, monkeypatch):
    settings = """
DATABASES["default"]["ENGINE"] = "raftdjango.backends.sqlite3"
INSTALLED_APPS += ["django.contrib.contenttypes", "raftdjango"]
"""
    release = site.build(V3, settings=settings)

    def warnings():
        output = site.manage(release, "check", "--deploy")
        return re.findall(r"W037\) The pending migration (shop\.\w+)", output)

    assert warnings() == []
    assert {path.name for path in site.root.iterdir()} == {"records", "releases"}
    site.deploy(V1)
    assert warnings() == ["shop.0003"]
    with monkeypatch.context() as patch:
        patch.setenv(DEPLOYING_VARIABLE, "1")
        assert warnings() == []
    site.deploy(V3)
    assert warnings() == []


def test_reversal_that_needs_two_releases_is_not_attempted(site):
    create = f"CreateModel('Post', [{ID}, ('order', ForeignKey('shop.Order', CASCADE))])"
    site.deploy(V1 | migration("blog.a", create, after=["shop.0001"]))
    site.deploy(V3)
    plan = site.plan(site.build(V2))
    assert "No single release" in plan.reversal_problem
    assert plan.reversal is None


def test_plan_lists_data_that_is_dropped_indirectly(site):
    line = f"CreateModel('Line', [{ID}, ('order', ForeignKey('shop.Order', CASCADE))])"
    ordered = "AlterOrderWithRespectTo('line', 'order')"
    old = migration("shop.0001", CREATE, line, ordered)
    site.deploy(old)
    operations = [
        "AlterOrderWithRespectTo('line', None)",
        "SeparateDatabaseAndState([RemoveField('order', 'total')])",
    ]
    plan = site.plan(site.build(old | migration("shop.0002", *operations, after=["shop.0001"])))
    assert plan.steps[0]["drops"] == ["the column shop.Line._order", "the column shop.Order.total"]


def test_a_script_needs_an_option_for_sql_that_drops_data(site):
    site.deploy(V1)
    drop = migration("shop.0002", "RunSQL('DROP TABLE legacy')", after=["shop.0001"])
    plan = site.plan(site.build(V1 | drop))
    console = Console(Dialog())  # This dialog answers as `--yes` does without a terminal.
    with pytest.raises(OperationAborted, match=r"Pass --drop-data .* the table legacy"):
        strategy.confirm_drops(plan, DeployRequest(), console, is_cutover=True)
    strategy.confirm_drops(plan, DeployRequest(drop_data=True), console, is_cutover=True)


def test_nested_irreversible_operation_prevents_the_reversal(site):
    operation = "SeparateDatabaseAndState([RunSQL('SELECT 1')])"
    site.deploy(V1 | migration("shop.0002", operation, after=["shop.0001"]))
    assert "RunSQL operation is irreversible" in site.plan(site.build(V1)).reversal_problem
