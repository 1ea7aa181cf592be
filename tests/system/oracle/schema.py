"""The initial schema, and the migrations that run between the programs."""

from __future__ import annotations

from random import Random

from django.apps import apps
from django.db import connection, models
from django.db.backends.base.schema import BaseDatabaseSchemaEditor

from tests.system.oracle.models import Author, Book, Booking, Cell, Event, Sample

_INDEX = "INSERT INTO oracle_search(rowid, body) VALUES (new.id, new.body);"
_UNINDEX = (
    "INSERT INTO oracle_search(oracle_search, rowid, body) VALUES ('delete', old.id, old.body);"
)
RAW = [
    "CREATE TABLE oracle_pair (name TEXT PRIMARY KEY, value) WITHOUT ROWID",
    "CREATE TABLE oracle_part (id INTEGER PRIMARY KEY, "
    "pair REFERENCES oracle_pair ON DELETE CASCADE ON UPDATE CASCADE)",
    "CREATE VIEW oracle_view AS SELECT name, uses, body FROM oracle_tag LEFT JOIN oracle_note ON label = name",
    "CREATE VIRTUAL TABLE oracle_text USING fts5(body)",
    "CREATE VIRTUAL TABLE oracle_search USING fts5(body, content=oracle_note, content_rowid=id)",
    "CREATE TRIGGER oracle_reject BEFORE INSERT ON oracle_note WHEN new.body LIKE 'a %' "
    "BEGIN SELECT RAISE(ABORT, 'no such notes'); END",
    f"CREATE TRIGGER oracle_index AFTER INSERT ON oracle_note BEGIN {_INDEX} END",
    f"CREATE TRIGGER oracle_reindex AFTER UPDATE ON oracle_note BEGIN {_UNINDEX} {_INDEX} END",
    f"CREATE TRIGGER oracle_unindex AFTER DELETE ON oracle_note BEGIN {_UNINDEX} END",
    "CREATE TRIGGER oracle_changed AFTER UPDATE ON oracle_note BEGIN "
    "INSERT INTO oracle_audit(what) VALUES (old.body || ' > ' || new.body); "
    "UPDATE oracle_tag SET uses = uses + 1 WHERE name = new.label; END",
    "CREATE TRIGGER oracle_gone AFTER DELETE ON oracle_pair BEGIN "
    "INSERT INTO oracle_audit(what) VALUES (old.name); END",
]


def create() -> None:
    with connection.schema_editor() as editor:
        for model in apps.get_app_config("oracle").get_models():
            if model._meta.managed and not model._meta.proxy:
                editor.create_model(model)
        for sql in RAW:
            editor.execute(sql, None)


def migrate(editor: BaseDatabaseSchemaEditor, random: Random) -> str:
    """Make one schema change that is compatible with the models, and return its description."""
    model = random.choice([Author, Book, Booking, Cell, Event, Sample])
    table = model._meta.db_table
    kind = random.choice(["column", "index", "rebuild", "trigger"])
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT name FROM sqlite_master WHERE tbl_name = %s "
            "UNION SELECT name FROM pragma_table_info(%s)",
            [table, table],
        )
        name = f"{table}_extra_{kind}"
        is_there = (name,) in cursor.fetchall()
    if kind == "column":
        field = models.IntegerField(null=True)
        field.set_attributes_from_name(name)
        field.model = model
        (editor.remove_field if is_there else editor.add_field)(model, field)
        if not is_there:
            editor.execute(f"UPDATE {table} SET {name} = 7")
    elif kind == "index":
        index = models.Index(fields=[model._meta.concrete_fields[1].name], name=name)
        (editor.remove_index if is_there else editor.add_index)(model, index)
    elif kind == "rebuild":
        editor._remake_table(model)  # Most `AlterField` operations do this.
    elif is_there:
        editor.execute(f"DROP TRIGGER {name}")
    else:
        editor.execute(
            f"CREATE TRIGGER {name} AFTER INSERT ON {table} "
            f"BEGIN INSERT INTO oracle_audit(what) VALUES ('{table}'); END"
        )
    return f"{kind} of {table}, {is_there=}"
