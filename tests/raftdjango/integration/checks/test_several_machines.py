"""The checks report anything that depends on a single machine."""

import os
import re
from types import SimpleNamespace

import celery
import pytest
from django.core.cache.backends.locmem import LocMemCache

from raftdjango.conf import ENGINE
from raftdjango.integration.checks import local_state, servers
from raftdjango.integration.checks.local_state import check_local_state
from raftdjango.integration.checks.servers import check_servers
from raftdjango.integration.checks.task_queues import check_task_queues
from raftdjango.settings import configure
from tests import ROOT
from tests.support.harness.forked_python import run_python_text

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:Overriding setting DATABASES"),
]

SESSIONS = "django.contrib.sessions.backends"
FILES = {"BACKEND": "django.core.files.storage.FileSystemStorage"}
SQLITE = "django.db.backends.sqlite3"


class CustomCache(LocMemCache):
    pass


def cache(backend, location=""):
    path = f"django.core.cache.backends.{backend}"
    return {"CACHES": {"default": {"BACKEND": path, "LOCATION": location}}}


def layer(backend="channels_redis.core.RedisChannelLayer", **config):
    return {"CHANNEL_LAYERS": {"default": {"BACKEND": backend, "CONFIG": config}}}


def sessions(name):
    return {"SESSION_ENGINE": f"{SESSIONS}.{name}"}


def site(**overrides):
    return {
        "RAFTDJANGO": {"NODES": {f"n{n}": f"https://10.0.0.{n}:7001" for n in (1, 2, 3)}},
        "DATABASES": {"default": {"ENGINE": ENGINE, "NAME": "/srv/db.sqlite3"}},
        "STORAGES": {"default": FILES, "staticfiles": FILES},
        "MEDIA_ROOT": "",
        "CELERY_BROKER_URL": None,
        "CELERY_TASK_ALWAYS_EAGER": False,
        "CELERY_BEAT_SCHEDULER": "raftdjango.celery.Scheduler",
        **cache("dummy.DummyCache"),
        **overrides,
    }


@pytest.fixture
def check(settings, monkeypatch):
    monkeypatch.setattr(local_state, "local_file_fields", list)
    monkeypatch.setattr(
        celery, "current_app", celery.Celery("default", set_as_current=False, fixups=[])
    )

    def run(values):
        for name in values.keys() - {"INSTALLED_APPS"}:
            setattr(settings, name, values[name])
        return [*check_local_state(), *check_servers(), *check_task_queues()]

    return run


def ids(messages):
    return " ".join(message.id.removeprefix("raftdjango.") for message in messages)


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        (cache("locmem.LocMemCache"), "W101"),
        ({"CACHES": {"default": {"BACKEND": f"{__name__}.CustomCache"}}}, "W101"),
        (cache("locmem.LocMemCache") | sessions("cached_db"), "W101 W102"),
        (cache("filebased.FileBasedCache") | sessions("cache"), "W101 W102"),
        (cache("redis.RedisCache", "redis://:hunter2@localhost") | sessions("cache"), "W102 W107"),
        (cache("redis.RedisCache", "unix:///run/redis?password=hunter2"), "W107"),
        (cache("memcached.PyMemcacheCache", ["127.0.0.1:11211"]), "W107"),
        (layer("channels.layers.InMemoryChannelLayer"), "W103"),
        (layer(), "W107"),
        (layer(hosts=[("localhost", 6379)]), "W107"),
        ({"MEDIA_ROOT": "/srv/media"}, "W105"),
        ({"CELERY_BROKER_URL": "amqp://me:hunter2@[::1]//"}, "W107"),
        ({"CELERY_RESULT_BACKEND": "redis://"}, "W107"),
        ({"CELERY_RESULT_BACKEND": "db+sqlite:///results.db"}, "W109"),
        ({"CELERY_BROKER_URL": "filesystem://"}, "W109"),
        ({"CELERY_BEAT_SCHEDULER": "django_celery_beat.schedulers:DatabaseScheduler"}, "W110"),
        ({"CELERY_BEAT_SCHEDULER": None, "CELERY_BEAT_SCHEDULE": {"daily": {}}}, "W110"),
    ],
)
def test_argument_in_the_hint_resolves_the_message(check, overrides, expected):
    values = site(INSTALLED_APPS=[], **overrides)
    assert not check(values | {"RAFTDJANGO": {}})
    messages = check(values)
    assert ids(messages) == expected
    assert "hunter2" not in repr(messages)
    (argument,) = {re.match(r"Pass (\w+)=True to configure\(", item.hint)[1] for item in messages}
    configure(values, **{argument: True})
    assert not check(values)


@pytest.mark.parametrize(
    ("setting", "before", "after", "expected"),
    [
        (
            "CACHES",
            {"BACKEND": "diskcache.DjangoCache"},
            {"BACKEND": "raftdjango.cache.ReplicatedCache"},
            "W101",
        ),
        ("DATABASES", {"ENGINE": SQLITE}, {"ENGINE": ENGINE}, "W104"),
        ("DATABASES", {"ENGINE": SQLITE}, {"ENGINE": SQLITE, "NAME": "file:a?mode=ro"}, "W104"),
        (
            "STORAGES",
            FILES | {"OPTIONS": {"location": "/a"}},
            {"BACKEND": "raftdjango.storage.ReplicatedStorage"},
            "W105",
        ),
        ("HAYSTACK_CONNECTIONS", {"PATH": "/index"}, {"URL": "http://search.test"}, "W106"),
        ("RQ_QUEUES", {"HOST": "localhost"}, None, "W107"),
    ],
)
def test_entry_that_configure_does_not_replace(check, setting, before, after, expected):
    entries = site().get(setting, {})
    messages = check(site(**{setting: entries | {"other": before}}))
    assert ids(messages) == expected
    assert f"{setting}['other']" in messages[0].msg
    assert messages[0].is_serious() == (expected != "W105")
    assert not check({setting: entries | {"other": after}})


@pytest.mark.parametrize(
    "overrides",
    [
        cache("redis.RedisCache", "redis://:hunter2@cache.test") | sessions("cache"),
        cache("memcached.PyMemcacheCache", "localhost.example.com:11211"),
        layer(hosts=[{"address": "rediss://:hunter2@cache.test"}]),
        {"CELERY_BROKER_URL": ["redis://:hunter2@a.test", "redis://b.test"]},
        layer() | {"RAFTDJANGO": {"NODES": {"n1": "http://[::1]:1", "n2": "http://[::1]:2"}}},
    ],
)
def test_a_server_that_all_nodes_share_is_accepted(check, overrides):
    assert not check(site(**overrides))


@pytest.mark.parametrize(
    ("overrides", "is_error"),
    [
        (cache("locmem.LocMemCache"), False),
        ({"MEDIA_ROOT": "/srv/media"}, False),
        ({"CELERY_BEAT_SCHEDULER": "redbeat.RedBeatScheduler"}, False),
        (cache("filebased.FileBasedCache"), True),
        (cache("redis.RedisCache", "redis://localhost"), True),
        (sessions("file"), True),
        (layer("channels.layers.InMemoryChannelLayer"), True),
        ({"CELERY_BROKER_URL": "filesystem://"}, True),
    ],
)
def test_only_a_guess_is_a_warning(check, overrides, is_error):
    (message,) = check(site(**overrides))
    assert message.is_serious() == is_error


def test_file_sessions(check):
    (message,) = check(site(**sessions("file")))
    assert not check({"SESSION_ENGINE": message.hint.split("'")[1]})


def test_options_of_the_celery_app_are_used(check, monkeypatch):
    app = celery.Celery("mysite", set_as_current=False, fixups=[])
    monkeypatch.setattr(celery, "current_app", app)
    app.conf.beat_scheduler = "raftdjango.celery:Scheduler"
    (message,) = check(site())
    assert "broker_url uses RabbitMQ on localhost" in message.msg
    app.conf.broker_url = "redis://cache.test"
    assert not check({})
    app.conf.broker_url = "redis://localhost"
    app.conf.task_always_eager = True
    assert not check({})


UNSAFE_SITE = """
from pathlib import Path
import django
from raftdjango.settings import configure, configure_production

BASE_DIR = Path(__file__).parent
INSTALLED_APPS = ["django.contrib.sessions", "django.contrib.staticfiles"]
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "db.sqlite3"}}
STATIC_URL = "static/"
MEDIA_ROOT = BASE_DIR / "media"
SESSION_ENGINE = "django.contrib.sessions.backends.cached_db"
CHANNEL_LAYERS = {"default": {"BACKEND": "channels.layers.InMemoryChannelLayer"}}
CELERY_BROKER_URL = "redis://"
if django.VERSION >= (6, 1):
    MAILERS = {"default": {"BACKEND": "django.core.mail.backends.locmem.EmailBackend"}}
else:
    EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"

configure(globals(), %s)
configure_production(
    globals(),
    name="mysite",
    domain="example.com",
    machines={"n1": "127.0.0.1", "n2": "127.0.0.2", "n3": "127.0.0.3"},
    data_dir=BASE_DIR.parent,
    %s
)
# The deploy creates these files. The checks require only that they exist.
RAFTDJANGO |= {"CA_FILE": __file__, "CERT_FILE": __file__, "KEY_FILE": __file__}
"""
CELERY_APP = """
from celery import Celery
app = Celery("mysite")
app.config_from_object("django.conf:settings", namespace="CELERY")
"""


def test_settings_helpers_resolve_every_message(tmp_path_factory):
    directory = tmp_path_factory.mktemp("site")  # The path must be short enough for a socket.
    for name in ("mysite", "archive", "backups"):
        (directory / name).mkdir()
    (directory / "mysite/__init__.py").write_text(CELERY_APP)

    def run(features, production, secret_key):
        (directory / "mysite/settings.py").write_text(UNSAFE_SITE % (features, production))
        variables = {
            "PYTHONPATH": str(ROOT),
            "RAFTDJANGO_SECRET": "s" * 32,
            "MONITORING_TOKEN": "t" * 32,
        }
        result = run_python_text(
            ["-m", "django", "check", "--deploy", "--settings=mysite.settings"],
            cwd=directory,
            env={**os.environ, **variables, "SECRET_KEY": secret_key},
        )
        assert "Traceback" not in result.stderr, result.stderr
        return result.returncode, " ".join(re.findall(r"\(raftdjango\.(\w+)\)", result.stderr))

    expected = "E042 W102 W103 W047 W048 W049 W051 W101 W105"
    assert run("", "backups=None, alerts=None", "") == (1, expected)
    assert run(
        "cache=True, uploads=True, public_uploads=['images/'], celery=True, channels=True",
        "backups=BASE_DIR.parent, alerts='you@example.com', mail='smtp://me@localhost:587'",
        "key",
    ) == (0, "")


@pytest.mark.parametrize(("host", "expected"), [("a.test", ""), ("localhost", "W107")])
def test_the_address_of_a_connection_pool_is_checked(check, host, expected):
    pool = SimpleNamespace(connection_kwargs={"host": host})
    assert ids(check(site(HUEY={"connection": {"connection_pool": pool}}))) == expected


def test_constance_needs_no_address_if_it_has_a_connection_class(check, monkeypatch):
    monkeypatch.setattr(servers, "apps", SimpleNamespace(is_installed=lambda name: True))
    assert ids(check(site())) == "W107"
    assert not check(site(CONSTANCE_REDIS_CONNECTION_CLASS="django_redis.get_redis_connection"))


def test_other_task_queues_use_redis_by_default(check):
    assert ids(check(site(Q_CLUSTER={}, HUEY={"connection": {"host": "a.test"}}))) == "W107"
    assert not check(site(Q_CLUSTER={"orm": "default"}, HUEY={"huey_class": "huey.SqliteHuey"}))
