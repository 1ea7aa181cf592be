"""A machine whose releases are real, tiny Django projects."""

import json
import os
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager
from importlib.util import find_spec
from types import SimpleNamespace

from raftdjango import __version__
from raftdjango.hosting.deploy import release_analysis
from raftdjango.hosting.deploy.migration_plan import make_plan
from raftdjango.hosting.deploy.release_analysis import _read_sources
from raftdjango.hosting.deploy.remote import analysis, installed, project_process
from raftdjango.hosting.deploy.remote.system import StepFailed
from raftdjango.integration import migration_analysis
from raftdjango.ops.errors import OperationAborted
from tests import ROOT
from tests.support.harness.forked_python import run_python

MANAGE = """\
import os
from django.core.management import execute_from_command_line
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
print('{"noise": 1}')
execute_from_command_line()
"""
SETTINGS = """\
import os
DATA = os.environ["DATA"]
SECRET_KEY = "k" * 50
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
INSTALLED_APPS = {apps!r}
DATABASES = {{
    alias: {{"ENGINE": "django.db.backends.sqlite3", "NAME": f"{{DATA}}/{{alias}}.sqlite3"}}
    for alias in {aliases!r}
}}
"""
IMPORTS = "from django.db import migrations\nfrom django.db.migrations import *\nfrom django.db.models import *\n"


def migration(name, *operations, after=(), replaces=()):
    """Return the file of a migration. Migrations are named like "shop.0001"."""
    app, name = name.split(".")
    return {
        f"{app}/migrations/__init__.py": "",
        f"{app}/migrations/{name}.py": f"{IMPORTS}class Migration(migrations.Migration):\n"
        f"    dependencies = {[tuple(key.split('.')) for key in after]}\n"
        f"    replaces = {[tuple(key.split('.')) for key in replaces]}\n"
        f"    operations = [{', '.join(operations)}]\n",
    }


def model(label, *fields):
    app, name = label.split(".")
    return {f"{app}/models.py": f"{IMPORTS}class {name}(Model): {'; '.join(fields) or 'pass'}\n"}


def _sources_with_file_names():
    """Wrap the analysis's modules, so that coverage.py can tell which file each came from."""
    sources = {}
    for name, source in _read_sources().items():
        spec = find_spec(name.replace(release_analysis.SENT_NAME, migration_analysis.__name__))
        sources[name] = f"exec(compile({source!r}, {spec.origin!r}, 'exec'))"
    return sources


class TinySite:
    """A substitute for `Machine` that runs the remote functions as the current user."""

    node = "n1"

    def __init__(self, root, monkeypatch):
        self.root = root
        self.site = SimpleNamespace(
            name="shop",
            releases=root / "releases",
            records=root / "records",
            current_link=root / "current",
            env_file=root / "env",
            manage_script=root / "manage",
            raftnode_unit="raftnode",
            web_unit="web",
        )
        self.site.records.mkdir()
        self.process_count = 0
        self.running = None
        self._environments = {}
        monkeypatch.setattr(release_analysis, "_read_sources", _sources_with_file_names)
        monkeypatch.setattr(project_process, "_send", self._send)
        monkeypatch.setattr(analysis, "durable", SimpleNamespace(write_text=self._write))
        monkeypatch.setattr(
            installed,
            "find_code",
            lambda site, _: self.running and analysis.get_code(site, self.running),
        )

    def _write(self, path, text, mode):
        path.write_text(text)

    def _send(self, project, request):
        """Use a process for only one request, because a forked interpreter starts much faster."""
        script = project_process.read_script("project_script.py")
        command = ["python", "-c", script, "Ready.\n", *project.arguments]
        stdin = json.dumps(request).encode()
        return self._run(
            command, cwd=project.directory, environment=project.environment, stdin=stdin
        )

    def _run(self, command, *, cwd, environment, stdin=b""):
        self.process_count += 1
        options = {"cwd": cwd, "env": os.environ | environment}
        if environment["PYTHONPATH"] != str(ROOT):  # Another release needs a new interpreter.
            command = [sys.executable, *command[1:]]
            result = subprocess.run(command, input=stdin, capture_output=True, **options)
        else:
            result = run_python(command[1:], stdin=stdin, **options)
        result.stdout = result.stdout.decode()
        result.stderr = result.stderr.decode()
        return result

    def call(self, function, *args):
        try:
            return json.loads(json.dumps(function(self.site, *json.loads(json.dumps(args)))))
        except StepFailed as error:
            raise OperationAborted(str(error)) from None

    def directory(self, release):
        return self.site.releases / release / "it's #1"

    def build(
        self, files, *, aliases=("default",), settings="", library=ROOT, groups=None, version=None
    ):
        """Add a complete release, and return its id."""
        release = f"{len(self._environments):012x}"
        directory = self.directory(release)
        apps = sorted({name.partition("/")[0] for name in files})
        settings = SETTINGS.format(apps=apps, aliases=aliases) + settings
        for name, text in {**files, "manage.py": MANAGE, "settings.py": settings}.items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(text)
        os.utime(directory.parent, (0, len(self._environments)))
        self._environments[release] = {"DATA": str(self.root), "PYTHONPATH": str(library)}
        record = {
            "packages": f"raftdjango=={version or __version__}\n",
            "release": {"project_directory": directory.name},
            "files": {str(self.site.env_file): f'DATA="{self.root}"\nPYTHONPATH="{library}"\n'},
            "layout": {"databases": {alias: alias for alias in aliases}, "groups": groups or {}},
        }
        (self.site.records / f"{release}.json").write_text(json.dumps(record))
        return release

    def deploy(self, files, **options):
        self.running = self.build(files, **options)
        for alias in options.get("aliases", [None]):
            self.manage(self.running, "migrate", *([f"--database={alias}"] if alias else []))
        return self.running

    def delete(self, release):
        (self.site.records / f"{release}.json").unlink()

    def manage(self, release, *arguments):
        result = self._run(
            ["python", "manage.py", *arguments],
            cwd=self.directory(release),
            environment=self._environments[release],
        )
        assert result.returncode == 0, result.stderr
        return result.stdout + result.stderr

    @contextmanager
    def raftnode(self, release):
        with subprocess.Popen(
            [sys.executable, "manage.py", "raftnode"],
            cwd=self.directory(release),
            env={**os.environ, **self._environments[release]},
        ) as process:
            try:
                yield
            finally:
                process.terminate()

    def plan(self, release, migrate=("default",), **options):
        self.process_count = 0
        return make_plan(self, SimpleNamespace(migrate=list(migrate)), release, **options)

    def sql(self, statement, alias="default"):
        with closing(sqlite3.connect(self.root / f"{alias}.sqlite3")) as connection, connection:
            return connection.execute(statement).fetchall()
