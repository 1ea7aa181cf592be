"""`raftdjango history`."""

from __future__ import annotations

import sqlite3
from argparse import SUPPRESS
from contextlib import closing
from typing import TYPE_CHECKING

from django.apps import apps

from raftdjango.archive import ArchiveError
from raftdjango.cli.arguments import ARCHIVE, TIME_EXAMPLES, TIMELINE, Argument, positive_int
from raftdjango.cli.operation import (
    ALL_BY_DEFAULT,
    INCOMPATIBLE_WITH_ALL,
    NOTHING_CHANGED,
    Operation,
)
from raftdjango.cli.text.history import HistoryPrinter
from raftdjango.client.local_database import connect_read_only
from raftdjango.conf import database_path, get_settings
from raftdjango.messages.advice import command
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.history.selection import History
from raftdjango.ops.missing_rows.plan import table_name
from raftdjango.ops.text.times import parse_index
from raftdjango.ops.timelines.restore_points import parse_target
from raftdjango.sql.schema import fold_case, names

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace
    from collections.abc import Collection, Mapping

    from raftdjango.cli.context import Context

DEFAULT_SINCE = "24 hours ago"


class ShowHistory(Operation):
    """Lists past transactions, with a command to undo each deletion and update."""

    name = "history"
    examples = (
        "raftdjango history",
        "raftdjango history 14:02",
        'raftdjango history --model Order --since "3 days ago"',
    )
    description = (
        "Lists the latest deletions and the largest changes of the last 24 hours, in all "
        "databases. Under each deletion, it shows the command that restores the rows and their "
        "uploads. It reads only the archive, and needs no running raftnode."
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
            help="Maximum number of changes to list. Changes that deleted or updated the most rows "
            "take priority. Defaults to %(default)s.",
        ),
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
            raise OperationAborted(
                "The site keeps no history, because RAFTDJANGO['ARCHIVE'] is not set. To list the "
                f"backups from which you can restore rows, run: {command('backups')}"
            )
        aliases = self.aliases
        times = self._parse_times()
        self._check_usage(aliases, times)
        tables_by_name = {name: _resolve_table(name) for name in options.tables}
        history = History(
            limit=options.limit,
            latest_deletions=(options.limit + 2) // 3,
            tables=set().union(*tables_by_name.values()),
            archive=options.archive,
        )
        if tables_by_name and len(aliases) > 1:
            aliases = _databases_with(tables_by_name.values(), aliases)
        failures = self._read(history, aliases, times)
        if history.windows:
            _check_tables_existed(history, tables_by_name)
            printer = HistoryPrinter(history)
            self.dialog.say("\n".join(printer.lines()))
            self.dialog.report(printer.as_json())
        if failures:
            raise OperationAborted("\n".join(failures))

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
        if not any(times.values()):
            times["since"] = [DEFAULT_SINCE]
        return {name: " ".join(words) if words else None for name, words in times.items()}

    def _check_usage(self, aliases: list[str], times: Mapping[str, str | None]) -> None:
        has_index = any(parse_index(time) is not None for time in times.values() if time)
        if len(aliases) > 1 and (has_index or self.options.timeline):
            raise UsageError(
                "Log indexes and timelines are specific to one database. Add --database with one "
                f"of these: {', '.join(aliases)}."
            )

    def _read(
        self, history: History, aliases: list[str], times: Mapping[str, str | None]
    ) -> list[str]:
        """Read as many databases as possible, and return the errors of the others."""
        aliases_by_error: dict[str, list[str]] = {}
        for alias in aliases:
            label = f"Reading the history of {alias}"
            self.dialog.begin(label)
            try:
                history.read(alias, self.options.timeline, times, self.dialog.step(label))
            except (OperationAborted, ArchiveError) as error:
                if len(aliases) == 1:
                    raise
                aliases_by_error.setdefault(str(error), []).append(alias)
        return [
            error
            if failed == aliases
            else f"The history of {', '.join(failed)} is not shown. {error}"
            for error, failed in aliases_by_error.items()
        ]


def _ends_with_second_time(words: list[str]) -> bool:
    return len(words) > 1 and _is_valid_time(words[-1:]) and not _is_valid_time(words)


def _is_valid_time(words: list[str]) -> bool:
    try:
        parse_target(" ".join(words))
    except OperationAborted:
        return False
    return True


def _check_tables_existed(history: History, tables: Mapping[str, set[str]]) -> None:
    """Raise `OperationAborted` if `--model` names a table that the databases did not have."""
    known = history.known_tables.union(*map(_current_tables, history.windows))
    unknown = [name for name in tables if known.isdisjoint(tables[name])]
    if unknown and known:
        raise OperationAborted(
            f"There was no table or model {unknown[0]} at that time. Specify a model such as "
            "auth.User, or a table such as auth_user."
        )


def _resolve_table(name: str) -> set[str]:
    """Return the case-folded tables that a name may mean. A model's app label is optional."""
    models = [model for model in apps.get_models() if model._meta.model_name == name.lower()]
    return set(map(fold_case, [table_name(name), *(model._meta.db_table for model in models)]))


def _databases_with(requested: Collection[set[str]], aliases: list[str]) -> list[str]:
    """Return the databases that may have the requested tables, because a replay is slow."""
    current = {alias: _current_tables(alias) for alias in aliases}
    matches = [{alias for alias in aliases if current[alias] & tables} for tables in requested]
    if not all(matches):
        return aliases  # A dropped table could have been in any database.
    return sorted(set().union(*matches), key=aliases.index)


def _current_tables(alias: str) -> set[str]:
    try:
        with closing(connect_read_only(database_path(alias))) as connection:
            return set(map(fold_case, names(connection, "table")))
    except (sqlite3.Error, OSError):
        return set()
