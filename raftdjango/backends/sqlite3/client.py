"""`manage.py dbshell`: an SQL shell that uses Django's connection, so that writes are replicated.

The `sqlite3` program would write to this machine's file only. This shell follows that program's
input and output, but it is stricter about errors: a script stops at the first one, and an error
rolls back the whole transaction, because a conflict may have done so already.
"""

from __future__ import annotations

import sqlite3
import sys
from contextlib import nullcontext, suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any

from django.core.management.base import CommandError
from django.db import Error, ProgrammingError
from django.db.backends.sqlite3 import client

from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.backends.sqlite3 import modes
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.sql.classify import WRITE_KINDS, ParsedStatement, StatementKind, parse
from raftdjango.formats.sql.tokenizer import tokenize

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from django.db.backends.base.base import BaseDatabaseWrapper

READ_ONLY_OPTION = "-readonly"
READ_ONLY_ADVICE = (
    f"To read this machine's data without the cluster, run 'dbshell -- {READ_ONLY_OPTION}'."
)
HELP = "End each statement with a semicolon. The other commands are .tables, .schema and .quit."
DOT_COMMANDS = {
    ".tables": "SELECT name FROM sqlite_master WHERE type IN ('table', 'view') ORDER BY name",
    ".schema": "SELECT sql || ';' FROM sqlite_master WHERE sql IS NOT NULL ORDER BY tbl_name",
}
FAILURES = (Error, sqlite3.Error, ValueError)
"""`ValueError` covers text that cannot be decoded or encoded."""


class DatabaseClient(client.DatabaseClient):
    """Runs the shell in this process."""

    def runshell(self, parameters: Iterable[str]) -> None:
        """Execute the SQL in the parameters, or else the statements on standard input."""
        scripts = list(parameters)
        is_read_only = READ_ONLY_OPTION in scripts
        scripts = [script for script in scripts if script != READ_ONLY_OPTION]
        shell = Shell(self.connection, is_read_only=is_read_only)
        try:
            with unchecked() if is_read_only else nullcontext():
                if scripts:
                    shell.run_script([*map(_as_statement, scripts)])
                elif sys.stdin.isatty():
                    shell.interact()
                else:
                    shell.run_script(_read_lines(sys.stdin))
        finally:
            shell.roll_back()

    @classmethod
    def settings_to_cmd_args_env(cls, settings_dict: Any, parameters: Iterable[str]) -> Any:
        """Return a read-only command line, for other packages that start `sqlite3` themselves."""
        args, env = super().settings_to_cmd_args_env(settings_dict, parameters)
        return [args[0], READ_ONLY_OPTION, *args[1:]], env


def _as_statement(parameter: str) -> str:
    if parameter.startswith("-") and "\n" not in parameter:
        raise CommandError(
            f"dbshell does not run the sqlite3 program, and has no option {parameter}. Pass only "
            f"SQL statements or {READ_ONLY_OPTION}."
        )
    return parameter if parameter.startswith(".") else f"{parameter}\n;"


def _read_lines(file: Iterable[str]) -> Iterator[str]:
    """Drop a file's byte order mark, and read CRLF as `sqlite3` does, even inside a string."""
    for number, line in enumerate(file):
        text = line if number else line.removeprefix("\ufeff")
        yield text.replace("\r\n", "\n")


def _describe(error: BaseException) -> str:
    if isinstance(error, KeyboardInterrupt):
        return "The statement was interrupted. Outside a transaction, it may have taken effect."
    return f"{error}\n{READ_ONLY_ADVICE}" if isinstance(error, ClusterUnavailable) else str(error)


class Shell:
    """One session."""

    def __init__(self, connection: BaseDatabaseWrapper, *, is_read_only: bool) -> None:
        self._connection = connection
        self._is_read_only = is_read_only
        self._pending = ""
        """The input that does not form a complete statement yet."""
        self._in_transaction = False
        self._has_failed = False
        """Whether an error has rolled back the transaction, and the user has yet to end it."""

    def run_script(self, lines: Iterable[str]) -> None:
        """Execute all statements. Raise `CommandError` at the first error."""
        number = 0
        try:
            for number, line in enumerate(lines, start=1):  # noqa: B007
                if not self._feed(line):
                    break
            if _has_sql(self._pending):
                self._execute(self._pending)
        except FAILURES as error:
            raise CommandError(f"The script stopped at line {number}: {_describe(error)}") from None
        if self._in_transaction:
            raise CommandError("The transaction was rolled back, because it has no COMMIT.")

    def interact(self) -> None:
        """Prompt for statements until the user quits."""
        with suppress(ImportError):  # This gives `input()` a history. Windows does not have it.
            import_module("readline")
        mode = "This shell is read-only." if self._is_read_only else "Changes reach all machines."
        _warn(f"This is the database {self._connection.alias!r}. {mode}\n{HELP}")
        while (line := self._read_line()) is not None:
            try:
                if not self._feed(f"{line}\n"):
                    break
            except (*FAILURES, KeyboardInterrupt) as error:
                self._fail(error)
        if self._in_transaction:
            _warn("The transaction was rolled back, because it has no COMMIT.")

    def _read_line(self) -> str | None:
        prompt = self._connection.alias + ("*" if self._in_transaction else "")
        try:
            return input("...> " if _has_sql(self._pending) else f"{prompt}> ")
        except KeyboardInterrupt:
            self._pending = ""
            _warn("")
            return ""
        except EOFError:
            _warn("")
            return None

    def _fail(self, error: BaseException) -> None:
        self._pending = ""
        _warn(f"Error: {_describe(error)}")
        if self._in_transaction:
            # The remaining statements of a pasted transaction must not run by themselves.
            self.roll_back()
            self._has_failed = True
            _warn("The transaction was rolled back. Enter ROLLBACK; to continue.")

    def _feed(self, line: str) -> bool:
        """Execute the statements that a line completes. Return False if it ends the session."""
        if line.startswith(".") and not _has_sql(self._pending):
            return self._run_dot_command(line.strip())
        self._pending += line
        if ";" in line:
            text = self._pending
            start = 0
            for token in tokenize(text):
                # A semicolon may also end a statement in the body of a trigger.
                if token.symbol == ";" and sqlite3.complete_statement(text[start : token.end]):
                    self._execute(text[start : token.end])
                    start = token.end
            self._pending = text[start:]
        return True

    def _run_dot_command(self, name: str) -> bool:
        if name in {".quit", ".exit"}:
            return False
        if name not in DOT_COMMANDS:
            raise ProgrammingError(f"The command '{name}' is not supported. {HELP}")
        self._execute(DOT_COMMANDS[name], has_header=False)
        return True

    def _execute(self, sql: str, *, has_header: bool = True) -> None:
        statement = parse(sql)
        if self._has_failed:
            if statement.keyword != "ROLLBACK" or statement.kind is not StatementKind.TRANSACTION:
                raise ProgrammingError("The transaction has failed. Enter ROLLBACK; to continue.")
            self._has_failed = False
        elif self._is_read_only and statement.kind in WRITE_KINDS:
            raise ProgrammingError(f"This shell is read-only. To write, omit {READ_ONLY_OPTION}.")
        elif statement.kind is StatementKind.TRANSACTION:
            self._control_transaction(statement)
        elif _has_sql(sql):
            self._run_statement(sql, has_header=has_header)

    def _run_statement(self, sql: str, *, has_header: bool) -> None:
        with self._connection.cursor() as cursor:
            cursor.execute(sql)
            if cursor.description and has_header and sys.stdout.isatty():
                _print_row(column[0] for column in cursor.description)
            for row in cursor:
                _print_row(row)

    def _control_transaction(self, statement: ParsedStatement) -> None:
        """Call Django's methods, because the backend rejects these statements as raw SQL."""
        connection = self._connection
        is_begin = statement.keyword == "BEGIN"
        if is_begin == self._in_transaction:
            state = "already" if is_begin else "not"
            raise ProgrammingError(f"{statement.keyword} failed: a transaction is {state} open.")
        if is_begin:
            # As in SQLite, a plain BEGIN does not take the write lock before its first write.
            mode = modes.Mode(modes.MODE_BY_SQL_NAME[statement.name or modes.DEFERRED])
            self._in_transaction = True
            with modes.override(mode, connection.alias):
                connection.set_autocommit(
                    False,
                    force_begin_transaction_with_broken_autocommit=True,
                )
        elif statement.keyword == "ROLLBACK":
            self.roll_back()
        else:
            # After a failed commit, the outcome is what the error says. It may be unknown.
            self._in_transaction = False
            try:
                connection.commit()
            finally:
                self._leave_transaction()

    def roll_back(self) -> None:
        """Roll back any open transaction."""
        if self._in_transaction:
            self._in_transaction = False
            self._leave_transaction()

    def _leave_transaction(self) -> None:
        self._connection.rollback()
        self._connection.set_autocommit(True)


def _has_sql(text: str) -> bool:
    return any(token.symbol != ";" for token in tokenize(text))


def _print_row(values: Iterable[object]) -> None:
    sys.stdout.write(f"{'|'.join(map(_format_value, values))}\n")


def _format_value(value: object) -> str:
    if isinstance(value, bytes):
        return f"X'{value.hex()}'"
    if isinstance(value, bool):  # Django converts the values of a boolean column.
        return str(int(value))
    text = "" if value is None else str(value)
    if not sys.stdout.isatty():
        return text
    # A visitor may have stored characters that a terminal interprets.
    return "".join(
        char if char.isprintable() or char == "\n" else ascii(char)[1:-1] for char in text
    )


def _warn(text: str) -> None:
    sys.stderr.write(f"{text}\n")
