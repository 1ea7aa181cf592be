"""`manage.py dbshell` executes SQL through Django's connection."""

from __future__ import annotations

import io
import os
from unittest import mock

import pytest
from django.core.management import CommandError, call_command
from django.db import connection

from tests import ROOT
from tests.support.backend.block_support import keeper
from tests.support.backend.helpers import elsewhere, entries
from tests.support.backend.models import Tag
from tests.support.harness.forked_python import run_python_text
from tests.support.node.nodes import NODE_TIMEOUT_S, command, insert, make_table
from tests.support.node.one_node import OneNode
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True)

TABLE = Tag._meta.db_table


def add(name: str) -> str:
    return f"INSERT INTO {TABLE} (slug) VALUES ('{name}');"


def committed_names() -> list[str]:
    return elsewhere(lambda: sorted(Tag.objects.values_list("slug", flat=True)))


def pipe(script: str, *parameters: str) -> None:
    with mock.patch("sys.stdin", io.StringIO(script)):
        call_command("dbshell", "--", *parameters)


def type_in(*lines) -> None:
    """Type lines at the prompt. A function is called while the prompt waits."""
    remaining = iter([*lines, EOFError])

    def read(prompt):
        while not isinstance(line := next(remaining), str):
            if isinstance(line, type):
                raise line
            line()
        return line

    with mock.patch("sys.stdin", mock.Mock()), mock.patch("builtins.input", read):
        call_command("dbshell")


def wait_until_unlocked() -> None:
    wait_until(lambda: keeper().holder is None, "the release of the write lock")


def test_script_is_split_as_sqlite_does_and_its_writes_are_replicated(capsys) -> None:
    with entries() as replicated:
        pipe(
            f"-- A comment;\n{add('a;%s')} {add('two;')[:-3]}\n.lines');\n"
            f"BEGIN;\n{add('undone')}\nROLLBACK;\n"
            f"BEGIN IMMEDIATE; {add('b')} SAVEPOINT s; {add('c')} ROLLBACK TO s; COMMIT;\n"
            f"CREATE TRIGGER t AFTER DELETE ON {TABLE} BEGIN\n SELECT 1;\nEND;\nDROP TRIGGER t;\n"
            f"SELECT count(*), NULL, x'00ff'\nFROM {TABLE}"
        )
    assert capsys.readouterr() == ("3||X'00ff'\n", "")
    assert committed_names() == ["a;%s", "b", "two;\n.lines"]
    assert len(replicated) == 5


@pytest.mark.parametrize(
    ("script", "message"),
    [
        (f"SELECT missing;\n{add('later')}", "at line 2: no such column"),
        (f"BEGIN; {add('undone')} SELECT missing; COMMIT;", "no such column"),
        (f"BEGIN;\n{add('undone')}\n", "has no COMMIT"),
        (f"BEGIN;\n{add('undone')}\n.quit\n", "has no COMMIT"),
        (f"BEGIN; {add('undone')} BEGIN; COMMIT;", "already open"),
        ("SELECT 'unfinished;", "unrecognized token"),
        (f".dump\n{add('later')}", "not supported"),
        ("ATTACH ':memory:' AS other;", "not supported"),
    ],
)
def test_script_fails_at_its_first_error(script: str, message: str) -> None:
    with pytest.raises(CommandError, match=message):
        pipe(f"{add('kept')}\n{script}")
    assert connection.get_autocommit()
    assert committed_names() == ["kept"]
    wait_until_unlocked()


def test_parameters_are_statements(capsys) -> None:
    with pytest.raises(CommandError, match="no option -header"):
        pipe("", add("never"), "-header")
    with pytest.raises(CommandError, match="read-only"):
        pipe("", "-readonly", add("never"))
    pipe(add("ignored"), add("a")[:-1], f"SELECT slug FROM {TABLE}", ".tables")
    first, *tables = capsys.readouterr().out.splitlines()
    assert first == "a"
    assert TABLE in tables


def test_prompt_holds_the_write_lock_only_in_a_transaction_that_has_written(capsys) -> None:
    type_in(
        add("a"),
        wait_until_unlocked,
        "BEGIN;",
        f"SELECT slug FROM {TABLE};",
        wait_until_unlocked,
        add("undone"),
        "SELECT missing;",
        wait_until_unlocked,
        add("pasted after the error"),
        "COMMIT;",
        "ROLLBACK;",
        f"DELETE FROM {TABLE}",
        KeyboardInterrupt,
        ";",
        add("b"),
        "BEGIN;",
        add("never committed"),
    )
    output = capsys.readouterr()
    assert output.out == "a\n"
    assert output.err.count("The transaction was rolled back") == 2
    assert committed_names() == ["a", "b"]
    wait_until_unlocked()


def test_terminal_gets_column_names_and_no_control_characters(capsys) -> None:
    with mock.patch("sys.stdout.isatty", return_value=True):
        type_in("SELECT char(27) || '[2J' AS text;")
    assert capsys.readouterr().out == "text\n\\x1b[2J\n"


def test_read_only_shell_needs_neither_a_raftnode_nor_the_sqlite3_program(tmp_path) -> None:
    with OneNode() as node:
        client = node.client()
        row = insert(make_table(client), 1, "kept")
        client.propose(*command(row, client=client), timeout_s=NODE_TIMEOUT_S)
        node.kill()
        done = run_python_text(
            ["manage.py", "dbshell", "--", "-readonly", "SELECT text FROM note", "DROP TABLE note"],
            cwd=ROOT,
            env={
                **os.environ,
                "DJANGO_SETTINGS_MODULE": "demo_site.settings",
                "RAFTDJANGO_NODE_ID": "n1",
                "DEMO_FOLDER": str(node.directory),
                "PATH": str(tmp_path),
            },
        )
    assert (done.returncode, done.stdout) == (1, "kept\n")
    assert "read-only" in done.stderr


@pytest.mark.parametrize("first_line", [".tables", "SELECT 1;", "-- A comment"])
def test_a_script_from_a_windows_editor_stores_the_same_values(first_line):
    script = "\n".join([first_line, "BEGIN;", add("a\nb"), "COMMIT;", ".quit", ""])
    pipe("\ufeff" + script.replace("\n", "\r\n"))
    assert committed_names() == ["a\nb"]
