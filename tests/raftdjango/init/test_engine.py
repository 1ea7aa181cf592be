"""Projects whose `ENGINE` extends Django's SQLite backend, as django-prometheus's does."""

import io

import pytest

BACKEND = """\
from django.db.backends.sqlite3 import base, features

class Features(features.DatabaseFeatures):
    gis_enabled = {is_spatial}

class Counting:
    def get_connection_params(self):
        params = super().get_connection_params()
        params.pop("label", None)
        return params

class DatabaseWrapper(Counting, base.DatabaseWrapper):
    features_class = Features
"""
TABLE = "CREATE TABLE notes (id integer PRIMARY KEY, text); INSERT INTO notes VALUES (1, 'kept')"
RECEIVER = """\
from django.db import connection
from django.db.backends.signals import connection_created
def add_function(connection, **kwargs):
    connection.connection.create_function("shout", 1, str.upper)
connection_created.connect(add_function)
connection.close()
print(connection.cursor().execute("SELECT shout(text) FROM notes").fetchone()[0])
print(connection.settings_dict["ENGINE"], connection.settings_dict["OPTIONS"])
"""


class Terminal(io.StringIO):
    def isatty(self):
        return True


def use_engine(site, engine="mysite.counting", *, is_spatial=False, module="settings"):
    site.append(f"{engine.replace('.', '/')}/base.py", BACKEND.format(is_spatial=is_spatial))
    site.append(
        f"mysite/{module}.py",
        f'DATABASES["default"]["ENGINE"] = "{engine}"',
        'DATABASES["default"]["OPTIONS"] = {"timeout": 20, "label": "main"}',
    )


def test_file_is_adopted_in_place_and_keeps_the_standard_options(site):
    use_engine(site)
    site.sql(TABLE)
    output = site.init("--yes", "--no-cache", "--no-uploads")
    assert "mysite.settings uses the ENGINE mysite.counting, which extends" in output
    assert "defines: features_class, get_connection_params." in output
    assert "removed from OPTIONS: label." in output
    assert site.shell(RECEIVER) == "KEPT\nraftdjango.backends.sqlite3 {'timeout': 20}"
    assert "already set up" in site.plan()


@pytest.mark.parametrize("engine", ["mysite.counting", "metrics.backends.sqlite3"])
def test_user_can_keep_the_engine(site, monkeypatch, engine):
    use_engine(site, engine)
    site.sql(TABLE)
    monkeypatch.setattr("sys.stdin", Terminal("n\n"))
    output = site.rejection()
    assert f"uses the ENGINE {engine}" in output
    assert "Replace the engine? [Y/n]" in output
    assert "run init" not in output


def test_script_must_agree_to_replace_the_engine(site):
    use_engine(site)
    site.sql(TABLE)
    output = site.rejection("--dry-run")
    assert "uses the ENGINE mysite.counting" in output
    assert "Answer this question with --yes." in output
    assert "uses the ENGINE mysite.counting" in site.plan()


def test_engine_that_only_production_uses_is_named(site):
    site.add_module("production")
    use_engine(site, module="production")
    production = ["--domain=example.com", "--machines=192.0.2.1", "--backups=none", "--alerts=none"]
    output = site.plan("--no-uploads", *production)
    assert "mysite.production uses the ENGINE mysite.counting" in output
    assert '+DATABASES["default"].get("OPTIONS", {}).pop("label", None)' in output


def test_spatialite_is_rejected_only_if_it_is_used(site):
    use_engine(site, "geo.spatialite", is_spatial=True)
    assert "uses the ENGINE geo.spatialite" in site.plan()
    site.sql("CREATE TABLE geometry_columns (f_table_name)")
    assert "uses SpatiaLite" in site.rejection("--yes")


def test_encrypted_file_is_rejected(site):
    use_engine(site)
    (site.root / "db.sqlite3").write_bytes(bytes(range(256)))
    assert "is not a plain SQLite file" in site.rejection("--yes")


def test_remote_database_is_not_mistaken_for_a_missing_file(site):
    use_engine(site)
    site.add_settings('DATABASES["default"]["NAME"] = "libsql://localhost"')
    assert "is specified by a URI" in site.rejection("--yes")
