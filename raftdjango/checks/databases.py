"""Checks the files of the replicated databases, and the models in them."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Error, Tags, register
from django.db import connections, router

from raftdjango import conf
from raftdjango.checks.lenient_settings import database_file
from raftdjango.checks.messages import error, warning
from raftdjango.client.local_database import adoption_instructions
from raftdjango.fileio.permissions import first_inaccessible
from raftdjango.shards.current import inside
from raftdjango.shards.databases import all_shards, is_sharded
from raftdjango.system_tables.schema import PREFIX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.db.backends.base.base import BaseDatabaseWrapper
    from django.db.models import Model

SQLITE_MIN = (3, 34)
"""The lowest version on which the tests run."""
ONLY_AT_RUN_TIME = "A raftnode and its workers need it, not the checks."


@register(Tags.models)
def check_databases(**kwargs: Any) -> list[CheckMessage]:
    """Check SQLite, files and models (E021-E025, E035, E036, W021, W022, W035, W036)."""
    with inside(next(iter(all_shards()), None)):  # One shard stands for all.
        return [*_check_sqlite(), *_check_files(), *_check_reset_db(), *_check_models()]


def _check_sqlite() -> Iterator[CheckMessage]:
    if conf.replicated_aliases() and sqlite3.sqlite_version_info < SQLITE_MIN:
        lowest = ".".join(map(str, SQLITE_MIN))
        yield error(
            "E035",
            f"This Python has SQLite {sqlite3.sqlite_version}, and a replicated database needs "
            f"{lowest} or newer.",
            "Upgrade the system's SQLite, or use a Python that brings a newer one.",
        )


def _check_files() -> Iterator[CheckMessage]:
    seen: dict[str, str] = {}
    for alias in conf.replicated_aliases():
        name = database_file(alias)
        where = f"DATABASES[{alias!r}]['NAME']"
        remedy = f'Name a file, such as BASE_DIR / "{alias}.sqlite3".'
        if not name:
            yield error("E021", f"{where} is missing: a replicated database is a file.", remedy)
        elif name == ":memory:" or name.startswith("file:"):
            yield error(
                "E022",
                f"{where} is {name!r}: a replicated database is a file that several processes "
                "open.",
                remedy,
            )
        elif (path := str(Path(name).absolute())) in seen:
            message = f"DATABASES[{seen[path]!r}] and DATABASES[{alias!r}] have one file: {path}."
            yield error("E023", message, "Give each replicated database a file of its own.")
        else:
            seen[path] = alias
            # These are only warnings, because the checks may run on a machine that is no node.
            missing = conf.database_folder_problem(alias, Path(path))
            if missing and first_inaccessible(Path(path)):
                yield warning("W022", missing, ONLY_AT_RUN_TIME)
            elif missing:
                yield warning("W021", missing, ONLY_AT_RUN_TIME)


def _check_reset_db() -> Iterator[CheckMessage]:
    """Without this setting, that command refuses the engine by itself."""
    name = "DJANGO_EXTENSIONS_RESET_DB_SQLITE_ENGINES"
    if conf.ENGINE in getattr(settings, name, ()) and conf.replicated_aliases():
        yield warning(
            "W035",
            "reset_db of django-extensions does not reset a replicated database: it deletes the "
            "file, which the raftnode makes again with all its rows.",
            f"Take {conf.ENGINE!r} out of {name}. To delete all rows: manage.py flush",
        )


@register("raftdjango")
def check_contents(**kwargs: Any) -> list[CheckMessage]:
    """Warn of a database file that has tables but belongs to no cluster (W023).

    This check has a tag that `raftnode` does not run, because that command reports the same itself.
    """
    found = []
    for alias in conf.replicated_aliases():
        name = database_file(alias)
        if name and name != ":memory:" and not name.startswith("file:"):
            with suppress(sqlite3.Error):  # The raftnode reports an unreadable file at its start.
                if message := adoption_instructions(Path(name).absolute()):
                    what, _, remedy = message.partition(" The file was not modified. ")
                    found.append(warning("W023", what, remedy))
    return found


def _check_models() -> Iterator[CheckMessage]:
    replicated = set(conf.replicated_aliases())
    if not replicated:
        return
    for model in apps.get_models(include_auto_created=True):
        if model._meta.app_label == "raftdjango" or model._meta.proxy:
            continue
        home = router.db_for_write(model)
        if home in replicated and model._meta.db_table.lower().startswith(PREFIX):
            yield Error(
                f"{model._meta.label} has the table {model._meta.db_table!r}; names that begin "
                f"with {PREFIX!r} are the product's own.",
                hint="Set another Meta.db_table.",
                obj=model,
                id="raftdjango.E025",
            )
        if home in replicated:
            yield from _check_geometry(model, home)
            yield from _check_generated(model)
        for field in model._meta.local_fields:
            target = field.related_model if field.remote_field else None
            if not isinstance(target, type) or not getattr(field, "db_constraint", False):
                continue
            if is_sharded(model) != is_sharded(target):
                continue  # That is E029.
            other = router.db_for_write(target)
            if home != other and {home, other} & replicated:
                yield Error(
                    f"{model._meta.label}.{field.name} is a foreign key from the database "
                    f"{home!r} to {other!r}: {target._meta.label} is not there.",
                    hint="Keep both models in one database, or set db_constraint=False and "
                    "look the other row up by its key.",
                    obj=field,
                    id="raftdjango.E024",
                )


def _check_generated(model: type[Model]) -> Iterator[CheckMessage]:
    for field in model._meta.local_fields:
        if getattr(field, "generated", False) and _renames_in_other_tables():
            yield warning(
                "W036",
                f"SQLite {sqlite3.sqlite_version} can damage {model._meta.label}.{field.name}: "
                "when a column of another table is renamed, it may put the new name into this "
                "field's expression, and then computes wrong values.",
                "Upgrade SQLite on all machines before a migration renames a column. A field "
                "that keeps its old name as db_column renames none.",
            )


def _renames_in_other_tables() -> bool:
    """Return whether SQLite has this bug. Distributions mend bugs without changing the version."""
    with suppress(sqlite3.Error), closing(sqlite3.connect(":memory:")) as probe:
        probe.executescript(
            'CREATE TABLE t (a, b AS ("a")); CREATE TABLE u (c); ALTER TABLE u RENAME c TO wrong'
        )
        return (
            "wrong" in probe.execute("SELECT sql FROM sqlite_master WHERE name = 't'").fetchone()[0]
        )
    return False


def _check_geometry(model: type[Model], alias: str) -> Iterator[CheckMessage]:
    # GeoDjango's fields are told by an attribute, because importing their class needs GDAL.
    fields = [each for each in model._meta.local_fields if hasattr(each, "geom_type")]
    if fields and _belongs_on(model, connections[alias]):
        for field in fields:
            yield Error(
                f"{model._meta.label}.{field.name} is a field of GeoDjango, and the replicated "
                f"database {alias!r} has no SpatiaLite.",
                hint="Route the model to a database that is not replicated, or store the "
                "coordinates in FloatFields or a JSONField.",
                obj=field,
                id="raftdjango.E036",
            )


def _belongs_on(model: type[Model], connection: BaseDatabaseWrapper) -> bool:
    """Return False for a model that says itself that it is for other kinds of database."""
    options = model._meta
    return options.required_db_vendor in {None, connection.vendor} and all(
        getattr(connection.features, name, False) for name in options.required_db_features
    )
