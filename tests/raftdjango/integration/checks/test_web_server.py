"""`check --deploy` reports a missing health URL and static files that nothing serves."""

from unittest import mock

import pytest
from whitenoise.middleware import WhiteNoiseMiddleware

from raftdjango.integration.checks import web_server
from raftdjango.integration.checks.web_server import check_health_url, check_static_files

HEALTH = "raftdjango.middleware.HealthCheckMiddleware"
SECURITY = "django.middleware.security.SecurityMiddleware"
WHITENOISE = "whitenoise.middleware.WhiteNoiseMiddleware"
REMOTE_STORAGE = {"staticfiles": {"BACKEND": "django.core.files.storage.InMemoryStorage"}}


class CustomWhiteNoise(WhiteNoiseMiddleware):
    pass


@pytest.mark.parametrize(
    ("middleware", "expected"),
    [
        ([SECURITY], ["raftdjango.W058"]),
        ([SECURITY, HEALTH], ["raftdjango.W063"]),
        ([HEALTH, SECURITY], []),
    ],
)
def test_health_middleware_must_be_first(settings, middleware, expected):
    settings.MIDDLEWARE = middleware
    assert [message.id for message in check_health_url()] == expected


@pytest.mark.parametrize(
    ("overrides", "warns"),
    [
        ({}, True),
        ({"MIDDLEWARE": ["not.installed"]}, True),
        ({"MIDDLEWARE": [WHITENOISE], "STATIC_ROOT": None}, True),
        ({"MIDDLEWARE": [WHITENOISE]}, False),
        ({"MIDDLEWARE": [f"{__name__}.CustomWhiteNoise"]}, False),
        ({"STATIC_URL": "https://cdn.example.com/"}, False),
        ({"RAFTDJANGO": {"DEPLOY": {"NAME": "shop"}}}, False),
        ({"RAFTDJANGO": {"DEPLOY": {"BALANCER": []}}}, False),
        ({"RAFTDJANGO": {"DEPLOY": {"NAME": "shop"}}, "STATIC_ROOT": None}, True),
        ({"RAFTDJANGO": {"DEPLOY": {"NAME": "shop", "WEB": "daphne"}}}, True),
        ({"STORAGES": REMOTE_STORAGE}, False),
    ],
)
def test_static_files_must_be_served(settings, overrides, warns):
    defaults = {"MIDDLEWARE": [], "STATIC_URL": "/static/", "STATIC_ROOT": "/srv/static"}
    for name, value in (defaults | overrides).items():
        setattr(settings, name, value)
    with mock.patch.object(web_server, "apps") as apps:
        assert [message.id for message in check_static_files()] == ["raftdjango.W059"] * warns
        apps.is_installed.return_value = False
        assert not check_static_files()
