"""Describes changes in the user's terms. The results are plain text, which is not escaped."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from django.apps import apps
from django.contrib.auth import get_user_model
from django.core.exceptions import ValidationError
from django.db import Error
from django.utils.translation import gettext, ngettext

from raftdjango.consistency import local
from raftdjango.formats.sql.schema import fold_case
from raftdjango.ops.history.changes import PARTIAL_PREFIX, UNFINISHED_SUFFIX, ChangeKind
from raftdjango.ops.history.tables import never_undone_tables
from raftdjango.shards.current import NoShardChosen
from raftdjango.shards.databases import KEYS_TABLE
from raftdjango.storage.tables import FILE_TABLE

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from django.db.models import Model

    from raftdjango.formats.entries.origins import Origin
    from raftdjango.ops.history.changes import Change, TableCount


class Noun(NamedTuple):
    """What one row of a table is called, and what several rows are called."""

    singular: str
    plural: str

    def counted(self, number: int) -> str:
        """Return a phrase such as "64 tickets"."""
        return f"{number:,} {self.singular if number == 1 else self.plural}"


class TableNames:
    """Looks up the model and the name of a table. Create one instance for each report."""

    def __init__(self) -> None:
        self._models = {
            fold_case(model._meta.db_table): model
            # If an unmanaged model shares a table, the managed model comes last and wins.
            for model in sorted(
                apps.get_models(include_auto_created=True), key=lambda model: model._meta.managed
            )
            if not model._meta.proxy
        }
        self._never_undone = never_undone_tables()

    def model(self, table: str) -> type[Model] | None:
        """Return the model that is stored in a table, if there is one."""
        return self._models.get(fold_case(table))

    def noun(self, table: str) -> Noun:
        """Return the verbose names of a table's model, or a substitute if it has no model."""
        if model := self.model(table):
            return Noun(str(model._meta.verbose_name), str(model._meta.verbose_name_plural))
        if table == FILE_TABLE:
            return Noun(gettext("file"), gettext("files"))
        if table == KEYS_TABLE:
            return Noun(gettext("shard key"), gettext("shard keys"))
        names = {"table": table}
        return Noun(gettext("row of %(table)s") % names, gettext("rows of %(table)s") % names)

    def describe(self, change: Change, only: Collection[str] | None = None) -> list[str]:
        """Return phrases such as "64 tickets updated", beginning with the largest table.

        `only` selects tables by their case-folded names. By default, the tables that are never
        undone are omitted, unless the change has written to no other table.
        """
        if change.kind is ChangeKind.RESTORE:
            return [gettext("data replaced by a restore")]
        tables = change.tables
        if only is None:
            only = set(map(fold_case, tables)) - self._never_undone or set(map(fold_case, tables))
        counts = {table: count for table, count in tables.items() if fold_case(table) in only}
        phrases = list(_describe_schema(counts))
        for table in sorted(counts, key=lambda table: -counts[table].rows):
            phrases += _describe_rows(self.noun(table), counts[table])
        if not phrases and change.kind is ChangeKind.MIGRATION:
            return [gettext("schema changed")]
        return phrases


def _describe_schema(counts: dict[str, TableCount]) -> Iterator[str]:
    for schema in ("dropped", "altered", "created"):
        tables = [table for table, count in counts.items() if count.schema == schema]
        number = len(tables)
        messages = {
            "dropped": ngettext("table %(table)s dropped", "%(count)s tables dropped", number),
            "altered": ngettext("table %(table)s altered", "%(count)s tables altered", number),
            "created": ngettext("table %(table)s created", "%(count)s tables created", number),
        }
        if tables:
            yield messages[schema] % {"table": tables[0], "count": f"{number:,}"}


def _describe_rows(noun: Noun, count: TableCount) -> Iterator[str]:
    for number, message in (
        (count.deleted, gettext("%(rows)s deleted")),
        (count.updated, gettext("%(rows)s updated")),
        (count.inserted, gettext("%(rows)s added")),
    ):
        if number:
            rows = noun.counted(number)
            if count.may_be_fewer:
                rows = gettext("up to %(rows)s") % {"rows": rows}
            yield message % {"rows": rows}
    if count.may_be_more:
        yield gettext("an unknown number of %(rows)s changed") % {"rows": noun.plural}


def describe_origin(change: Change) -> str:
    """Return the name of a change's request, task or process, or "" if it was not recorded."""
    return name_of(change.origin) if change.origin else ""


def name_of(origin: Origin) -> str:
    """Return the name under which an origin is listed."""
    if not origin.undoes:
        return origin.name
    ids = origin.name.removeprefix(PARTIAL_PREFIX).removesuffix(UNFINISHED_SUFFIX)
    if origin.name.endswith(UNFINISHED_SUFFIX):
        return gettext("unfinished undo of %(ids)s") % {"ids": ids}
    if origin.name.startswith(PARTIAL_PREFIX):
        return gettext("partial undo of %(ids)s") % {"ids": ids}
    return gettext("undo of %(ids)s") % {"ids": ids}


def user_names(keys: Iterable[str]) -> dict[str, str]:
    """Return the current username for each user's key, or the key itself if the user is gone."""
    names = {key: key for key in keys}
    if not apps.is_installed("django.contrib.auth"):
        return names
    model = get_user_model()
    valid_keys = {}
    for key in filter(None, names):
        with suppress(ValidationError):
            valid_keys[model._meta.pk.to_python(key)] = key
    # The history must also be readable while the cluster is down, or its database is empty.
    # If users are sharded, a key does not identify a user, so it is shown as it is.
    with suppress(Error, NoShardChosen), local():
        for value, user in model._base_manager.in_bulk(valid_keys).items():
            names[valid_keys[value]] = str(user.get_username())
    return names


def user_key(name: str) -> str:
    """Return the key of the user who has a username. Any other text is taken to be a key."""
    if apps.is_installed("django.contrib.auth"):
        model = get_user_model()
        with suppress(Error, NoShardChosen, ValidationError, ValueError), local():
            if user := model._base_manager.filter(**{model.USERNAME_FIELD: name}).first():
                return str(user.pk)
    return name
