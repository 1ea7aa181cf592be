"""A check that predicts a loss stops the site, but neither the raftnode nor the operator."""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import ROOT
from tests.support.harness.forked_python import run_python_text

pytestmark = pytest.mark.extended

SETTINGS = """
from pathlib import Path

BASE_DIR = Path(__file__).parent
SECRET_KEY = "key"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["shop", "raftdjango"]
DATABASES = {"default": {"ENGINE": "raftdjango.backends.sqlite3", "NAME": BASE_DIR / "db.sqlite3"}}
RAFTDJANGO = {"NODES": {f"n{n}": f"http://127.0.0.1:{n}" for n in (1, 2, 3)}, "SECRET": "s" * 32}
"""
MODELS = """
from django.db import models

class Invoice(models.Model):
    pdf = models.FileField()
"""
SECOND_DATABASE = 'DATABASES["old"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "old"}'
NODE_CHECKS = """
import django
django.setup()
from raftdjango.management.commands.raftnode import Command
Command().check(tags=Command.requires_system_checks)
"""


class Site:
    """A project with the README's settings."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / "shop").mkdir()
        (directory / "shop/__init__.py").touch()
        self.add(SETTINGS)

    def add(self, code: str, file: str = "mysettings.py") -> None:
        with (self.directory / file).open("a") as module:
            module.write(f"{code}\n")

    def run(self, *arguments: str) -> tuple[int, str]:
        variables = {"PYTHONPATH": str(ROOT), "DJANGO_SETTINGS_MODULE": "mysettings"}
        result = run_python_text([*arguments], cwd=self.directory, env=os.environ | variables)
        return result.returncode, result.stdout + result.stderr

    def check(self) -> tuple[int, str]:
        return self.run("-m", "django", "check")

    def serve(self, protocol: str) -> tuple[int, str]:
        return self.run("-c", f"import django.core.{protocol} as m; m.get_{protocol}_application()")


@pytest.fixture
def site() -> Iterator[Site]:
    # The paths of pytest's temporary directories are too long for the node's socket.
    with tempfile.TemporaryDirectory(prefix="site") as directory:
        yield Site(Path(directory))


def test_local_uploads_stop_the_site_until_the_advice_is_followed(site: Site) -> None:
    site.add(MODELS, "shop/models.py")
    for status, output in (site.serve("wsgi"), site.serve("asgi"), site.check()):
        assert status == 1
        assert "(raftdjango.W055) Files uploaded to shop.Invoice.pdf" in output
    assert site.run("-c", NODE_CHECKS) == (0, "")

    site.add(re.search(r"end them with: (.*?\))\.", output)[1])
    assert site.check()[0] == 0
    assert site.serve("wsgi") == (0, "")


def test_an_id_that_was_silenced_as_a_warning_stays_silenced(site: Site) -> None:
    site.add(MODELS, "shop/models.py")
    site.add('SILENCED_SYSTEM_CHECKS = ["raftdjango.W055"]')
    assert site.serve("wsgi") == (0, "")


def test_a_second_database_is_deliberate_only_beside_the_router(site: Site) -> None:
    site.add(SECOND_DATABASE)
    status, output = site.check()
    assert status == 1
    assert "(raftdjango.W104) DATABASES['old']" in output

    site.add('DATABASE_ROUTERS = ["raftdjango.routers.ReplicatedRouter"]')
    # Django's default cache would get a warning from `check --deploy`.
    assert site.check() == (0, "System check identified no issues (0 silenced).\n")


def test_files_may_stay_on_the_machine_that_has_their_rows(site: Site) -> None:
    site.add(MODELS, "shop/models.py")
    site.add('DATABASES["shared"] = DATABASES["default"]')
    site.add(SECOND_DATABASE.replace('["old"]', '["default"]'))
    site.add('DATABASE_ROUTERS = ["raftdjango.routers.ReplicatedRouter"]')
    assert site.check()[0] == 0


def test_an_error_about_the_node_stops_the_raftnode_but_not_the_operator(site: Site) -> None:
    site.add('RAFTDJANGO["HEARTBEAT_MS"] = 5000')
    status, output = site.run("-m", "django", "raftnode")
    assert status == 1
    assert output.startswith("SystemCheckError")

    _, output = site.run("-m", "django", "raftctl", "status", "--timeout=0.1")
    assert "(raftdjango.E008)" in output
    assert "SystemCheckError" not in output
    assert "raftnode" in output.partition("(raftdjango.E008)")[2]
