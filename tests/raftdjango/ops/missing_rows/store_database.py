"""The sample store's database and its backups.

A test module that imports the autouse fixture `m` gets the store's tables.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from django.apps import apps
from django.db import connection
from django.test import modify_settings

from raftdjango.formats.sql.schema import database_path
from raftdjango.ops.backups.backup import back_up
from raftdjango.ops.missing_rows.plan import RowPlan
from raftdjango.ops.missing_rows.preparation import plan_missing_rows
from raftdjango.ops.missing_rows.writing import RowWriter, WriteResult
from raftdjango.utils.files.progress import no_progress

APPS = ["tests.raftdjango.ops.store"]
uses_store = pytest.mark.django_db(
    transaction=True, available_apps=["django.contrib.contenttypes", "raftdjango", *APPS]
)


@pytest.fixture(scope="module", autouse=True)
def m(django_db_setup: None, django_db_blocker: Any) -> Iterator[Any]:
    """The store's models. Their tables exist while the importing module's tests run."""
    with modify_settings(INSTALLED_APPS={"append": APPS}), django_db_blocker.unblock():
        models = list(apps.get_app_config("store").get_models())
        with connection.schema_editor() as editor:
            for model in models:
                editor.create_model(model)
        yield SimpleNamespace(**{model.__name__: model for model in models})
        with connection.schema_editor() as editor:
            for model in models:
                editor.delete_model(model)


def sql(*statements: str) -> list[Any]:
    with connection.cursor() as cursor:
        return [cursor.execute(statement).fetchall() for statement in statements][-1]


def dump() -> dict[str, list[Any]]:
    tables = [name for name in connection.introspection.table_names() if name.startswith("store_")]
    return {name: sql(f"SELECT * FROM {name} ORDER BY 1") for name in tables}


class Backup:
    """A backup of the database, taken when this object is created."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.rows = dump()
        self.migrations: list[str] = []
        back_up(Path(database_path(connection.connection)), directory / "backup", no_progress)

    @contextmanager
    def plan(self, *tables: str, trust_migrations: bool = False) -> Iterator[RowPlan]:
        (self.directory / "now.sqlite3").unlink(missing_ok=True)
        with plan_missing_rows(
            connection,
            self.directory / "backup",
            tables,
            self.directory,
            confirm_migrations=self.migrations.extend,
            trust_migrations=trust_migrations,
            progress=no_progress,
        ) as plan:
            self.counts = {table.name: table[1:] for table in plan.tables}
            self.notes = "\n".join(plan.notes)
            self.conflicts = plan.conflicts
            yield plan

    def restore(self, *tables: str, **options: bool) -> WriteResult:
        with self.plan(*tables, **options) as plan:
            return RowWriter("default", plan).write(no_progress)
