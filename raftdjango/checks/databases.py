"""Checks the files of the replicated databases, and the models in them."""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.checks import CheckMessage, Error, Tags, register
from django.db import router

from raftdjango import conf
from raftdjango.checks.lenient_settings import database_file
from raftdjango.checks.messages import error, warning
from raftdjango.client.local_database import not_adopted
from raftdjango.files.permissions import first_inaccessible
from raftdjango.shards.current import inside
from raftdjango.shards.databases import all_shards, is_sharded
from raftdjango.system_tables.schema import PREFIX

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from django.apps import AppConfig

ONLY_AT_RUN_TIME = "A raftnode and its workers need it, not the checks."


@register(Tags.models)
def check_databases(
    app_configs: Sequence[AppConfig] | None = None, **kwargs: Any
) -> list[CheckMessage]:
    """Check the names of the database files, and the models (E021-E025, W021, W022)."""
    with inside(next(iter(all_shards()), None)):  # One shard stands for all.
        return [*_check_files(), *_check_models()]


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


@register("raftdjango")
def check_contents(
    app_configs: Sequence[AppConfig] | None = None, **kwargs: Any
) -> list[CheckMessage]:
    """Warn of a database file that has tables but belongs to no cluster (W023).

    This check has a tag that `raftnode` does not run, because that command reports the same itself.
    """
    found = []
    for alias in conf.replicated_aliases():
        name = database_file(alias)
        if name and name != ":memory:" and not name.startswith("file:"):
            with suppress(sqlite3.Error):  # The raftnode reports an unreadable file at its start.
                if message := not_adopted(Path(name).absolute()):
                    what, _, remedy = message.partition("; nothing was changed in it. ")
                    found.append(warning("W023", f"{what}.", remedy))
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
