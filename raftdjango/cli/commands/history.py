"""`raftdjango history`."""

from __future__ import annotations

import sqlite3
from argparse import SUPPRESS
from contextlib import closing
from typing import TYPE_CHECKING

from django.apps import apps

from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.cli.arguments import ARCHIVE, TIME_EXAMPLES, TIMELINE, Argument, positive_int
from raftdjango.cli.operation import (
    ALL_BY_DEFAULT,
    INCOMPATIBLE_WITH_ALL,
    NOTHING_CHANGED,
    Operation,
)
from raftdjango.cli.text.history import ChangePrinter, ListPrinter
from raftdjango.conf import database_path, get_settings
from raftdjango.formats.sql.schema import fold_case, names
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.history.changes import ChangeId, Source
from raftdjango.ops.history.finding import find_change, split_change
from raftdjango.ops.history.listing import Query, list_changes
from raftdjango.ops.history.missing_archive import describe_missing_archive
from raftdjango.ops.history.naming import user_key
from raftdjango.ops.history.window import archived_aliases
from raftdjango.ops.missing_rows.plan import table_name
from raftdjango.ops.text.times import parse_index
from raftdjango.ops.timelines.restore_points import parse_target

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace
    from collections.abc import Mapping

    from raftdjango.cli.context import Context
    from raftdjango.ops.history.listing import Listing

LABEL = "Reading the history"


class ShowHistory(Operation):
    """Lists past changes, or the commits of one change."""

    name = "history"
    examples = (
        "raftdjango history",
        "raftdjango history 14:02",
        'raftdjango history --model Order --since "3 days ago"',
        "raftdjango history --user alice --origin tickets",
        "raftdjango history --change 396",
    )
    description = (
        "Lists the latest and the largest changes of the last 24 hours, with the ids that 'undo' "
        "takes. A change is everything that one request, task or process has written, in all "
        "databases. The command reads the archive, and needs no running raftnode."
    )
    arguments = (
        Argument(
            "around",
            nargs="*",
            metavar="TIME",
            help=f"List the ten minutes around a log index, or a time such as {TIME_EXAMPLES}.",
        ),
        Argument("--since", nargs="+", metavar="TIME", help="Start of the period to list."),
        Argument("--until", nargs="+", metavar="TIME", help="End of the period to list."),
        Argument(
            "--limit",
            type=positive_int,
            default=20,
            metavar="COUNT",
            help="Maximum number of changes to list. Half are the latest, and the others the "
            "largest. Defaults to %(default)s.",
        ),
        Argument("--user", metavar="USER", help="List only the changes of this username or key."),
        Argument(
            "--origin",
            metavar="TEXT",
            help="List only the changes whose route, task or command contains this text.",
        ),
        Argument("--change", metavar="ID", help="List the commits of this change."),
        ARCHIVE,
        TIMELINE,
        Argument("--all", action="store_true", help=SUPPRESS),  # This is the default.
    )
    default_databases = ALL_BY_DEFAULT
    timeout_s = 30.0
    works_on_replica = True
    skips_cache = True
    interrupt_message = NOTHING_CHANGED

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        parser.add_argument(
            "--model",
            "--table",
            action="append",
            default=[],
            dest="tables",
            metavar="MODEL",
            help="List only changes to this model or table. Can be used multiple times.",
        )
        super().add_arguments(parser)

    @classmethod
    def check(cls, options: Namespace) -> None:
        if options.all and options.database:
            raise UsageError(INCOMPATIBLE_WITH_ALL)
        filters = ("around", "since", "until", "tables", "user", "origin", "database")
        if options.change is not None and any(getattr(options, name) for name in filters):
            raise UsageError(
                "--change shows one whole change, so it cannot be combined with a time, a database "
                "or a filter. Omit those options."
            )
        if options.all and options.json:
            raise UsageError(
                "With --json, --all could mean one list for all databases, or a result for each "
                "database. For the first, omit --all. For the second, pass --database instead."
            )

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        context.console.show_verbatim(model._meta.label for model in apps.get_models())
        context.run_on_machine()

    def run(self) -> None:
        options = self.options
        if not (get_settings().archive or options.archive):
            raise OperationAborted(describe_missing_archive())
        source = Source(options.archive, options.timeline)
        self.dialog.begin(LABEL)
        if options.change is None:
            self._list(source)
        else:
            self._show_change(ChangeId.parse(options.change), source)

    def _list(self, source: Source) -> None:
        options = self.options
        aliases = self.aliases if options.database else archived_aliases(source)
        times = self._parse_times()
        self._check_usage(aliases, times)
        tables_by_name = {name: _resolve_table(name) for name in options.tables}
        query = Query(
            aliases=aliases,
            around=times["around"],
            since=times["since"],
            until=times["until"],
            tables=set().union(*tables_by_name.values()) or None,
            shows_routine=bool(tables_by_name),
            user=user_key(options.user) if options.user else "",
            origin=options.origin or "",
            limit=options.limit,
            source=source,
        )
        listing = list_changes(query, self.dialog.step(LABEL))
        _check_tables_exist(listing, tables_by_name)
        self._print(ListPrinter(listing, query))
        if listing.failures:
            raise OperationAborted("\n".join(listing.failures))

    def _show_change(self, change_id: ChangeId, source: Source) -> None:
        change = find_change(change_id, source=source, progress=self.dialog.step(LABEL))
        self._print(ChangePrinter(change, split_change(change, source=source), source))

    def _print(self, printer: ListPrinter | ChangePrinter) -> None:
        if self.options.json:
            self.dialog.report(printer.as_json())
        else:
            self.dialog.say("\n".join(printer.lines()))

    def _parse_times(self) -> dict[str, str | None]:
        """Return the `around`, `since` and `until` arguments, each joined into a single string."""
        around = list(self.options.around)
        since = list(self.options.since or ())
        until = list(self.options.until or ())
        for words in (since, until):
            # In `history --since 13:00 14:02`, argparse assigns both times to `--since`, but the
            # last word is meant as the positional argument.
            if not around and _ends_with_second_time(words):
                around.append(words.pop())
        times = {"around": around, "since": since, "until": until}
        return {name: " ".join(words) if words else None for name, words in times.items()}

    def _check_usage(self, aliases: list[str], times: Mapping[str, str | None]) -> None:
        has_index = any(parse_index(time) is not None for time in times.values() if time)
        if len(aliases) > 1 and (has_index or self.options.timeline):
            raise UsageError(
                "Log indexes and timelines are specific to one database. Add --database with one "
                f"of these: {', '.join(aliases)}."
            )


def _ends_with_second_time(words: list[str]) -> bool:
    return len(words) > 1 and _is_valid_time(words[-1:]) and not _is_valid_time(words)


def _is_valid_time(words: list[str]) -> bool:
    try:
        parse_target(" ".join(words))
    except OperationAborted:
        return False
    return True


def _check_tables_exist(listing: Listing, tables: Mapping[str, set[str]]) -> None:
    """Raise `OperationAborted` if `--model` names neither a model nor a present or past table."""
    if not tables:
        return
    known = listing.tables.union(*map(_current_tables, listing.timelines))
    known.update(fold_case(model._meta.db_table) for model in apps.get_models())
    for name in tables:
        if known.isdisjoint(tables[name]):
            raise OperationAborted(
                f"There is no table or model {name}. Specify a model such as auth.User, or a table "
                "such as auth_user."
            )


def _resolve_table(name: str) -> set[str]:
    """Return the case-folded tables that a name may mean. A model's app label is optional."""
    models = [model for model in apps.get_models() if model._meta.model_name == name.lower()]
    return set(map(fold_case, [table_name(name), *(model._meta.db_table for model in models)]))


def _current_tables(alias: str) -> set[str]:
    try:
        with closing(connect_read_only(database_path(alias))) as connection:
            return set(map(fold_case, names(connection, "table")))
    except (sqlite3.Error, OSError):
        return set()
