"""`manage.py dbshell` reads this machine's database file, and cannot write to it."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from django.db import connections

from tests import ROOT
from tests.support.harness.forked_python import run_python_text
from tests.support.node.nodes import NODE_TIMEOUT_S, command, insert, make_table
from tests.support.node.one_node import OneNode

SQLITE3 = shutil.which("sqlite3")

needs_program = pytest.mark.needs("sqlite3")


@pytest.fixture
def node() -> Iterator[OneNode]:
    """A node whose database is at the path that the demo's settings specify."""
    with OneNode() as node:
        client = node.client()
        version = make_table(client)
        client.propose(
            *command(insert(version, 1, "kept"), client=client), timeout_s=NODE_TIMEOUT_S
        )
        yield node


def dbshell(
    directory: Path, *parameters: str, **environment: str
) -> subprocess.CompletedProcess[str]:
    return run_python_text(
        ["manage.py", "dbshell", "--", *parameters],
        cwd=ROOT,
        env={
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "demo_site.settings",
            "RAFTDJANGO_NODE_ID": "n1",
            "DEMO_FOLDER": str(directory),
            **environment,
        },
    )


@needs_program
def test_dbshell_reads_beside_a_running_node(node: OneNode) -> None:
    done = dbshell(node.directory, "-header", "SELECT id, text FROM note")
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == ["id|text", "1|kept"]
    assert done.stderr.splitlines() == [
        "This is a read-only shell for this machine's database file. To make changes, use "
        "'manage.py shell'.",
        "Only the database 'default' is open. To open another database, use the --database "
        "option, for example: manage.py dbshell --database files",
    ]


@needs_program
@pytest.mark.parametrize(
    "sql",
    [
        "UPDATE note SET text = 'lost'",
        "DROP TABLE note",
        "PRAGMA journal_mode = DELETE",
        "ATTACH '{file}' AS again; UPDATE again.note SET text = 'lost'",
    ],
)
def test_dbshell_cannot_write(node: OneNode, sql: str) -> None:
    done = dbshell(node.directory, sql.format(file=node.database))
    assert done.returncode != 0
    assert "readonly" in done.stderr
    assert node.rows() == [(1, "kept")]
    assert dbshell(node.directory, "PRAGMA journal_mode").stdout.strip() == "wal"


@needs_program
def test_dbshell_reads_what_a_stopped_node_left(node: OneNode) -> None:
    node.kill()
    assert dbshell(node.directory, "SELECT text FROM note").stdout.strip() == "kept"
    node.start()
    assert node.client().refresh(timeout_s=NODE_TIMEOUT_S)


def test_parameters_are_passed_on() -> None:
    client = connections["default"].client
    args, _ = client.settings_to_cmd_args_env({"NAME": "file.db"}, ["-header", "SELECT 1"])
    assert args == ["sqlite3", "-readonly", "file.db", "-header", "SELECT 1"]


def test_missing_sqlite3_program_gives_djangos_error(tmp_path: Path) -> None:
    done = dbshell(tmp_path, PATH=str(tmp_path))
    assert done.returncode == 1
    assert "'sqlite3' program" in done.stderr
    assert "read-only" not in done.stderr
