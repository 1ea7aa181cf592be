"""Fixtures that run the demo's URLs, middleware and templates on the test suite's databases."""

from __future__ import annotations

from typing import Any

import pytest

from demo_site.booking import machines


@pytest.fixture(autouse=True)
def demo_site(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machines, "CACHE_TTL_S", 0)
    settings.ROOT_URLCONF = "demo_site.urls"
    settings.LOGIN_URL = "login"
    settings.LOGIN_REDIRECT_URL = settings.LOGOUT_REDIRECT_URL = "booking:events"
    settings.CSRF_FAILURE_VIEW = "demo_site.booking.views.csrf_failure"
    settings.MIDDLEWARE = [
        "demo_site.booking.middleware.public_pages",
        "demo_site.booking.middleware.ClusterMiddleware",
        *settings.MIDDLEWARE,
    ]
    processors = settings.TEMPLATES[0]["OPTIONS"]["context_processors"]
    settings.TEMPLATES = [
        {
            **settings.TEMPLATES[0],
            "OPTIONS": {
                "context_processors": [*processors, "demo_site.booking.machines.context_processor"],
            },
        }
    ]
