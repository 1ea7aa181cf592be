"""Tests of the defaults for Wagtail, with a stand-in for its images app."""

import io

import pytest

pytestmark = pytest.mark.cluster

ATOMIC = '+DATABASES["default"]["ATOMIC_REQUESTS"] = True'
PUBLIC = 'public_uploads=["images/", "original_images/", "avatar_images/"]'


@pytest.fixture(autouse=True)
def wagtail(site):
    site.append("wagtail/__init__.py")
    site.append("wagtail/images/__init__.py")
    site.append(
        "wagtail/images/models.py",
        "from django.db import models",
        "class Image(models.Model): file = models.FileField()",
    )
    site.add_settings('INSTALLED_APPS = ["wagtail.images"]')


def test_development_and_production_get_the_defaults(site, monkeypatch):
    site.add_module("dev")
    site.add_module("production")
    site.append("media/documents/contract.pdf")
    terminal = io.StringIO("\n" * 10)
    terminal.isatty = lambda: True
    monkeypatch.setattr("sys.stdin", terminal)
    output = site.init("--dry-run", "--no-production", "--settings=mysite.dev")
    assert output.count(ATOMIC) == output.count(PUBLIC) == 2


def test_later_run_also_changes_the_deployed_site(site):
    site.add_settings("from raftdjango.settings import configure", "configure(globals())")
    site.add_module("dev")
    site.add_module("production", 'RAFTDJANGO = {"NODES": {"n1": "https://n1.invalid:7001"}}')
    assert site.plan("--settings=mysite.dev", "--atomic-requests").count(ATOMIC) == 2


def test_unattended_run_publishes_nothing(site):
    assert "No uploads are public" in site.plan("--no-atomic-requests")
    site.append("media/images/passport.png")
    assert "Wagtail needs images/" in site.rejection("--yes", "--no-atomic-requests")


def test_unknown_uploads_have_no_default(site, monkeypatch):
    site.append("media/invoices/1.pdf")
    terminal = io.StringIO("\n" * 10)
    terminal.isatty = lambda: True
    monkeypatch.setattr("sys.stdin", terminal)
    assert "with --public-uploads" in site.rejection("--dry-run", "--no-atomic-requests")


def test_explicit_setting_is_kept(site):
    site.add_settings('DATABASES["default"]["ATOMIC_REQUESTS"] = False')
    assert ATOMIC not in site.plan()


def test_script_must_decide_about_atomic_requests(site):
    options = ["--cache", "--no-uploads", "--no-production"]
    assert "with --atomic-requests or" in site.rejection("--dry-run", *options)
    assert ATOMIC in site.init("--dry-run", "--atomic-requests", *options)


def test_views_that_would_fail_must_be_exempted_first(site):
    site.add_settings('ROOT_URLCONF = "mysite.urls"')
    site.append(
        "mysite/urls.py",
        "from django.db.transaction import non_atomic_requests",
        "from django.urls import include, path",
        "async def feed(request): pass",
        'urlpatterns = [path("", include([path("", feed)]))]',
    )
    output = site.plan()
    assert ": mysite.urls.feed." in output
    assert ATOMIC not in output
    site.append("mysite/urls.py", 'urlpatterns = [path("", non_atomic_requests(feed))]')
    assert ATOMIC in site.plan("--atomic-requests")
