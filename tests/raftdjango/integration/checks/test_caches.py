import pytest
from django.core.cache import caches
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured

from raftdjango.integration.checks.caches import BACKEND


def messages(settings, config):
    settings.CACHES = {"default": {"BACKEND": BACKEND, **config}}
    return run_checks(tags=["caches"])


@pytest.mark.parametrize(
    ("config", "code"),
    [
        ({"LOCATION": "missing"}, "E037"),
        ({"LOCATION": "plain"}, "E037"),
        ({"LOCATION": "redis://:secret@localhost"}, "E037"),
        ({"LOCATION": ["other"]}, "E037"),
        ({"OPTIONS": None}, "E038"),
        ({"OPTIONS": {"MAX_ENTRIES": 300}}, "E038"),
        ({"OPTIONS": {"MAX_BYTES": "1 GB"}}, "E038"),
        ({"OPTIONS": {"MAX_BYTES": 1000}}, "E038"),
        ({"OPTIONS": {"NAMESPACE": 1}}, "E038"),
        ({"OPTIONS": {"FILL_ONLY": "no"}}, "E038"),
    ],
)
def test_invalid_settings_are_reported_by_the_check_and_by_the_cache(settings, config, code):
    (message,) = messages(settings, config)
    assert message.id == f"raftdjango.{code}"
    assert "secret" not in str(message)
    with pytest.raises(ImproperlyConfigured) as raised:
        caches["default"].get("key")
    assert str(raised.value) == message.hint


@pytest.mark.parametrize(
    "config", [{}, {"LOCATION": "other", "OPTIONS": {"MAX_BYTES": 65536, "NAMESPACE": "pages"}}]
)
def test_valid_settings_pass(settings, config):
    assert messages(settings, config) == []
