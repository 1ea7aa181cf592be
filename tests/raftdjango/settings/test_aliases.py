"""Which entries of `DATABASES` follow a replicated database."""

from pathlib import Path
from unittest import mock

import environ
import pytest
from django import conf

from raftdjango.conf import ENGINE, READ_ONLY_ENGINE
from raftdjango.integration.checks.databases import check_aliases
from raftdjango.settings.aliases import Aliases, redirect
from tests.raftdjango.settings.projects import SQLITE, configured, in_production, project

FILE = Path("/code/db.sqlite3")
MOVED = Path("/srv/shop/data/db.sqlite3")
MIRROR = {"TEST": {"MIRROR": "default"}}
POSTGRESQL = {
    "ENGINE": "django.db.backends.postgresql",
    "NAME": "shop",
    "HOST": "db",
    "USER": "site",
    "PASSWORD": "hunter2",
}
MYSQL = POSTGRESQL | {"ENGINE": "django.db.backends.mysql"}
ORACLE = POSTGRESQL | {"ENGINE": "django.db.backends.oracle"}
OTHER_SCHEMA = {"OPTIONS": {"options": "-c search_path=archive"}}
from_url = environ.Env.db_url_config


def moved_from(default, **others):
    return configured(project(DATABASES={"default": default, **others}), database=FILE)


def loaded(settings):
    """Return `DATABASES` as it is after the app has loaded."""
    redirect(settings["DATABASES"], settings.get("FORMER_DATABASES"))
    return settings["DATABASES"]


def assert_follows(databases, alias, followed="default"):
    assert databases[alias]["ENGINE"] == READ_ONLY_ENGINE
    assert databases[alias]["NAME"] == databases[followed]["NAME"]
    assert databases[alias]["TEST"] == {"MIRROR": followed}
    assert databases[followed]["ENGINE"] == ENGINE


@pytest.mark.parametrize("is_defined_later", [False, True])
@pytest.mark.parametrize(
    ("default", "other"),
    [
        (POSTGRESQL, POSTGRESQL),
        (POSTGRESQL, POSTGRESQL | {"USER": "reader", "PORT": 5432}),
        (POSTGRESQL, POSTGRESQL | {"OPTIONS": {"options": "-c default_transaction_read_only=on"}}),
        (POSTGRESQL, POSTGRESQL | {"ENGINE": "django_prometheus.db.backends.postgresql"}),
        (POSTGRESQL, POSTGRESQL | MIRROR | {"HOST": "standby", "OPTIONS": {"pool": True}}),
        (POSTGRESQL, POSTGRESQL | {"NAME": "unrelated", "FOLLOWS": "default"}),
        (POSTGRESQL, {"FOLLOWS": "default"}),
        (MYSQL, MYSQL | {"PORT": "3306"}),
        (MYSQL, MYSQL | MIRROR | {"HOST": "standby"}),
        (from_url("postgres://a:b@localhost/shop"), from_url("pgsql://c@127.0.0.1:5432/shop")),
        (from_url("sqlite:////code/old.db"), {"ENGINE": SQLITE, "NAME": "file:/code/old.db"}),
    ],
)
def test_alias_of_a_replaced_database_follows(default, other, is_defined_later):
    if is_defined_later:
        settings = moved_from(default)
        settings["DATABASES"]["other"] = other
    else:
        settings = moved_from(default, other=other)
    assert not Aliases.of(settings).doubts()
    databases = loaded(settings)
    assert_follows(databases, "other")
    assert databases["other"]["OPTIONS"] == {}
    assert "hunter2" not in repr(settings)


def test_mirror_that_is_called_a_replica_follows_under_any_name():
    settings = moved_from(POSTGRESQL, replica1=POSTGRESQL | MIRROR | {"NAME": "copy"})
    assert_follows(loaded(settings), "replica1")


@pytest.mark.parametrize(
    ("default", "alias", "other"),
    [
        (POSTGRESQL, "other", POSTGRESQL | {"HOST": "standby"}),
        (POSTGRESQL, "other", POSTGRESQL | {"PORT": 6432}),
        (POSTGRESQL, "other", POSTGRESQL | OTHER_SCHEMA),
        (POSTGRESQL, "other", POSTGRESQL | MIRROR | {"NAME": "warehouse"}),
        (POSTGRESQL, "read_only", POSTGRESQL | {"NAME": "copy"}),
        (ORACLE, "other", ORACLE | {"USER": "archive"}),
    ],
)
def test_uncertain_alias_is_reported_until_the_advice_is_followed(default, alias, other):
    settings = moved_from(default, **{alias: other})
    (doubt,) = Aliases.of(settings).doubts()
    assert loaded(settings)[alias] == other

    for value in ('"default"', "None"):
        line = f'DATABASES["{alias}"]["FOLLOWS"] = {value}'
        assert line in doubt.hint
        settings = moved_from(default, **{alias: other})
        exec(line, settings)
        assert not Aliases.of(settings).doubts()
        expected = other["ENGINE"] if value == "None" else READ_ONLY_ENGINE
        assert loaded(settings)[alias]["ENGINE"] == expected


@pytest.mark.parametrize(
    "others",
    [
        {"other": POSTGRESQL | {"NAME": "warehouse"}},
        {"other": POSTGRESQL | {"FOLLOWS": None}},
        {"other": MYSQL},
        {"other": {"ENGINE": SQLITE, "NAME": "file:/code/db.sqlite3?mode=memory"}},
        {"other": {"ENGINE": ENGINE, "NAME": FILE, "RESERVED_FOR": "cache"}},
        {"replica": {"ENGINE": ENGINE, "NAME": "/code/own.sqlite3", **MIRROR}},
        {"crm": MYSQL, "crm_replica": MYSQL | {"HOST": "standby"}},
        {"crm": MYSQL, "replica": MYSQL | {"TEST": {"MIRROR": "crm"}}},
        {"other": {}},
    ],
)
def test_separate_database_is_left_alone(others):
    settings = moved_from(POSTGRESQL, **others)
    assert not Aliases.of(settings).doubts()
    assert loaded(settings).items() >= others.items()


@pytest.mark.parametrize("engine", [SQLITE, ENGINE])
@pytest.mark.parametrize(
    "name",
    [
        "my db",
        "./sub/../my db",
        "link",
        "{root}/my db",
        "file:my db?mode=ro",
        "file://{root}/my%20db?immutable=1",
        "file://localhost{root}/link",
    ],
)
def test_every_name_of_a_file_follows_without_configure(engine, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "sub").mkdir()
    (tmp_path / "link").symlink_to("my db")
    databases = {
        "default": POSTGRESQL,
        "ledger_ro": {"ENGINE": engine, "NAME": name.format(root=tmp_path)},
        "ledger": {"ENGINE": ENGINE, "NAME": tmp_path / "my db"},
    }
    assert_follows(loaded({"DATABASES": databases}), "ledger_ro", "ledger")


def test_shared_dictionary_stays_writable_as_default():
    shared = {"ENGINE": ENGINE, "NAME": FILE}
    assert_follows(loaded({"DATABASES": {"other": shared, "default": shared}}), "other")


@pytest.mark.parametrize("is_defined_later", [False, True])
@pytest.mark.parametrize("name", [FILE, f"file:{FILE}?mode=ro"])
def test_alias_follows_the_file_to_the_data_directory(name, is_defined_later):
    settings = project()
    if is_defined_later:
        in_production(settings)
    settings["DATABASES"]["other"] = {"ENGINE": SQLITE, "NAME": name}
    databases = loaded(settings if is_defined_later else in_production(settings))
    assert_follows(databases, "other")
    assert databases["other"]["NAME"] == MOVED


def test_later_lines_decide():
    settings = moved_from(POSTGRESQL, kept=POSTGRESQL, changed=POSTGRESQL)
    settings["DATABASES"]["changed"]["NAME"] = "warehouse"
    settings["DATABASES"]["copied"] = settings["DATABASES"]["default"] | {"HOST": "standby"}
    databases = loaded(in_production(settings))
    assert_follows(databases, "kept")
    assert_follows(databases, "copied")
    assert databases["changed"] == POSTGRESQL | {"NAME": "warehouse"}


def test_settings_that_stop_replicating_keep_their_aliases():
    settings = moved_from(POSTGRESQL, replica=POSTGRESQL, short={"FOLLOWS": "default"})
    settings["DATABASES"]["default"] = POSTGRESQL
    databases = loaded(settings)
    assert databases["replica"] == POSTGRESQL
    assert databases["short"] == POSTGRESQL | MIRROR


def test_references_are_followed_through_other_aliases():
    settings = moved_from(
        POSTGRESQL,
        third={"FOLLOWS": "second"},
        second=POSTGRESQL | {"HOST": "standby", "TEST": {"MIRROR": "first"}},
        first=POSTGRESQL,
        ping={"FOLLOWS": "pong"},
        pong={"FOLLOWS": "ping"},
    )
    assert Aliases.of(settings).followed == dict.fromkeys(["first", "second", "third"], "default")


@pytest.mark.parametrize(
    ("alias", "keys", "engine", "is_reported"),
    [
        ("legacy", {}, READ_ONLY_ENGINE, True),
        ("legacy", {"FOLLOWS": "default"}, READ_ONLY_ENGINE, False),
        ("legacy", {"FOLLOWS": None}, POSTGRESQL["ENGINE"], False),
        ("replica", {}, READ_ONLY_ENGINE, False),
    ],
)
def test_alias_that_may_be_meant_for_the_old_data_is_reported(alias, keys, engine, is_reported):
    databases = loaded(moved_from(POSTGRESQL, **{alias: POSTGRESQL | keys}))
    assert databases[alias]["ENGINE"] == engine
    with mock.patch.object(conf.settings, "DATABASES", databases):
        assert [message.id for message in check_aliases()] == ["raftdjango.W038"] * is_reported
