"""System checks for the project's databases: their aliases, files and models."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Error, Tags, register
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, router
from django.db.backends.signals import connection_created
from django.dispatch import receiver

from raftdjango import conf
from raftdjango.backends.node_client.local_database import (
    adoption_problem,
    has_project_tables,
    how_to_adopt,
)
from raftdjango.backends.sqlite3.capture.project_triggers import CONDITION, FULL_CONDITION
from raftdjango.conf import (
    ENGINE,
    FOLLOWS,
    REPLACES,
    SERVER_CHECKS,
    database_path,
    replicated_aliases,
)
from raftdjango.formats.system_tables.internal_models import InternalModel
from raftdjango.formats.system_tables.schema import PREFIX
from raftdjango.integration.checks.backend_classes import entries
from raftdjango.integration.checks.lenient_settings import LenientSettings, database_name_setting
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.models import ReplicatedModel
from raftdjango.settings.aliases import UNCONFIRMED, Aliases, Doubt
from raftdjango.shards.current import using_shard
from raftdjango.shards.databases import all_shards, is_sharded
from raftdjango.testing.creation import has_test_databases
from raftdjango.utils.advice import command, instruction
from raftdjango.utils.files.permissions import first_inaccessible
from raftdjango.utils.manual import help_command, see_help

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from django.db.backends.base.base import BaseDatabaseWrapper
    from django.db.models import Model

SQLITE_VERSION_MIN = (3, 34)
"""The oldest SQLite version that raftdjango is tested with."""
MEMORY_JOURNAL_BUG_SINCE = (3, 35, 0)
MEMORY_JOURNAL_BUG_FIXED = (3, 37, 2)
"""The versions in between mishandle savepoints with `temp_store = MEMORY`, which the backend sets.

See docs/internals/sqlite.md.
"""
UPGRADE_HINT = (
    "Upgrade the system's SQLite library, or use a Python build that includes a newer version."
)
RUNTIME_ONLY_HINT = (
    "You can ignore this warning on a machine that runs neither a raftnode nor the application."
)

STOCK_ENGINE = "django.db.backends.sqlite3"
STOCK_ENGINE_ADVICE = (
    f"Set ENGINE back to {ENGINE!r}, {instruction('backup', 'DIRECTORY')}, and use the backup as "
    f"your database. {see_help('guides/leaving')}"
)


@register(Tags.models, conf.NODE_CHECKS)
def check_databases(**kwargs: Any) -> list[CheckMessage]:
    """Check the SQLite version (E035) and the database files (E021-E023, W021, W022)."""
    return [*_check_sqlite_version(), *_check_files()]


@register_by_level(Tags.models, conf.SERVER_CHECKS)
def check_models(**kwargs: Any) -> list[CheckMessage]:
    """Check how the project uses its databases (E024, E025, E033, E036, W034-W036, W040)."""
    # Routing a sharded model requires a current shard. All shards have the same models, so it is
    # enough to check the first shard.
    with using_shard(next(iter(all_shards()), None)):
        return [*_check_savepoints(), *_check_reset_db(), *_check_models()]


def _check_sqlite_version() -> Iterator[CheckMessage]:
    if conf.replicated_aliases() and sqlite3.sqlite_version_info < SQLITE_VERSION_MIN:
        minimum = ".".join(map(str, SQLITE_VERSION_MIN))
        yield error(
            "E035",
            f"Replicated databases require SQLite {minimum} or later (found "
            f"{sqlite3.sqlite_version}).",
            UPGRADE_HINT,
        )


def _check_savepoints() -> Iterator[CheckMessage]:
    has_bug = MEMORY_JOURNAL_BUG_SINCE <= sqlite3.sqlite_version_info < MEMORY_JOURNAL_BUG_FIXED
    if has_bug and conf.replicated_aliases():
        yield error(
            "W040",
            f"SQLite {sqlite3.sqlite_version} has a bug that can make a large transaction write "
            "incorrect data after a nested atomic() block was rolled back. It is fixed in "
            f"SQLite {'.'.join(map(str, MEMORY_JOURNAL_BUG_FIXED))}.",
            UPGRADE_HINT,
        )


def _check_files() -> Iterator[CheckMessage]:
    alias_by_path: dict[str, str] = {}
    for alias in conf.replicated_aliases():
        name = database_name_setting(alias)
        hint = f'Set NAME to a file path, such as BASE_DIR / "{alias}.sqlite3".'
        if not name:
            yield error(
                "E021",
                f"DATABASES[{alias!r}]['NAME'] is missing. A replicated database must be stored "
                "in a file.",
                hint,
            )
        elif name == ":memory:" or name.startswith("file:"):
            yield error(
                "E022",
                f"DATABASES[{alias!r}]['NAME'] cannot be {name!r}. A replicated database must be "
                "a regular file that several processes can open.",
                hint,
            )
        elif (path := str(Path(name).absolute())) in alias_by_path:
            yield error(
                "E023",
                f"DATABASES[{alias_by_path[path]!r}] and DATABASES[{alias!r}] use the same file: "
                f"{path}.",
                "Use a separate file for each replicated database.",
            )
        else:
            alias_by_path[path] = alias
            yield from _check_file_access(alias, Path(path))


def _check_file_access(alias: str, path: Path) -> Iterator[CheckMessage]:
    """Warn if a database's file is inaccessible or its directory is missing.

    These are not errors because the checks may run on a machine that is not a node, for example
    while a container image is being built.
    """
    problem = conf.database_directory_problem(alias, path)
    if problem is None:
        return
    if first_inaccessible(path):
        yield warning("W022", problem, RUNTIME_ONLY_HINT)
    else:
        yield warning("W021", problem, RUNTIME_ONLY_HINT)


def _check_reset_db() -> Iterator[CheckMessage]:
    """Report that django-extensions is configured to run `reset_db` on replicated databases.

    By default, `reset_db` rejects raftdjango's backend as an unknown engine.
    """
    setting = "DJANGO_EXTENSIONS_RESET_DB_SQLITE_ENGINES"
    if conf.ENGINE in getattr(settings, setting, ()) and conf.replicated_aliases():
        yield error(
            "W035",
            "The reset_db command from django-extensions cannot reset a replicated database. It "
            "deletes the database file, but not the Raft log, which must match that file.",
            f"Remove {conf.ENGINE!r} from {setting}. To delete all rows, "
            f"{instruction('manage', 'flush')}.",
        )


@register("raftdjango")
def check_unadopted_files(**kwargs: Any) -> list[CheckMessage]:
    """Warn about database files that contain tables but do not belong to a cluster (W023).

    The `raftnode` command skips this check because it reports the problem itself.
    """
    messages = []
    for alias in conf.replicated_aliases():
        name = database_name_setting(alias)
        if name and name != ":memory:" and not name.startswith("file:"):
            with suppress(sqlite3.Error):  # The raftnode reports unreadable files on startup.
                path = Path(name).absolute()
                if problem := adoption_problem(path):
                    hint = how_to_adopt(path) + _uploads_hint(alias)
                    messages.append(warning("W023", problem, hint))
    return messages


def _uploads_hint(alias: str) -> str:
    """Return advice for a developer who has pulled settings that also move the uploads."""
    if alias != "default" or "files" not in conf.extra_aliases() or not settings.MEDIA_ROOT:
        return ""
    return (
        " If MEDIA_ROOT contains uploads, import them next with "
        f"'{command('manage', 'raftfiles', 'import')}'."
    )


def _check_models() -> Iterator[CheckMessage]:
    replicated = set(conf.replicated_aliases())
    if not replicated:
        return
    for model in apps.get_models(include_auto_created=True):
        if model._meta.app_label == "raftdjango" or model._meta.proxy:
            continue
        alias = router.db_for_write(model)
        if alias in replicated:
            yield from _check_not_reserved(model, alias)
            yield from _check_table_name(model)
            yield from _check_geometry_fields(model, alias)
            yield from _check_generated_fields(model)
        else:
            yield from _check_not_meant_to_be_replicated(model, alias)
        yield from _check_foreign_keys(model, alias, replicated)


def _check_not_meant_to_be_replicated(model: type[Model], alias: str) -> Iterator[CheckMessage]:
    # The services have their own checks for where their tables are.
    if issubclass(model, ReplicatedModel) and not issubclass(model, InternalModel):
        yield error(
            "W034",
            f"{model._meta.label} is a ReplicatedModel, but it is routed to the database "
            f"{alias!r}, which is not replicated. Each machine will have its own rows.",
            "Put 'raftdjango.routers.ReplicatedRouter' at the beginning of DATABASE_ROUTERS. If "
            "the model already has rows, copy them to the replicated database.",
        )


def _check_not_reserved(model: type[Model], alias: str) -> Iterator[CheckMessage]:
    if alias in conf.extra_aliases():
        yield error(
            "E033",
            f"{model._meta.label} is routed to the database {alias!r}, which is reserved for the "
            "cache or uploads. Such a database is not migrated, and may not be backed up.",
            f"Route the model to another database, or remove the key {conf.RESERVED_FOR!r} from "
            f"DATABASES[{alias!r}].",
        )


def _check_table_name(model: type[Model]) -> Iterator[CheckMessage]:
    if model._meta.db_table.lower().startswith(PREFIX):
        yield Error(
            f"{model._meta.label} uses the table name {model._meta.db_table!r}, but names that "
            f"start with {PREFIX!r} are reserved for raftdjango.",
            hint="Set Meta.db_table to a different name.",
            obj=model,
            id="raftdjango.E025",
        )


def _check_foreign_keys(
    model: type[Model], alias: str, replicated: set[str]
) -> Iterator[CheckMessage]:
    """Report foreign key constraints between a replicated database and any other database."""
    for field in model._meta.local_fields:
        target = field.related_model if field.remote_field else None
        if not isinstance(target, type) or not getattr(field, "db_constraint", False):
            continue
        if is_sharded(model) != is_sharded(target):
            continue  # Relations between sharded and unsharded models are reported as E029.
        target_alias = router.db_for_write(target)
        if alias != target_alias and {alias, target_alias} & replicated:
            yield Error(
                f"{model._meta.label}.{field.name} is a foreign key from database {alias!r} to "
                f"{target._meta.label} in database {target_alias!r}. Foreign key constraints "
                "cannot span databases.",
                hint="Route both models to the same database, or set db_constraint=False and "
                "look up the related object by its primary key.",
                obj=field,
                id="raftdjango.E024",
            )


def _check_generated_fields(model: type[Model]) -> Iterator[CheckMessage]:
    for field in model._meta.local_fields:
        if getattr(field, "generated", False) and _has_column_rename_bug():
            yield warning(
                "W036",
                f"SQLite {sqlite3.sqlite_version} has a bug that can corrupt the generated field "
                f"{model._meta.label}.{field.name}. Renaming a column in another table may change "
                "this field's expression, causing it to produce incorrect values.",
                "Upgrade SQLite on all machines before applying a migration that renames a "
                "column. To rename a field without renaming its column, set db_column to the old "
                "name.",
            )


def _has_column_rename_bug() -> bool:
    """Return whether renaming a column corrupts the generated columns of other tables.

    Test for the bug directly because distributions backport fixes without changing the version
    number.
    """
    with suppress(sqlite3.Error), closing(sqlite3.connect(":memory:")) as probe:
        probe.executescript(
            'CREATE TABLE t (a, b AS ("a")); CREATE TABLE u (c); ALTER TABLE u RENAME c TO wrong'
        )
        table_sql = probe.execute("SELECT sql FROM sqlite_master WHERE name = 't'").fetchone()[0]
        return "wrong" in table_sql
    return False


def _check_geometry_fields(model: type[Model], alias: str) -> Iterator[CheckMessage]:
    # Detect GeoDjango fields by attribute because importing their base class requires GDAL.
    fields = [field for field in model._meta.local_fields if hasattr(field, "geom_type")]
    if fields and _meets_db_requirements(model, connections[alias]):
        for field in fields:
            yield Error(
                f"{model._meta.label}.{field.name} is a GeoDjango field, but the replicated "
                f"database {alias!r} does not support SpatiaLite.",
                hint="Route the model to a database that is not replicated, or store the "
                "coordinates in FloatFields or a JSONField.",
                obj=field,
                id="raftdjango.E036",
            )


def _meets_db_requirements(model: type[Model], connection: BaseDatabaseWrapper) -> bool:
    """Return whether the connection has the vendor and features that the model requires."""
    options = model._meta
    return options.required_db_vendor in {None, connection.vendor} and all(
        getattr(connection.features, name, False) for name in options.required_db_features
    )


@register_by_level(Tags.models, SERVER_CHECKS)
def check_aliases(**kwargs: Any) -> list[CheckMessage]:
    """Report aliases that serve the data of a replaced database, or that may (W038, W039)."""
    aliases = Aliases.of_settings(settings)
    routed = {doubt.alias: doubt for doubt in _find_routed_reads(aliases)}
    guesses = [doubt for doubt in aliases.doubts() if doubt.alias not in routed]
    return [
        *(error("W038", doubt.message, doubt.hint) for doubt in routed.values()),
        *(warning("W038", doubt.message, doubt.hint) for doubt in guesses),
        *_check_unconfirmed(),
        *_check_references(aliases),
    ]


def _check_unconfirmed() -> Iterator[CheckMessage]:
    for alias, config in entries("DATABASES").items():
        if config.get(UNCONFIRMED):
            followed = config[FOLLOWS]
            yield warning(
                "W038",
                f"DATABASES[{alias!r}] names the database that {followed!r} has replaced, so it "
                f"now reads from {followed!r} instead of that earlier database.",
                Doubt(alias, followed, "").hint,
            )


def _find_routed_reads(aliases: Aliases) -> Iterator[Doubt]:
    """Yield the aliases from which a router reads a model that it writes to the cluster."""
    if not any(map(aliases.is_undecided, settings.DATABASES)):
        return
    replicated = replicated_aliases()
    for model in apps.get_models():
        with suppress(Exception):  # A router may require a current request, tenant or shard.
            reader = router.db_for_read(model)
            writer = router.db_for_write(model)
            if writer in replicated and reader != writer and aliases.is_undecided(reader):
                evidence = f"A router reads models from it that are written to {writer!r}."
                yield Doubt(reader, writer, evidence)


def _check_references(aliases: Aliases) -> Iterator[CheckMessage]:
    databases = entries("DATABASES")
    for alias, config in databases.items():
        followed = config.get(FOLLOWS)
        if followed is None or alias in aliases.followed:
            continue
        # Other settings modules may replicate a database that these settings do not.
        other = databases.get(str(followed))
        if other is None or other.get(FOLLOWS) or alias == "default":
            yield error(
                "W039",
                f"DATABASES[{alias!r}] cannot follow {followed!r}, so its key {FOLLOWS!r} has no "
                "effect.",
                f"Set {FOLLOWS!r} to the alias of a replicated database, or remove the key. The "
                "alias 'default' cannot follow another database.",
            )


@register(Tags.database)
def check_replaced_database(
    databases: Sequence[str] | None = None, **kwargs: Any
) -> list[CheckMessage]:
    """Report an empty file that replaces a database of another engine (E034).

    `init` imports only the data on one computer, but colleagues and existing servers may load the
    same settings. Without this check, their next `migrate` would succeed and the site would appear
    empty.
    """
    # Settings that list the nodes were written for a cluster, which is meant to start empty.
    if LenientSettings().raw.get("NODES") or has_test_databases():
        return []
    return [
        error(
            "E034",
            f"configure() replaces a database that uses {engine} with {database_path(alias)}, but "
            "no data has been imported into that file.",
            "To keep the data, restore the previous settings and see "
            f"'{help_command('guides/from-postgresql')}'. To start with an empty database, "
            f"{instruction('manage', 'migrate', '--skip-checks')} once.",
        )
        for alias in databases or ()
        if (engine := settings.DATABASES.get(alias, {}).get(REPLACES))
        and not has_project_tables(database_path(alias))
    ]


@register(Tags.compatibility)
def check_stock_engine(**kwargs: Any) -> list[CheckMessage]:
    """Report plain SQLite databases whose triggers require raftdjango's backend (E039).

    Up to release 0.9, each trigger that writes to other tables was stored with a condition that is
    true only under raftdjango's backend. `migrate` replaces that condition. If a project switches
    `ENGINE` back to Django's backend before then, these triggers stop firing. A system check
    reports this problem. Because web servers do not run system checks, opening such a file also
    raises an error.
    """
    messages = []
    for alias, config in settings.DATABASES.items():
        if config.get("ENGINE") != STOCK_ENGINE or _is_replicated(config.get("NAME")):
            continue
        uri = f"{Path(str(config.get('NAME'))).absolute().as_uri()}?mode=ro"
        try:
            with closing(sqlite3.connect(uri, uri=True)) as database:
                triggers = _disabled_triggers(database)
        except sqlite3.Error:
            continue  # The file may not exist yet.
        if triggers:
            messages.append(error("E039", _error_message(alias, triggers), STOCK_ENGINE_ADVICE))
    return messages


@receiver(connection_created)
def reject_disabled_triggers(connection: Any, **kwargs: Any) -> None:
    """Reject a new plain SQLite connection if the database's triggers require raftdjango."""
    if connection.vendor != "sqlite" or hasattr(connection, "replication"):
        return
    name = connection.settings_dict["NAME"]
    if connection.alias not in settings.DATABASES or "mode=ro" in str(name) or _is_replicated(name):
        return
    try:
        triggers = _disabled_triggers(connection.connection)
    except sqlite3.Error:
        return  # Let the project's first query report the problem with the file.
    if triggers:
        connection.close()
        raise ImproperlyConfigured(
            f"{_error_message(connection.alias, triggers)} {STOCK_ENGINE_ADVICE}"
        )


def _is_replicated(name: object) -> bool:
    """Return whether a replicated database in `DATABASES` also uses this file.

    If so, the project is still using raftdjango and has not simply switched `ENGINE` back to
    Django's backend.
    """
    names = (settings.DATABASES[alias].get("NAME") for alias in replicated_aliases())
    return str(name) in map(str, names)


def _disabled_triggers(database: sqlite3.Connection) -> list[str]:
    """Return the names of the triggers that fire only with raftdjango's backend."""
    rows = database.execute(
        "SELECT name FROM sqlite_master"
        " WHERE type = 'trigger' AND instr(sql, ?) AND NOT instr(sql, ?)",
        [CONDITION, FULL_CONDITION],
    )
    return sorted(name for (name,) in rows)


def _error_message(alias: str, triggers: list[str]) -> str:
    return (
        f"DATABASES[{alias!r}] uses Django's built-in SQLite backend with a file from a raftdjango "
        f"cluster, so the following triggers would never fire: {', '.join(triggers)}."
    )
