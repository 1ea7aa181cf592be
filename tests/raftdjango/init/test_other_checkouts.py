"""Tests of other checkouts of a project after `init` has replaced its database server.

Such a checkout must not silently start with an empty database.
"""

from pathlib import Path

import pytest

from tests.support.harness.forked_python import run_python_text

pytestmark = pytest.mark.cluster


def manage(*arguments):
    return run_python_text(["manage.py", *arguments], cwd=Path.cwd())


def test_migrate_stops_until_the_user_chooses_an_empty_database(site):
    site.add_settings(
        'INSTALLED_APPS = ["django.contrib.sessions"]',
        'DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "live"}}',
        "from raftdjango.settings import configure",
        'configure(globals(), database="db.sqlite3")',
    )
    assert manage("check").returncode == 0
    for _ in range(2):
        rejected = manage("migrate")
        assert rejected.returncode == 1
        assert "run 'manage.py migrate --skip-checks'" in rejected.stderr
    assert manage("migrate", "--skip-checks").returncode == 0
    assert manage("migrate").returncode == 0
