"""A project without `NODES`, as a script that calls `settings.configure()`.

    python lone_project.py DIRECTORY COMMAND...    runs a management command
    python lone_project.py DIRECTORY               evaluates each line of its input, and prints JSON

Like a user's script, this file is run directly instead of as a module of the `tests` package.
"""

from __future__ import annotations

import itertools
import json
import linecache
import os
import re
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from io import StringIO
from pathlib import Path
from types import FrameType
from typing import Any
from unittest import mock

import django
from django.conf import settings
from django.core.management import call_command, execute_from_command_line
from django.db import Error, connection, connections, transaction

DIRECTORY = Path(sys.argv.pop(1))
STEPS = {"_back_up_original", "replacing", "start_new_cluster", "_replace_content"}
TURNING_POINT = re.compile(
    r"copyfileobj|rename\(|temporary_path\.replace|sync_directory|backup\(|= WAL"
)
"""Matches the lines of the `STEPS` functions that change the files on disk."""


def sql(statement: str, alias: str = "default") -> list[Any]:
    with connections[alias].cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchall()


def create_table() -> None:
    """Read and then create a table in one transaction. This must initialize a new database."""
    with transaction.atomic():
        sql("SELECT * FROM sqlite_master")
    sql("CREATE TABLE IF NOT EXISTS note (id integer PRIMARY KEY AUTOINCREMENT, text text)")


def write() -> None:
    sql("INSERT INTO note (text) VALUES ('new')")


def count() -> int:
    return sql("SELECT count(*) FROM note")[0][0]


def write_until(name: str) -> int:
    """Write inside and outside transactions until the file `name` exists. Return the row count."""
    rows = 0
    while not (DIRECTORY / name).exists():
        write()
        with transaction.atomic():
            write()
        rows += 2
    return rows


def manage(*arguments: str) -> str:
    output = StringIO()
    call_command(*arguments, stdout=output, stderr=output)
    return output.getvalue()


def reset(status: int = 0) -> str:
    """Run `raftdjango reset`, check its exit status, and return its output."""
    from tests.raftdjango.cli.script import raftdjango

    result = raftdjango("reset")
    assert result.status == status, result
    return result.stdout + result.stderr


def interrupt_reset(function: str) -> str:
    """Press Ctrl-C when `raftdjango reset` calls a function of `utils.files.durable`."""
    with mock.patch(f"raftdjango.utils.files.durable.{function}", side_effect=KeyboardInterrupt):
        return reset(status=130)


def adopt_and_die(point: int) -> int:
    """Adopt the database in a child process, and return the child's exit status.

    The child is killed when it reaches the `TURNING_POINT` line with the given number.
    """
    points = itertools.count(1)

    def trace(frame: FrameType, event: str, argument: object) -> Any:
        line = linecache.getline(frame.f_code.co_filename, frame.f_lineno)
        if event == "line" and TURNING_POINT.search(line) and next(points) == point:
            os.kill(os.getpid(), signal.SIGKILL)
        return trace if frame.f_code.co_name in STEPS else None

    if not (child := os.fork()):
        sys.settrace(trace)
        try:
            manage("raftctl", "adopt")
            os._exit(0)
        finally:
            os._exit(1)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def adopt_beside_requests() -> str:
    """Adopt the database while another program reads from it and then writes to it.

    That program opens a new connection for each access.
    """
    from raftdjango.ops.adoption import in_place as adopt_in_place

    program = (
        "import sqlite3, sys\n"
        "for sql in 'SELECT * FROM note', 'INSERT INTO note (text) VALUES (1)':\n"
        "    plain = sqlite3.connect(sys.argv[1], isolation_level=None)\n"
        "    plain.execute(sql).fetchall()\n"
        "    plain.close()"
    )
    prepare_file = adopt_in_place.prepare_file

    def prepare_and_serve(*arguments: Any, **options: Any) -> None:
        prepare_file(*arguments, **options)
        subprocess.run([sys.executable, "-c", program, DIRECTORY / "db.sqlite3"], check=True)

    with mock.patch.object(adopt_in_place, "prepare_file", prepare_and_serve):
        return manage("raftctl", "adopt")


def leave_in_wal() -> None:
    """Commit a row to a plain database in a child process that dies before a checkpoint."""
    if not (child := os.fork()):
        with closing(sqlite3.connect(DIRECTORY / "db.sqlite3", isolation_level=None)) as plain:
            plain.execute("PRAGMA journal_mode = WAL")
            plain.execute("INSERT INTO note (text) VALUES ('late')")
            os._exit(0)
    os.waitpid(child, 0)


def main() -> None:
    settings.configure(
        SECRET_KEY="lone",
        INSTALLED_APPS=[
            "django.contrib.auth",
            "django.contrib.contenttypes",
            "rest_framework",
            "raftdjango",
        ],
        DATABASES={
            alias: {"ENGINE": "raftdjango.backends.sqlite3", "NAME": DIRECTORY / name}
            for alias, name in json.loads(os.environ["LONE_FILES"]).items()
        },
        RAFTDJANGO=json.loads(os.environ["LONE_SETTINGS"]),
    )
    if sys.argv[1:]:
        execute_from_command_line()
        return
    django.setup()
    import raftdjango.management.commands.raftctl  # noqa: F401 - once for all forked children

    for line in sys.stdin:
        try:
            answer = eval(line, {**globals(), "connection": connection})
        except (Error, django.core.management.CommandError) as error:
            answer = f"{type(error).__name__}: {error}"
        print(json.dumps(answer), flush=True)  # noqa: T201


if __name__ == "__main__":
    main()
