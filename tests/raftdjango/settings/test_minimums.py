"""The minimum versions of optional packages, and the check that reports them."""

import tomllib

import pytest
from packaging.requirements import Requirement

from raftdjango.integration.checks.django_internals import check_package_versions
from raftdjango.settings import minimums
from tests import ROOT
from tests.support.package_versions import pretend_installed

pytestmark = pytest.mark.extended


def test_the_extras_and_the_manual_agree_with_the_table():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    for extra in ("celery", "channels"):
        for package in map(Requirement, project["optional-dependencies"][extra]):
            assert f">={minimums.SUPPORTED[package.name]}" in map(str, package.specifier)
    manual = (ROOT / "docs/ref/django.md").read_text()
    for name, version in minimums.SUPPORTED.items():
        assert f"| {name} | {version} |" in manual


@pytest.mark.parametrize("pin", ["==0.20.0", "==0.34.*", "~=0.20.0", ">=0.1,<0.35", "<=0.34"])
def test_a_pin_that_excludes_all_supported_versions(pin):
    assert minimums.is_unsupported("uvicorn", pin)


@pytest.mark.parametrize("pin", ["", "==0.35.0", "==0.40", "==0.*", "~=0.20", ">0.35", "<1", "==?"])
def test_a_pin_that_may_allow_a_supported_version(pin):
    assert not minimums.is_unsupported("uvicorn", pin)


def test_only_packages_that_raftdjango_uses_are_reported(settings, monkeypatch):
    names = ["channels", "django-storages"]
    for name in names:
        pretend_installed(monkeypatch, name, "1.0")
    settings.CHANNEL_LAYERS = {}
    settings.STORAGES = settings.STORAGES | {"s3": {"BACKEND": "storages.backends.s3.S3Storage"}}
    assert not check_package_versions()
    settings.CHANNEL_LAYERS = {"default": {"BACKEND": "raftdjango.channels.ChannelLayer"}}
    settings.RAFTDJANGO = {"ARCHIVE": "s3"}
    for name, message in zip(names, check_package_versions(), strict=True):
        assert message.id == "raftdjango.W093"
        assert f"{name}>={minimums.SUPPORTED[name]}" in message.hint
        pretend_installed(monkeypatch, name, minimums.SUPPORTED[name])
    assert not check_package_versions()
