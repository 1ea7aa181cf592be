"""`configure_production()` computes settings that are safe on a server."""

import subprocess
import sys
from copy import deepcopy
from pathlib import Path

import django
import pytest
from aiosmtpd.controller import Controller
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings
from django.utils.module_loading import import_string

from raftdjango.integration.checks.production import check_email
from raftdjango.settings.missing_variables import REMOTE_SITE_OPTION
from raftdjango.utils.files.privacy import exposure_reason
from tests import ROOT
from tests.raftdjango.settings.projects import (
    ALL_FEATURES,
    SECURITY,
    SQLITE,
    configured,
    in_production,
    project,
)
from tests.support.harness.ports import free_ports

pytestmark = pytest.mark.extended

DATA = Path("/srv/shop/data")
WHITENOISE = "whitenoise.middleware.WhiteNoiseMiddleware"


@pytest.mark.parametrize("backups", ["/mnt/nas", "s3://bucket"])
def test_a_second_call_changes_nothing(backups):
    arguments = {"backups": backups, "mail": "smtp://user@host"}
    settings = in_production(configured(project(), **ALL_FEATURES), **arguments)
    assert in_production(configured(deepcopy(settings), **ALL_FEATURES), **arguments) == settings


def test_jobs_and_processes_are_added_to_the_deploy_setting():
    jobs = {"tidy": {"schedule": "0 4 * * *", "command": "true"}}
    settings = in_production(project(), jobs=jobs, processes={"a": "true"})
    deploy = in_production(settings, processes={"b": "true"})["RAFTDJANGO"]["DEPLOY"]
    assert deploy["JOBS"] == jobs
    assert list(deploy["PROCESSES"]) == ["a", "b"]


def test_development_values_do_not_reach_production(monkeypatch):
    monkeypatch.delenv("SECRET_KEY", raising=False)
    settings = in_production(project(ALLOWED_HOSTS=["*", "a.test"], SESSION_COOKIE_SECURE=False))
    assert settings["DEBUG"] is False
    assert settings["SECRET_KEY"] == ""
    assert settings["ALLOWED_HOSTS"] == ["www.example.com", "a.test"]
    assert settings["SESSION_COOKIE_SECURE"] is True


def test_the_secret_key_comes_from_our_variable_or_from_the_projects(monkeypatch):
    monkeypatch.setenv("SECRET_KEY", "generated")
    monkeypatch.setenv("DJANGO_SECRET_KEY", "own")
    assert in_production(project())["SECRET_KEY"] == "generated"
    assert in_production(project(SECRET_KEY="own"))["SECRET_KEY"] == "own"


@pytest.mark.parametrize(
    "command", [f"raftctl {REMOTE_SITE_OPTION}", "raftctl status", "runserver"]
)
def test_only_remote_commands_get_a_key_without_the_variable(monkeypatch, command):
    monkeypatch.delenv("SECRET_KEY", raising=False)
    monkeypatch.setattr("sys.argv", ["manage.py", *command.split()])
    key = in_production(project(SECRET_KEY="development"))["SECRET_KEY"]
    assert len(key) == (64 if REMOTE_SITE_OPTION in command else 0)


def test_the_projects_own_choices_stay():
    own = {
        "SECURE_SSL_REDIRECT": False,
        "SERVER_EMAIL": "robot@example.com",
        "STATIC_ROOT": "/code/public",
        "MEDIA_ROOT": "/mnt/media",
        "WAGTAILADMIN_BASE_URL": "https://cms.example.com",
        "EMAIL_BACKEND": "anymail.backends.mailgun.EmailBackend",
    }
    options = {"SECRET": "own", "CERT_FILE": "/own.pem", "ARCHIVE": "/own"}
    settings = in_production(project(**own, RAFTDJANGO=options), backups=None)
    assert own.items() <= settings.items()
    assert options.items() <= settings["RAFTDJANGO"].items()
    assert "KEY_FILE" not in settings["RAFTDJANGO"]


@pytest.mark.parametrize(
    ("arguments", "url"),
    [
        ({"domain": ["www.shop.test", "shop.test"]}, "https://www.shop.test"),
        ({"domain": ".shop.test", "balancer": "10.0.0.9"}, "https://shop.test"),
        ({"domain": "shop.test", "https": False}, "http://shop.test"),
    ],
)
def test_the_domain_replaces_wagtails_placeholder_url(arguments, url):
    settings = in_production(project(WAGTAILADMIN_BASE_URL="http://example.com"), **arguments)
    assert settings["WAGTAILADMIN_BASE_URL"] == url


@pytest.mark.parametrize("url", [None, "http://localhost:8000"])
def test_wagtail_gets_a_url_if_the_project_has_none_for_production(url):
    own = project(WAGTAILADMIN_BASE_URL=url, INSTALLED_APPS=["wagtail.admin"])
    assert in_production(own, domain="shop.test")["WAGTAILADMIN_BASE_URL"] == "https://shop.test"


def test_empty_senders_are_replaced():
    settings = in_production(project(DEFAULT_FROM_EMAIL=None, SERVER_EMAIL=""), domain="shop.test")
    assert settings["DEFAULT_FROM_EMAIL"] == settings["SERVER_EMAIL"] == "webmaster@shop.test"


def test_the_paths_are_the_ones_that_release_0_5_documented():
    settings = in_production(configured(project(), **ALL_FEATURES))
    names = [config["NAME"] for config in settings["DATABASES"].values()]
    assert names == [DATA / "db.sqlite3", DATA / "cache.sqlite3", DATA / "files.sqlite3"]
    expected = {
        "ARCHIVE": "/mnt/nas/archive",
        "BACKUPS": "/mnt/nas/backups",
    }
    assert expected.items() <= settings["RAFTDJANGO"].items()


@pytest.mark.parametrize("checkout", ["laptop", "releases/1/code"])
def test_data_paths_do_not_depend_on_the_location_of_the_checkout(tmp_path, checkout):
    root = tmp_path / checkout
    (root / "src").mkdir(parents=True)
    (root / "pyproject.toml").touch()
    settings = project(
        __file__=str(root / "src/production.py"),
        BASE_DIR=root / "src",
        DATABASES={
            "default": {"ENGINE": SQLITE, "NAME": root / "src/../var/db.sqlite3"},
            "queue": {"ENGINE": SQLITE, "NAME": "queue.db"},
            "legacy": {"ENGINE": "django.db.backends.mysql", "NAME": "legacy"},
        },
        MEDIA_ROOT=root,
        LOGGING={"handlers": {"file": {"filename": root / "logs/site.log"}}},
    )
    in_production(settings)
    names = [config["NAME"] for config in settings["DATABASES"].values()]
    assert names == [DATA / "db.sqlite3", f"{DATA}/queue.db", "legacy"]
    assert settings["MEDIA_ROOT"] == DATA / "media_root"
    assert settings["LOGGING"]["handlers"]["file"]["filename"] == DATA / "site.log"


def test_data_that_is_already_in_the_data_directory_stays():
    database = {"ENGINE": SQLITE, "NAME": DATA / "main/db.sqlite3"}
    settings = in_production(project(BASE_DIR=DATA.parent, DATABASES={"default": database}))
    assert settings["DATABASES"]["default"]["NAME"] == database["NAME"]


def test_two_files_never_get_the_same_path():
    settings = project()
    other = settings["DATABASES"]["other"] = {"ENGINE": SQLITE, "NAME": "/code/old/db.sqlite3"}
    with pytest.raises(ImproperlyConfigured, match="Give one of them another path"):
        in_production(dict(settings))
    other["NAME"] = DATA / "old.sqlite3"
    assert in_production(settings)["DATABASES"]["other"] == other


@pytest.mark.parametrize(
    ("address", "url"),
    [
        ("db1.internal", "https://db1.internal:7001"),
        ("10.0.0.1:9000", "https://10.0.0.1:9000"),
        ("fd00::1", "https://[fd00::1]:7001"),
        ("http://[fd00::1]:80/", "http://[fd00::1]:80"),
    ],
)
def test_addresses(address, url):
    options = in_production(project(), machines={"n1": address})["RAFTDJANGO"]
    assert options["NODES"] == {"n1": url}
    assert "CERT_FILE" not in options


def test_only_the_tls_files_that_exist_are_used(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("os.path.exists", lambda path: path == "/etc/shop/tls/ca.crt")
        options = in_production(project())["RAFTDJANGO"]
    assert options["CA_FILE"] == "/etc/shop/tls/ca.crt"
    assert "CERT_FILE" not in options


@pytest.mark.parametrize(
    "url",
    ["s3://b/site?region_name=a", "gs://b/site/?project_id=a", "azure://b/site?account_name=a"],
)
@pytest.mark.filterwarnings(
    "ignore:Please install grpcio-status", "ignore:datetime.datetime.utcnow"
)
def test_a_bucket_stays_private_beside_public_media(settings, url):
    settings.AWS_DEFAULT_ACL = "public-read"
    settings.AWS_S3_OBJECT_PARAMETERS = {"ACL": "public-read"}
    settings.GS_DEFAULT_ACL = "publicRead"
    computed = in_production(project(), backups=url)
    for key in ("ARCHIVE", "BACKUPS"):
        config = computed["STORAGES"][computed["RAFTDJANGO"][key]]
        storage = import_string(config["BACKEND"])(**config["OPTIONS"])
        assert storage.location == f"site/{key.lower()}"
        assert exposure_reason(storage) is None


def test_a_projects_own_storage_is_not_replaced_with_the_bucket():
    with pytest.raises(ImproperlyConfigured, match="already has that alias"):
        in_production(project(STORAGES={"archive": {}}), backups="s3://bucket")


def test_whitenoise_serves_local_static_files_if_there_is_no_proxy():
    middleware = in_production(project(), proxy=False)["MIDDLEWARE"]
    assert middleware[middleware.index(SECURITY) + 1] == WHITENOISE
    assert WHITENOISE not in in_production(project())["MIDDLEWARE"]
    with_cdn = project(STATIC_URL="https://cdn.test/")
    assert WHITENOISE not in in_production(with_cdn, proxy=False)["MIDDLEWARE"]


FAILING_SITE = """
import django, sys
from django.conf import settings
from raftdjango.settings.missing_variables import REMOTE_SITE_OPTION
from tests.raftdjango.settings.projects import in_production, project

own = project(INSTALLED_APPS=[], MIDDLEWARE=[], ROOT_URLCONF="__main__", **eval(sys.argv[1]))
if django.VERSION >= (6, 1):
    own["MAILERS"] = {"default": {"BACKEND": "django.core.mail.backends.console.EmailBackend"}}
settings.configure(**in_production(own, mail=sys.argv[2]) | {"SECRET_KEY": "a key"})
django.setup()

from django.test import Client
from django.urls import path

urlpatterns = [path("", lambda request: 1 / 0)]
headers = {"Host": "www.example.com", "X-Forwarded-Proto": "https"}
assert Client(raise_request_exception=False).get("/", headers=headers).status_code == 500
"""
CONSOLE = {"version": 1, "handlers": {"console": {"class": "logging.StreamHandler"}}}


@pytest.mark.parametrize(
    "logging",
    [
        {},
        {"version": 1},
        CONSOLE | {"root": {"handlers": ["console"]}},
        CONSOLE | {"loggers": {"": {"handlers": ["console"]}, "django": {"propagate": False}}},
    ],
    ids=["default", "disabled loggers", "own console", "no propagation"],
)
def test_an_exception_is_printed_once_and_emailed(logging):
    envelopes = []

    class Inbox:
        async def handle_DATA(self, server, session, envelope):
            envelopes.append((envelope.mail_from, envelope.rcpt_tos))
            return "250 OK"

    (port,) = free_ports(1)
    server = Controller(Inbox(), hostname="127.0.0.1", port=port, ready_timeout=60)
    server.start()
    try:
        arguments = [repr({"LOGGING": logging}), f"smtp://127.0.0.1:{port}"]
        command = [sys.executable, "-W", "error", "-c", FAILING_SITE, *arguments]
        result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    finally:
        server.stop()
    assert result.returncode == 0, result.stderr
    assert result.stderr.count("ZeroDivisionError") == 1
    if "loggers" not in logging:
        assert envelopes == [("webmaster@example.com", ["ops@example.com"])]


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("smtp://me%40example.com@host", (587, "me@example.com", True, False)),
        ("smtp://me@example.com@host:2525", (2525, "me@example.com", True, False)),
        ("smtp://me@host:465", (465, "me", False, True)),
        ("smtps://host", (465, "", False, True)),
        ("smtp://host:25", (25, "", False, False)),
    ],
)
def test_mail_urls_in_a_project_with_the_older_settings(url, expected):
    settings = in_production(project(EMAIL_TIMEOUT=5), mail=url)
    names = ("EMAIL_PORT", "EMAIL_HOST_USER", "EMAIL_USE_TLS", "EMAIL_USE_SSL")
    assert tuple(settings[name] for name in names) == expected
    assert settings["EMAIL_TIMEOUT"] == 5
    assert "MAILERS" not in settings


@pytest.mark.parametrize(("mail", "expected"), [(None, ["raftdjango.W049"]), ("smtp://host", [])])
def test_alerts_without_a_mail_server_are_reported(mail, expected):
    own = {"EMAIL_BACKEND": "django.core.mail.backends.smtp.EmailBackend"}
    if django.VERSION >= (6, 1):
        own = {
            "MAILERS": {"default": {"BACKEND": "django.core.mail.backends.console.EmailBackend"}}
        }
    computed = in_production(project(**own), mail=mail)
    names = [name for name in computed if name.startswith(("ADMINS", "EMAIL", "MAIL", "RAFT"))]
    with override_settings(**{name: computed[name] for name in names}):
        assert [message.id for message in check_email()] == expected


def test_huey_queue_moves_to_the_data_directory(tmp_path):
    def huey(data_dir=tmp_path, **options):
        settings = project(HUEY={"huey_class": "huey.SqliteHuey", **options})
        return in_production(settings, data_dir=data_dir)["HUEY"]

    assert huey() == {"huey_class": "huey.SqliteHuey", "filename": f"{tmp_path}/huey.db"}
    assert huey(connection={"filename": "/code/q"})["connection"] == {"filename": f"{tmp_path}/q"}
    assert huey(filename="/var/lib/q")["filename"] == "/var/lib/q"
    assert huey(data_dir=tmp_path / "only on the servers")["immediate"]
    assert "filename" not in huey(huey_class="huey.RedisHuey")
