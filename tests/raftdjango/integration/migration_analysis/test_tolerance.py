"""The rules for operations, with Django's own SQLite backend as the oracle."""

import itertools
import random
from contextlib import contextmanager

import pytest
from django.db import DatabaseError, connections
from django.db import migrations as ops
from django.db import models as m
from django.db.migrations.autodetector import MigrationAutodetector
from django.db.migrations.graph import MigrationGraph
from django.db.migrations.questioner import MigrationQuestioner
from django.db.migrations.state import ProjectState
from django.db.models.functions import Abs
from django.db.utils import ConnectionHandler

from raftdjango.integration.migration_analysis.schema import tables_of
from raftdjango.integration.migration_analysis.steps import Effects

pytestmark = pytest.mark.extended

APP = "sample"
ALIAS = "oracle"


def create(name, options=None, **fields):
    return ops.CreateModel(name, [("id", m.AutoField(primary_key=True)), *fields.items()], options)


def key(to, **options):
    return m.ForeignKey(f"{APP}.{to}", **{"on_delete": m.CASCADE, "related_name": "+", **options})


def add(field, name="extra"):
    return ops.AddField("book", name, field)


def alter(name, field):
    return ops.AlterField("book", name, field)


def check(name, **condition):
    return m.CheckConstraint(name=name, condition=m.Q(**condition))


def state_only(*operations):
    return ops.SeparateDatabaseAndState(state_operations=list(operations))


class CustomAddField(ops.AddField):
    pass


def initial():
    return [
        create("Author"),
        create("Shelf"),
        create("Log", line=m.TextField()),
        create("View", {"managed": False}),
        ops.CreateModel("Writer", [], {"proxy": True}, bases=(f"{APP}.author",)),
        create(
            "Book",
            author=key("Author"),
            shelves=m.ManyToManyField(f"{APP}.Shelf"),
            title=m.CharField(max_length=10),
            pages=m.IntegerField(),
            stock=m.IntegerField(db_default=0),
            note=m.TextField(null=True),
        ),
        ops.AddConstraint("book", check("small", pages__lt=10**6)),
        ops.AddConstraint("book", m.UniqueConstraint(name="once", fields=["author", "title"])),
    ]


def tolerated():
    return {
        "nullable": [add(m.TextField(null=True, default="x"), "a")],
        "nullable unique": [add(m.IntegerField(null=True, unique=True), "b")],
        "db_default": [add(m.BooleanField(db_default=False), "c")],
        "new models": [create("A"), create("B", a=key("A"), all=m.ManyToManyField(f"{APP}.A"))],
        "key to new model": [create("C"), add(key("C", null=True), "d")],
        "unconstrained key": [create("D", book=key("Book", db_constraint=False))],
        "help_text": [alter("pages", m.IntegerField(help_text="x", choices=[(1, "a")], default=1))],
        "longer": [alter("title", m.CharField(max_length=20, db_index=True))],
        "other db_default": [alter("stock", m.IntegerField(db_default=1))],
        "on_delete": [alter("author", key("Author", on_delete=m.PROTECT))],
        "blank m2m": [alter("shelves", m.ManyToManyField(f"{APP}.Shelf", blank=True))],
        "index": [ops.AddIndex("book", m.Index(name="i", fields=["pages"]))],
        "options": [ops.AlterModelOptions("book", {"ordering": ["id"]})],
        "no check": [ops.RemoveConstraint("book", "small")],
        "same table": [ops.AlterModelTable("shelf", f"{APP}_shelf")],
        "unmanaged": [ops.DeleteModel("View")],
        "proxy": [ops.CreateModel("Tome", [], {"proxy": True}, bases=(f"{APP}.book",))],
        "same column": [
            ops.AlterField("log", "line", m.TextField(db_column="line")),
            ops.RenameField("log", "line", "text"),
        ],
        "new field changes": [
            add(m.TextField(null=True), "e"),
            ops.RenameField("book", "e", "f"),
            ops.RemoveField("book", "f"),
        ],
        "new model changes": [
            create("E"),
            ops.RenameModel("E", "F"),
            ops.AddField("f", "x", m.IntegerField(default=1)),
        ],
    }


def breaking():
    """Changes for which the oracle demonstrates a failure."""
    overflow = Abs(m.F("pages") - (2**63 - 1))
    return {
        "default": [add(m.BooleanField(default=False))],
        "unique db_default": [add(m.IntegerField(db_default=1, null=True, unique=True))],
        "null db_default": [add(m.IntegerField(db_default=None))],
        "dangling db_default": [create("N"), add(key("N", db_default=999))],
        "generated": [
            add(
                m.GeneratedField(
                    expression=overflow, output_field=m.IntegerField(), db_persist=True, null=True
                )
            )
        ],
        "expression index": [ops.AddIndex("book", m.Index(overflow, name="e"))],
        "nullable key": [ops.AddField("author", "log", key("Log", null=True))],
        "model with key": [create("N", book=key("Book"))],
        "key to proxy": [create("N", writer=key("Writer"))],
        "m2m to new model": [create("N"), add(m.ManyToManyField(f"{APP}.N"))],
        "m2m from new model": [create("N", books=m.ManyToManyField(f"{APP}.Book"))],
        "child": [
            ops.CreateModel(
                "N",
                [
                    (
                        "log_ptr",
                        m.OneToOneField(
                            f"{APP}.Log",
                            m.CASCADE,
                            parent_link=True,
                            primary_key=True,
                            auto_created=True,
                        ),
                    )
                ],
                bases=(f"{APP}.log",),
            )
        ],
        "constrained later": [
            create("N", book=key("Book", db_constraint=False)),
            ops.AlterField("n", "book", key("Book")),
        ],
        "required later": [add(m.TextField(null=True)), alter("extra", m.TextField(default=""))],
        "required": [alter("note", m.TextField(default=""))],
        "unique": [alter("pages", m.IntegerField(unique=True))],
        "type": [alter("pages", m.PositiveIntegerField())],
        "db_column": [alter("note", m.TextField(null=True, db_column="x"))],
        "remove": [ops.RemoveField("book", "note")],
        "remove m2m": [ops.RemoveField("book", "shelves")],
        "rename": [ops.RenameField("book", "note", "remark")],
        "rename m2m": [ops.RenameField("book", "shelves", "racks")],
        "delete model": [ops.DeleteModel("Log")],
        "rename model": [ops.RenameModel("Log", "Journal")],
        "db_table": [ops.AlterModelTable("log", "journal")],
        "check": [ops.AddConstraint("book", check("positive", pages__gt=0))],
        "unique_together": [ops.AlterUniqueTogether("book", {("title", "pages")})],
        "order": [ops.AlterOrderWithRespectTo("book", "author")],
        "rebuild": [state_only(ops.RemoveField("book", "note")), add(m.IntegerField(db_default=1))],
        "database only": [ops.SeparateDatabaseAndState([ops.RemoveField("book", "note")])],
        "moved table": [
            state_only(ops.DeleteModel("Log"), create("N", {"db_table": f"{APP}_log"})),
            ops.DeleteModel("N"),
        ],
    }


def doubtful():
    """Changes that break only some code."""
    return {
        "null": [alter("pages", m.IntegerField(null=True))],
        "shorter": [alter("title", m.CharField(max_length=5))],
        "no db_default": [alter("stock", m.IntegerField())],
        "not unique": [ops.RemoveConstraint("book", "once")],
        "RunPython": [ops.RunPython(ops.RunPython.noop)],
        "RunSQL": [ops.RunSQL("")],
        "subclass": [CustomAddField("book", "extra", m.TextField(null=True))],
    }


def as_migration(operations):
    migration = ops.Migration("change", APP)
    migration.operations = operations
    return migration


def state_after(operations):
    return as_migration([*initial(), *operations]).mutate_state(ProjectState())


def hazard_of(operations, alias=ALIAS):
    state = state_after([])
    migration = as_migration(operations)
    return Effects([migration], state, tables_of(state.apps)).hazard(migration, alias)


@pytest.fixture(autouse=True)
def _allow_the_oracle(settings, django_db_blocker):
    settings.DATABASE_ROUTERS = []
    with django_db_blocker.unblock():
        yield


@contextmanager
def stock_sqlite():
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    connection = ConnectionHandler({"default": {}, ALIAS: database})[ALIAS]
    connections[ALIAS] = connection
    try:
        yield connection
    finally:
        connection._close()
        del connections[ALIAS]


def insert(model, numbers, *, use_defaults=False):
    values = {}
    for field in model._meta.concrete_fields:
        is_optional = field.null or field.has_db_default()
        if field.primary_key or field.generated or (use_defaults and is_optional):
            continue
        if field.is_relation:
            values[field.name] = insert(field.related_model, numbers)
        else:
            values[field.name] = isinstance(field, m.BooleanField) or next(numbers)
    row = model.objects.using(ALIAS).create(**values)
    for field in model._meta.many_to_many:
        getattr(row, field.name).add(insert(field.related_model, numbers))
    return row


def old_code_works(operations):
    """Migrate, let the new models write rows, and then use the old models on all rows."""
    old_apps = state_after([]).apps
    old_models = [old_apps.get_model(APP, name) for name in ("Log", "Shelf", "Author", "Book")]
    with stock_sqlite() as connection:
        state = ProjectState()
        for batch in (initial(), operations):
            with connection.schema_editor() as editor:
                state = as_migration(batch).apply(state, editor)
        state.clear_delayed_apps_cache()
        numbers = itertools.count(2)
        try:
            for model in state.apps.get_models():
                if model._meta.managed:
                    insert(model, numbers)
            for model in old_models:
                for use_defaults in (True, True, False):
                    insert(model, itertools.repeat(-1), use_defaults=use_defaults)
                for row in model.objects.using(ALIAS):
                    row.save()
            for model in old_models:
                model.objects.using(ALIAS).delete()
        except DatabaseError:
            return False
    return True


@pytest.mark.parametrize("name", tolerated())
def test_tolerated_change(name):
    assert hazard_of(tolerated()[name]) is None
    assert old_code_works(tolerated()[name])


@pytest.mark.parametrize("name", breaking())
def test_breaking_change(name):
    assert hazard_of(breaking()[name])
    assert not old_code_works(breaking()[name])


@pytest.mark.parametrize("name", doubtful())
def test_doubtful_change(name):
    assert hazard_of(doubtful()[name])


@pytest.mark.parametrize("seed", range(20))
def test_autodetected_combination_is_tolerated_only_if_old_code_works(seed):
    rng = random.Random(seed)
    changes = rng.sample(list(tolerated().values()), 4)
    changes += rng.sample(list(breaking().values()), seed % 2)
    questioner = MigrationQuestioner({"ask_initial": True, "ask_rename": True})
    detector = MigrationAutodetector(
        state_after([]), state_after(itertools.chain(*changes)), questioner
    )
    migrations = detector.changes(MigrationGraph()).get(APP, [])
    operations = [operation for migration in migrations for operation in migration.operations]
    if hazard_of(operations):
        assert seed % 2
    else:
        assert old_code_works(operations)


def test_field_can_be_removed_from_the_state_alone():
    operations = [state_only(ops.RemoveField("book", "note"))]
    assert hazard_of(operations) is None
    assert old_code_works(operations)


def test_routers_decide_where_an_operation_is_a_hazard(settings):
    class Router:
        def allow_migrate(self, db, app_label, model_name=None, **hints):
            return db == hints.get("target", model_name)

    settings.DATABASE_ROUTERS = [Router()]
    operations = [ops.DeleteModel("Log"), ops.RunSQL("", hints={"target": "sql"})]
    assert "Log is deleted" in hazard_of(operations, "log")
    assert "RunSQL" in hazard_of(operations, "sql")
    assert hazard_of(operations, "other") is None
