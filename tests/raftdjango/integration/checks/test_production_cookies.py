"""`check --deploy` reports cookies that browsers would reject on the site's domain."""

import pytest

from raftdjango.integration.checks.production import check_cookie_domains

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def production(settings):
    settings.RAFTDJANGO = {"DEPLOY": {"NAME": "shop"}}
    settings.ALLOWED_HOSTS = ["www.shop.test", "localhost"]


@pytest.mark.parametrize("cookie", ["SESSION", "CSRF", "LANGUAGE"])
@pytest.mark.parametrize("domain", ["localhost", "hop.test", "eu.www.shop.test"])
def test_cookie_for_another_domain(settings, cookie, domain):
    name = f"{cookie}_COOKIE_DOMAIN"
    setattr(settings, name, domain)
    [message] = check_cookie_domains()
    assert message.id == "raftdjango.W067"
    for advised in (None, "www.shop.test"):
        assert repr(advised) in message.hint
        setattr(settings, name, advised)
        assert check_cookie_domains() == []


@pytest.mark.parametrize(
    "overrides",
    [
        {"CSRF_COOKIE_DOMAIN": "shop.test"},
        {"CSRF_COOKIE_DOMAIN": ".Shop.test"},
        {"CSRF_USE_SESSIONS": True},
        {"ALLOWED_HOSTS": ["*"]},
        {"RAFTDJANGO": {}},
        {"RAFTDJANGO": {"DEPLOY": {"DOMAINS": ["www.shop.test", "app.test"]}}},
    ],
)
def test_cookie_that_may_work_is_not_reported(settings, overrides):
    for name, value in {"CSRF_COOKIE_DOMAIN": "app.test", **overrides}.items():
        setattr(settings, name, value)
    assert check_cookie_domains() == []
