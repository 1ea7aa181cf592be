"""Gives each test its own copy of a project and of the project's database."""

import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import textwrap
from contextlib import closing
from pathlib import Path

import pytest

from tests import ROOT
from tests.raftdjango.ops.conversion import project
from tests.support.harness.forked_python import run_python, run_python_text
from tests.support.harness.measuring import coverage_variables
from tests.support.mariadb import running_mariadb
from tests.support.postgresql import running_postgresql
from tests.system.init.checkout import stop_raftnode


class Site:
    def __init__(self, directory, port, database):
        self.directory = directory
        self.port = port
        self.database = database

    def append(self, name, text):
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            file.write(text)

    def _environment(self):
        return coverage_variables() | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "PGHOST": "127.0.0.1",
            "PGPORT": str(self.port),
            "PGUSER": "site",
            "PGDATABASE": self.database,
        }

    def run(self, commands, *, stdin="", status=0):
        result = subprocess.run(
            ["bash", "-ec", commands],
            cwd=self.directory,
            env=self._environment(),
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        assert result.returncode == status, result.stdout
        return result.stdout

    def python(self, code):
        command = ["manage.py", "shell", "--no-imports", "-c", code]
        result = run_python_text(command, cwd=self.directory, env=self._environment())
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout + result.stderr

    def convert(self, options="", *, status=0):
        command = f"-m raftdjango convert new.sqlite3 --settings mysite.settings {options}"
        result = run_python(command.split(), cwd=self.directory, env=self._environment())
        output = (result.stdout + result.stderr).decode()
        assert result.returncode == status, output
        return output

    def output_files(self):
        return [path.name for path in self.directory.glob("new.sqlite3*")]

    def postgresql(self, sql):
        import psycopg  # The quick tests run without this driver.

        address = f"postgresql://site@127.0.0.1:{self.port}/{self.database}"
        with psycopg.connect(address, autocommit=True) as connection:
            cursor = connection.execute(sql)
            return cursor.fetchall() if cursor.description else None

    def sqlite(self, sql):
        with closing(sqlite3.connect(self.directory / "new.sqlite3")) as connection:
            return connection.execute(sql).fetchall()

    def write_migration(self, body):
        text = project.MIGRATION.format(body=textwrap.indent(textwrap.dedent(body), "    "))
        (self.directory / "shop/migrations/0002_data.py").write_text(text)

    def add_applied_migration(self, body):
        self.write_migration(body)
        self.postgresql("INSERT INTO django_migrations VALUES (99, 'shop', '0002_data', now())")


class MariaDBSite(Site):
    def __init__(self, directory, socket):
        super().__init__(directory, port=None, database="site")
        self.socket = socket

    def mariadb(self, script):
        """Run statements that end with semicolons, and return the rows of the last statement."""
        import pymysql  # The tests of the oldest dependencies run without this driver.

        with pymysql.connect(unix_socket=self.socket, user="site", autocommit=True) as connection:
            cursor = connection.cursor()
            cursor.execute("CREATE DATABASE IF NOT EXISTS site CHARACTER SET utf8mb4")
            cursor.execute("USE site")
            for statement in filter(str.strip, script.split(";")):
                cursor.execute(statement)
            return list(cursor.fetchall())


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    with running_postgresql() as port:
        site = Site(tmp_path_factory.mktemp("template"), port, "postgres")
        for name, text in project.FILES.items():
            site.append(name, text)
        site.python(project.FILL)
        yield site


@pytest.fixture
def site(template):
    # The paths of pytest's own directories are too long for the raftnode's sockets.
    with tempfile.TemporaryDirectory(prefix="convert") as name:
        directory = Path(name)
        shutil.copytree(template.directory, directory, dirs_exist_ok=True)
        template.postgresql(f"CREATE DATABASE {directory.name} TEMPLATE postgres")
        yield Site(directory, template.port, directory.name)
        stop_raftnode(directory)


@pytest.fixture(scope="module")
def mariadb_template(tmp_path_factory):
    """Yield the project on MariaDB, and a script that restores the project's database."""
    with running_mariadb() as socket:
        site = MariaDBSite(tmp_path_factory.mktemp("template"), socket)
        for name, text in project.FILES.items():
            site.append(name, text)
        site.append("mysite/settings.py", project.MARIADB_SETTINGS.format(socket=socket))
        site.mariadb("CREATE DATABASE original CHARACTER SET utf8mb4")
        site.python(project.FILL)
        # Strict mode would reject the values of the generated column instead of ignoring them.
        script = ["SET foreign_key_checks = 0, sql_mode = ''"]
        for (table,) in site.mariadb("SHOW TABLES"):
            site.mariadb(f"CREATE TABLE original.{table} SELECT * FROM {table}")
            [(_, definition)] = site.mariadb(f"SHOW CREATE TABLE {table}")
            script += [definition, f"INSERT INTO {table} SELECT * FROM original.{table}"]
        yield site, ";".join(script)


@pytest.fixture
def mariadb_site(mariadb_template, tmp_path):
    """The same project, with MariaDB as its database."""
    template, restore_script = mariadb_template
    shutil.copytree(template.directory, tmp_path, dirs_exist_ok=True)
    template.mariadb("DROP DATABASE site")
    template.mariadb(restore_script)
    return MariaDBSite(tmp_path, template.socket)


@pytest.fixture
def sqlite_site(tmp_path):
    """The same project, with plain SQLite as its database."""
    site = Site(tmp_path, port=None, database="old.sqlite3")
    for name, text in project.FILES.items():
        site.append(name, text.replace("backends.postgresql", "backends.sqlite3"))
    site.python(project.FILL)
    return site
