"""`configure_production()` tells the proxy how visitors connect to the site."""

import pytest
from django.core.exceptions import ImproperlyConfigured

from raftdjango.hosting.deploy.config import validated_deploy_settings
from raftdjango.settings.proxy import CLOUDFLARE_NETWORKS
from tests.raftdjango.settings.projects import in_production, project


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({}, {"DOMAINS": ["www.example.com"]}),
        ({"domain": ["A.test.", "a.test", "b.xn--p1ai"]}, {"DOMAINS": ["a.test", "b.xn--p1ai"]}),
        ({"balancer": "10.0.0.9"}, {"BALANCER": ["10.0.0.9"]}),
        ({"balancer": ("fd00::/8",), "https": False}, {"BALANCER": ["fd00::/8"]}),
        ({"cdn": "192.0.2.0/24"}, {"DOMAINS": ["www.example.com"], "CDN": ["192.0.2.0/24"]}),
        (
            {"cdn": "cloudflare", "balancer": "::1"},
            {"BALANCER": ["::1"], "CDN": list(CLOUDFLARE_NETWORKS)},
        ),
        ({"https": False}, {"BALANCER": []}),
        ({"proxy": False}, {}),
    ],
)
def test_the_deploy_accepts_the_computed_keys(settings, arguments, expected):
    computed = in_production(project(ASGI_APPLICATION="shop.asgi.application"), **arguments)
    settings.RAFTDJANGO = computed["RAFTDJANGO"]
    assert validated_deploy_settings().name == "shop"
    assert computed["RAFTDJANGO"]["DEPLOY"] == {"NAME": "shop", **expected}


def test_a_staging_site_does_not_inherit_the_production_domain():
    staging = in_production(in_production(project()), domain="staging.test")
    assert staging["RAFTDJANGO"]["DEPLOY"]["DOMAINS"] == ["staging.test"]


@pytest.mark.parametrize("domain", [".example.com", "203.0.113.1", "[::1]", "intranet", "a_b.test"])
def test_a_name_that_cannot_get_a_certificate_needs_a_balancer_or_plain_http(domain):
    with pytest.raises(ImproperlyConfigured, match=r"cannot obtain a certificate.*balancer="):
        in_production(project(), domain=domain)
    for fix in ({"balancer": "10.0.0.9"}, {"https": False}):
        assert in_production(project(), domain=domain, **fix)["ALLOWED_HOSTS"] == [domain]


def test_a_web_command_requires_turning_off_the_proxy():
    own = {"DEPLOY": {"WEB": "daphne"}}
    with pytest.raises(ImproperlyConfigured, match="pass proxy=False"):
        in_production(project(RAFTDJANGO=own))
    computed = in_production(project(RAFTDJANGO=own), proxy=False)
    assert computed["RAFTDJANGO"]["DEPLOY"] == {"NAME": "shop", "WEB": "daphne"}


@pytest.mark.parametrize("arguments", [{"https": False}, {"proxy": False}, {"cdn": "other"}])
def test_an_unusable_cdn_is_rejected(arguments):
    with pytest.raises(ImproperlyConfigured, match="'cdn'"):
        in_production(project(), **{"cdn": "cloudflare", **arguments})
