"""Fixtures that run the processes of `lone_project.py`."""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.on_demand_files import claim, is_locked
from tests.support.harness.forked import ROOT
from tests.support.harness.measuring import save_coverage
from tests.support.waiting import TIMEOUT_S

SCRIPT = Path(__file__).with_name("lone_project.py")


class User(subprocess.Popen[str]):
    """A process of the project that runs as if it had its own terminal."""

    def begin(self, expression: str) -> None:
        self.stdin.write(f"{expression}\n")
        self.stdin.flush()

    def result(self) -> Any:
        line = self.stdout.readline()
        assert line, self.stderr.read()
        return json.loads(line)

    def call(self, expression: str) -> Any:
        self.begin(expression)
        return self.result()


class Project:
    """A directory with a database, and the processes that were started for it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.data_dir = directory / "raft"
        self.database = directory / "db.sqlite3"
        self.files = {"default": "db.sqlite3"}
        self._users: list[User] = []

    def user(self, *command: str, **raftdjango: Any) -> User:
        user = User(
            [sys.executable, "-P", SCRIPT, self.directory, *command],
            env={
                **os.environ,
                "PYTHONPATH": str(ROOT),
                "LONE_FILES": json.dumps(self.files),
                "LONE_SETTINGS": json.dumps({"COMMIT_TIMEOUT_S": 60, **raftdjango}),
            },
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self._users.append(user)
        return user

    def is_running(self) -> bool:
        return is_locked(self.data_dir / layout.ON_DEMAND)

    def pid(self) -> int:
        return int((self.data_dir / "lock").read_text())

    def log(self) -> str:
        return (self.data_dir / "raftnode.log").read_text()

    def rows(self, file: Path | None = None) -> int:
        with closing(sqlite3.connect(file or self.database, timeout=TIMEOUT_S)) as connection:
            return connection.execute("SELECT count(*) FROM note").fetchone()[0]

    def make_ordinary(self, page_size: int = 4096) -> None:
        """Create a plain SQLite database that has one row and has used two keys."""
        with closing(sqlite3.connect(self.database)) as connection:
            connection.executescript(
                f"PRAGMA page_size = {page_size};"
                "CREATE TABLE note (id integer PRIMARY KEY AUTOINCREMENT, text text);"
                "INSERT INTO note (text) VALUES ('old'), ('deleted');"
                "DELETE FROM note WHERE id = 2"
            )

    def close(self) -> None:
        save_coverage(*self._users)
        for user in self._users:
            with suppress(BrokenPipeError), user:
                user.kill()
        if self.data_dir.exists() and (claimed := claim(self.data_dir)):
            claimed.release()
        assert not self.is_running()


@pytest.fixture
def new_project() -> Iterator[Callable[..., Project]]:
    projects: list[Project] = []
    with tempfile.TemporaryDirectory(prefix="lone") as parent:

        def make(directory: Path | None = None) -> Project:
            projects.append(Project(directory or Path(tempfile.mkdtemp(dir=parent))))
            return projects[-1]

        yield make
        for project in projects:
            project.close()


@pytest.fixture
def project(new_project: Callable[..., Project]) -> Project:
    return new_project()
