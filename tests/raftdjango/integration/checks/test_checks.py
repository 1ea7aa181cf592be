"""The system checks report all mistakes in one run, each with its id and a remedy."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from django.core.checks import CheckMessage
from django.core.exceptions import ImproperlyConfigured
from django.db import models
from django.test import override_settings
from django.test.utils import isolate_apps

from raftdjango import conf
from raftdjango.integration.checks import local_state
from raftdjango.integration.checks.databases import (
    check_databases,
    check_models,
    check_unadopted_files,
)
from raftdjango.integration.checks.local_state import check_local_state
from raftdjango.integration.checks.middleware import check_middleware
from raftdjango.integration.checks.production import check_production
from raftdjango.integration.checks.security import (
    check_deployment,
    check_secret,
    check_secret_length,
)
from raftdjango.integration.checks.settings import check_directories, check_settings
from raftdjango.middleware import RetryMiddleware
from raftdjango.models import ReplicatedModel
from raftdjango.utils.files import permissions
from tests import ROOT
from tests.raftdjango.ops.databases import stock_database
from tests.support.harness.forked_python import run_python_text

DOCS = ROOT / "docs/ref/checks.md"
SOURCES = [
    *sorted((ROOT / "raftdjango/integration/checks").glob("*.py")),
    ROOT / "raftdjango/celery/checks.py",
    ROOT / "raftdjango/celery/django_tasks/backend.py",
]
LONG = "x" * 90
PEERS = {"n1": "http://10.0.0.1:7001", "n2": "http://10.0.0.2:7001", "n3": "http://10.0.0.3:7001"}

# The checks read the setting; no connection is made from it.
pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:Overriding setting DATABASES"),
]


def replicated(**options: Any) -> dict[str, Any]:
    """Return an entry of `DATABASES` for a replicated database."""
    return {"ENGINE": conf.ENGINE, "NAME": "/tmp/a.sqlite3", **options}


def found(
    raft: Any, databases: dict[str, Any] | None = None, *, deploy: bool = False
) -> dict[str, CheckMessage]:
    """Run the checks on these settings, and return the messages by id, such as "E001"."""
    databases = databases or {"default": replicated()}
    with override_settings(RAFTDJANGO=raft, DATABASES=databases):
        messages = [
            *check_settings(),
            *check_directories(),
            *check_databases(),
            *check_models(),
            *check_unadopted_files(),
            *check_secret(),
            *check_secret_length(),
            *(check_deployment() if deploy else []),
        ]
    return {str(message.id).removeprefix("raftdjango."): message for message in messages}


@pytest.fixture(autouse=True)
def no_node_id(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(conf.NODE_ID_VARIABLE, raising=False)


class TestSettings:
    @pytest.mark.parametrize(
        ("raft", "identity", "names"),
        [
            (["n1"], "E001", "dictionary"),
            ({"NODE": "n1"}, "E002", "NODES"),
            ({"ELECTION_TIMEOUT": 5}, "E002", "ELECTION_TIMEOUT_MS"),
            ({"NODES": ["http://10.0.0.1:7001"]}, "E003", "NODES"),
            ({"HEARTBEAT_MS": "150"}, "E003", "HEARTBEAT_MS"),
            ({"HEARTBEAT_MS": True}, "E003", "HEARTBEAT_MS"),
            ({"COMMIT_TIMEOUT_S": 0}, "E003", "COMMIT_TIMEOUT_S"),
            ({"COMMIT_TIMEOUT_S": -1}, "E003", "COMMIT_TIMEOUT_S"),
            ({"TRANSACTION_BYTES_MAX": 10}, "E003", "TRANSACTION_BYTES_MAX"),
            ({"SECRET_FALLBACKS": "old"}, "E003", "SECRET_FALLBACKS"),
            ({"DATA_DIR": 7}, "E003", "DATA_DIR"),
            ({"CA_FILE": "/no/such/file"}, "E003", "CA_FILE"),
            ({"DATA_DIR": ""}, "E003", "DATA_DIR"),
            ({"DEFAULT_CONSISTENCY": "strong"}, "E003", "DEFAULT_CONSISTENCY"),
            ({"NODE_ID": "a/b"}, "E003", "NODE_ID"),
            ({"NODE_ID": "n9", "NODES": {"n1": "http://127.0.0.1:7001"}}, "E004", "n9"),
            ({"NODES": {"n1": "10.0.0.1:7001"}}, "E005", "n1"),
            ({"NODES": {"n1": "http://10.0.0.1"}}, "E005", "no port"),
            ({"NODES": {"n1": "http://10.0.0.1:99999"}}, "E005", "n1"),
            ({"NODES": {"n1": "http://10.0.0.1:7001/raft"}}, "E005", "host and a port"),
            ({"NODES": {"n1": None}}, "E005", "n1"),
            ({"NODES": {"n1": "http://[::1]:1", "n 2": "http://[::1]:2"}}, "E005", "n 2"),
            ({"NODES": {"n1": "http://localhost:1", "n2": "http://LOCALHOST:1/"}}, "E006", "n2"),
            ({"LISTEN": "7001"}, "E007", "LISTEN"),
            ({"LISTEN": "0.0.0.0:port"}, "E007", "LISTEN"),
            ({"HEARTBEAT_MS": 500, "ELECTION_TIMEOUT_MS": 500}, "E008", "HEARTBEAT_MS"),
            ({"HEARTBEAT_MS": 200, "ELECTION_TIMEOUT_MS": 500}, "W001", "ELECTION_TIMEOUT_MS"),
            ({"COMMIT_TIMEOUT_S": 1}, "W002", "COMMIT_TIMEOUT_S"),
            (
                {"NODES": PEERS | {"n2": "http://localhost:7001"}, "SECRET": LONG},
                "W004",
                "for n2 (http://localhost:7001)",
            ),
            ({"DATA_DIR": __file__}, "E014", "DATA_DIR"),
            ({"NODES": PEERS}, "E041", "SECRET"),
            ({"LISTEN": "0.0.0.0:7001"}, "E041", "LISTEN"),
            ({"SECRET": "x" * 15}, "W046", "SECRET"),
            ({"NODES": PEERS, "SECRET": "é"}, "W046", "shorter than 16 bytes"),
            ({"SECRET": "s" * 16, "SECRET_FALLBACKS": ["x"]}, "W046", "SECRET_FALLBACKS"),
        ],
    )
    def test_mistake_is_named_with_a_remedy(self, raft: Any, identity: str, names: str) -> None:
        messages = found(raft)
        assert list(messages) == [identity]
        assert names in f"{messages[identity].msg} {messages[identity].hint}"
        assert messages[identity].hint

    @pytest.mark.parametrize(
        "raft",
        [
            None,
            {},
            {"NODE_ID": "n2", "NODES": PEERS, "SECRET": "s" * 32, "DATA_DIR": "/var/lib/raft"},
            {"LISTEN": "[::1]:7001", "SECRET": "", "SECRET_FALLBACKS": ("s" * 16,)},
            {"NODES": {"n1": "http://localhost:7001", "n2": "http://127.0.0.2:7001"}},
            {"COMMIT_TIMEOUT_S": 4.5, "DATA_DIR": Path("relative")},
        ],
    )
    def test_good_settings_are_silent(self, raft: Any) -> None:
        assert found(raft) == {}

    def test_node_id_comes_from_the_environment(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv(conf.NODE_ID_VARIABLE, "n7")
        raft = {"NODES": PEERS, "SECRET": "s" * 32}
        assert "n7" in found(raft)["E004"].msg

    def test_all_mistakes_are_reported_at_once(self) -> None:
        raft = {
            "NODE_ID": "n9",
            "NODES": {**PEERS, "n4": "ftp://10.0.0.4:7001"},
            "LISTEN": "7001",
            "HEARTBEAT": 5,
            "HEARTBEAT_MS": 2000,
            "COMMIT_TIMEOUT_S": "soon",
            "SECRET_FALLBACKS": ["x"],
            "DATA_DIR": __file__,
        }
        expected = {"E002", "E003", "E004", "E005", "E007", "E008", "E014", "E041", "W046"}
        assert set(found(raft)) == expected

    def test_secrets_are_never_shown(self) -> None:
        messages = found({"SECRET": ["hunter2"], "SECRET_FALLBACKS": {"hunter2"}})
        assert list(messages) == ["E003"]
        assert "hunter2" not in f"{messages['E003'].msg}{messages['E003'].hint}"

    def test_every_setting_has_a_validator_and_vice_versa(self) -> None:
        from raftdjango.integration.checks.validators import VALIDATORS

        assert set(VALIDATORS) == set(conf.KEYS)

    def test_defaults_pass_their_validators(self) -> None:
        from raftdjango.integration.checks.validators import VALIDATORS

        defaults = {key: getattr(conf.Settings(), key.lower()) for key in VALIDATORS}
        assert [key for key, (good, _) in VALIDATORS.items() if not good(defaults[key])] == []

    def test_rest_framework_need_not_be_an_installed_app(self, settings: Any) -> None:
        settings.INSTALLED_APPS = [a for a in settings.INSTALLED_APPS if a != "rest_framework"]
        assert list(found({})) == []


class TestDatabases:
    @pytest.mark.parametrize(
        ("databases", "identity", "names"),
        [
            ({"default": replicated(NAME="")}, "E021", "NAME"),
            ({"default": {"ENGINE": conf.ENGINE}}, "E021", "NAME"),
            ({"default": replicated(NAME=":memory:")}, "E022", ":memory:"),
            ({"default": replicated(NAME="file:x?mode=memory")}, "E022", "file:x"),
            ({"default": replicated(), "b": replicated()}, "E023", "'b'"),
            (
                {
                    "default": replicated(),
                    "b": replicated(NAME="b", OPTIONS={"raft": {"group": "default"}}),
                },
                "E013",
                "'b'",
            ),
            ({"default": replicated(NAME="/nowhere/at/all/a.db")}, "W021", "/nowhere/at/all."),
            ({"default": replicated(OPTIONS={"raft": {"group": "a/b"}})}, "E015", "a/b"),
            ({"default": replicated(OPTIONS={"raft": {"groups": "a"}})}, "E017", "groups"),
            ({"default": replicated(OPTIONS={"raft": "a"})}, "E017", "dictionary"),
            (
                {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "a"}},
                "W003",
                conf.ENGINE,
            ),
        ],
    )
    def test_mistake_is_named(self, databases: Any, identity: str, names: str) -> None:
        messages = found({}, databases)
        assert list(messages) == [identity]
        assert names in f"{messages[identity].msg} {messages[identity].hint}"

    @pytest.mark.parametrize("database", [{"ENGINE": conf.ENGINE}, replicated(NAME="")])
    def test_missing_name_raises_even_if_checks_are_skipped(self, database: Any) -> None:
        with override_settings(RAFTDJANGO={}, DATABASES={"default": database}):
            for ask in (conf.get_settings, lambda: conf.database_path("default")):
                with pytest.raises(ImproperlyConfigured, match=r"DATABASES\['default'\]\['NAME'\]"):
                    ask()

    @isolate_apps("tests.raftdjango.integration.checks")
    def test_foreign_key_across_databases_is_reported(self, settings: Any) -> None:
        class Local(models.Model):
            class Meta:
                app_label = "checks"

        class Order(ReplicatedModel):
            local = models.ForeignKey(Local, on_delete=models.CASCADE)
            loose = models.ForeignKey(
                Local, on_delete=models.DO_NOTHING, db_constraint=False, related_name="+"
            )
            many = models.ManyToManyField(Local, related_name="+")

            class Meta:
                app_label = "checks"

        settings.DATABASE_ROUTERS = ["raftdjango.routers.ReplicatedRouter"]
        plain = {"ENGINE": "django.db.backends.sqlite3", "NAME": "plain"}
        with override_settings(DATABASES={"default": plain, "shared": replicated()}):
            messages = self.messages_about([Local, Order, Order.many.through])
        assert {m.id for m in messages} == {"raftdjango.E024"}
        assert {str(m.msg).split()[0] for m in messages} == {
            "checks.Order.local",
            "checks.Order_many.local",
        }

    @isolate_apps("tests.raftdjango.integration.checks")
    def test_a_replicated_model_needs_its_router(self) -> None:
        class Flag(ReplicatedModel):
            class Meta:
                app_label = "checks"

        plain = {"ENGINE": "django.db.backends.sqlite3", "NAME": "plain"}
        with override_settings(DATABASES={"default": plain, "shared": replicated()}):
            (message,) = self.messages_about([Flag])
            assert message.id == "raftdjango.W034"
            with override_settings(DATABASE_ROUTERS=re.findall(r"'(\S+)'", message.hint)):
                assert self.messages_about([Flag]) == []

    @isolate_apps("tests.raftdjango.integration.checks")
    def test_raftdjango_table_prefix_is_reserved(self) -> None:
        class Mine(models.Model):
            class Meta:
                app_label = "checks"
                db_table = "raftdjango_mine"

        with override_settings(DATABASES={"default": replicated()}):
            assert [m.id for m in self.messages_about([Mine])] == ["raftdjango.E025"]

    @isolate_apps("tests.raftdjango.integration.checks")
    def test_geodjango_needs_another_database(self, settings: Any) -> None:
        class PointField(models.Field):  # GeoDjango's field cannot be imported without GDAL.
            geom_type = "POINT"

        class Shop(models.Model):
            place = PointField()

            class Meta:
                app_label = "checks"

        class OnlyWithGis(models.Model):
            place = PointField()

            class Meta:
                app_label = "checks"
                required_db_features = ["gis_enabled"]

        with override_settings(DATABASES={"default": replicated()}):
            (message,) = self.messages_about([Shop, OnlyWithGis])
        assert (message.id, message.obj) == ("raftdjango.E036", Shop.place.field)
        settings.DATABASE_ROUTERS = ["raftdjango.routers.ReplicatedRouter"]
        plain = {"ENGINE": "django.contrib.gis.db.backends.spatialite", "NAME": "plain"}
        with override_settings(DATABASES={"default": plain, "shared": replicated()}):
            assert self.messages_about([Shop]) == []

    @pytest.mark.parametrize(
        ("version", "ids"),
        [
            ((3, 33, 0), ["raftdjango.E035"]),
            ((3, 34, 0), []),
            ((3, 34, 1), []),
            ((3, 35, 0), ["raftdjango.W040"]),
            ((3, 37, 1), ["raftdjango.W040"]),
            ((3, 37, 2), []),
        ],
    )
    def test_an_old_sqlite_is_named(self, monkeypatch: Any, version: Any, ids: list[str]) -> None:
        monkeypatch.setattr("sqlite3.sqlite_version_info", version)
        with override_settings(DATABASES={"default": replicated()}):
            assert [m.id for m in self.messages_about([])] == ids

    def test_reset_db_setting_is_reported(self, settings: Any) -> None:
        settings.DJANGO_EXTENSIONS_RESET_DB_SQLITE_ENGINES = [conf.ENGINE]
        with override_settings(DATABASES={"default": replicated()}):
            assert [m.id for m in self.messages_about([])] == ["raftdjango.W035"]

    @staticmethod
    def messages_about(shown: list[Any]) -> list[CheckMessage]:
        with mock.patch(
            "raftdjango.integration.checks.databases.apps.get_models", return_value=shown
        ):
            return [*check_databases(), *check_models()]


class TestDeployment:
    @pytest.mark.parametrize(
        ("raft", "expected"),
        [
            ({"NODES": PEERS, "SECRET": "s" * 32}, set()),
            (
                {
                    "NODES": {k: v.replace("http:", "https:") for k, v in PEERS.items()},
                    "SECRET": "s" * 32,
                },
                set(),
            ),
            ({"NODES": {"n1": "https://a:1", "n2": "https://b:1"}, "SECRET": "s" * 32}, {"W042"}),
            ({"NODES": {"n1": "https://a:1"}, "SECRET": "short"}, {"W045", "W046"}),
        ],
    )
    def test_deploy_checks_warn_of_risky_settings(self, raft: Any, expected: set[str]) -> None:
        assert set(found(raft, deploy=True)) == expected

    @pytest.mark.parametrize(
        ("raft", "middleware", "expected"),
        [
            ({}, [], "W051 W052 W053"),
            ({"NODES": PEERS}, [], "W051 W052 W053 W054"),
            ({"NODES": PEERS, "ARCHIVE": "/a"}, ["ClusterErrorMiddleware"], "W052 W054"),
            ({"NODES": PEERS, "MONITORING_TOKEN": "t"}, ["ReadYourWritesMiddleware"], "W051 W053"),
        ],
    )
    def test_production_checks_warn_of_missing_steps(
        self, raft: Any, middleware: list[str], expected: str, settings: Any
    ) -> None:
        settings.MIDDLEWARE = [f"raftdjango.middleware.{name}" for name in middleware]
        with override_settings(RAFTDJANGO=raft):
            assert " ".join(str(message.id)[-4:] for message in check_production()) == expected

    @pytest.mark.parametrize(
        ("backend", "fails"),
        [("FileSystemStorage", True), ("InMemoryStorage", False), ("Missing", False)],
    )
    def test_uploads_on_a_local_file_system_are_an_error(
        self, backend: str, fails: bool, settings: Any
    ) -> None:
        settings.STORAGES = {"default": {"BACKEND": f"django.core.files.storage.{backend}"}}
        with isolate_apps("raftdjango") as apps, mock.patch.object(local_state, "apps", apps):

            class Invoice(models.Model):
                pdf = models.FileField()

                class Meta:
                    app_label = "raftdjango"

            with override_settings(
                RAFTDJANGO={"NODES": PEERS}, DATABASES={"default": replicated()}
            ):
                errors = [item.msg for item in check_local_state() if item.is_serious()]
        assert ("Files uploaded to raftdjango.Invoice.pdf are" in "".join(errors)) == fails

    @pytest.mark.parametrize(
        ("raft", "is_error"),
        [
            ({"NODES": PEERS, "SECRET": "short"}, True),
            ({"NODES": PEERS, "SECRET": "short", "SECRET_FALLBACKS": [LONG]}, False),
            ({"NODES": PEERS, "SECRET": LONG, "SECRET_FALLBACKS": ["short"]}, False),
            ({"SECRET": "short"}, False),
        ],
    )
    def test_a_short_secret_stops_no_step_of_its_rotation(self, raft: Any, is_error: bool) -> None:
        assert found(raft)["W046"].is_serious() == is_error

    def test_secret_equal_to_secret_key_gets_a_warning(self, settings: Any) -> None:
        settings.SECRET_KEY = "k" * 40
        assert "W044" in found({"SECRET": "k" * 40}, deploy=True)


def test_write_protected_database_gets_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The permissions are faked, because tests may run as root, which can access every file."""
    path = tmp_path / "a.sqlite3"
    path.touch()
    monkeypatch.setattr(permissions, "_has_access", lambda checked, mode: checked != path)
    messages = found({}, {"default": replicated(NAME=path)})
    assert list(messages) == ["W022"]
    assert f"{path} is write-protected" in messages["W022"].msg


def test_existing_database_gets_a_warning_that_suggests_adopt(tmp_path: Path) -> None:
    path = stock_database(tmp_path / "db.sqlite3")
    message = found({}, {"default": replicated(NAME=path)})["W023"]
    assert "contains tables (shop_code, shop_item) but does not belong to a cluster." in message.msg
    assert "manage.py raftctl adopt' to import it into the cluster. The original" in str(
        message.hint
    )
    path.write_bytes(b"no database")
    assert not found({}, {"default": replicated(NAME=path)})


def test_advice_to_adopt_includes_the_uploads(tmp_path: Path, settings) -> None:
    settings.MEDIA_ROOT = tmp_path
    databases = {"default": replicated(NAME=stock_database(tmp_path / "db.sqlite3"))}
    assert "raftfiles" not in found({}, databases)["W023"].hint
    databases["files"] = replicated(NAME=tmp_path / "files.sqlite3", RESERVED_FOR="files")
    assert "raftfiles import" in found({}, databases)["W023"].hint


def test_every_id_is_documented_and_no_other() -> None:
    used = set(re.findall(r'"raftdjango\.([EW]\d{3})"', "".join(p.read_text() for p in SOURCES)))
    calls = r'\b(?:error|warning|report|Rule)\(\s*"([EW]\d{3})"'
    used |= set(re.findall(calls, "".join(p.read_text() for p in SOURCES)))
    assert len(used) > 20
    documented = re.findall(r"^\| `raftdjango\.([EW]\d{3})` \|", DOCS.read_text(), re.MULTILINE)
    assert sorted(documented) == sorted(used)


@pytest.mark.parametrize("arguments", [["check"], ["check", "--database", "default"]])
def test_check_reports_bad_settings_without_a_traceback(
    tmp_path: Path, arguments: list[str]
) -> None:
    """`conf` raises on such settings, and `manage.py check` must still report them."""
    (tmp_path / "bad_settings.py").write_text(
        "from tests.settings import *\n"
        "RAFTDJANGO = {'NODES': {'n2': 'nowhere'}, 'COLOUR': 'red', 'HEARTBEAT_MS': 'often'}\n"
    )
    done = run_python_text(["-m", "django", *arguments, "--settings=bad_settings"], cwd=tmp_path)
    assert done.returncode == 1
    assert "Traceback" not in done.stderr
    for identity in ("E002", "E003", "E004", "E005"):
        assert f"raftdjango.{identity}" in done.stderr


SESSIONS = "django.contrib.sessions.middleware.SessionMiddleware"
SECURITY = "django.middleware.security.SecurityMiddleware"
CSRF = "django.middleware.csrf.CsrfViewMiddleware"
RETRY = "raftdjango.middleware.RetryMiddleware"
FIRST = "raftdjango.middleware.ReadYourWritesMiddleware"
OWN = f"{__name__}.CustomRetryMiddleware"


class CustomRetryMiddleware(RetryMiddleware):
    attempts = 50


class TestMiddleware:
    @pytest.mark.parametrize(
        ("order", "identities"),
        [
            ([], []),
            ([SESSIONS], []),
            ([FIRST, SESSIONS, RETRY], []),
            ([SECURITY, FIRST, SESSIONS, OWN], []),
            ([SECURITY, CSRF, FIRST], []),
            ([RETRY, SESSIONS], ["W061"]),
            ([OWN, "gone.Middleware"], ["W061"]),
            (["gone.Middleware", RETRY], []),
            ([SESSIONS, FIRST], ["W062"]),
            ([RETRY, SESSIONS, FIRST], ["W061", "W062"]),
        ],
    )
    def test_the_order_of_middleware_is_checked(
        self, order: list[str], identities: list[str]
    ) -> None:
        with override_settings(MIDDLEWARE=order):
            messages = check_middleware()
        assert [message.id for message in messages] == [f"raftdjango.{i}" for i in identities]
        assert all(message.hint for message in messages)

    def test_session_based_csrf_before_read_your_writes_gets_a_warning(self) -> None:
        with override_settings(MIDDLEWARE=[CSRF, FIRST], CSRF_USE_SESSIONS=True):
            (message,) = check_middleware()
        assert CSRF in message.msg
