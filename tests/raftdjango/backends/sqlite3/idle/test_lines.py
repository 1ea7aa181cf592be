"""Tests that the reported line is in the project's code.

Waits inside raftdjango must not be attributed to the project.
"""

from __future__ import annotations

import sys
import sysconfig

import pytest

from raftdjango.backends.sqlite3.idle.lines import waiting_line
from raftdjango.backends.sqlite3.idle.stacks import Frame

SERVER = "__main__ gunicorn.workers shop.middleware raftdjango.middleware django.core.handlers.base"


def frame_in(module: str) -> Frame:
    """Return a frame of a site whose only package outside `site-packages` is `shop`."""
    package = module.partition(".")[0]
    directory = sysconfig.get_path("stdlib")
    if package in {"shop", "__main__"}:
        directory = "/srv/site"
    elif package not in sys.stdlib_module_names:
        directory += "/site-packages"
    return Frame(module, f"{directory}/{module.replace('.', '/')}.py", 7, "work")


def line_for(modules: str) -> str | None:
    """Return the line for a request whose view calls these modules in turn."""
    return waiting_line([frame_in(module) for module in reversed(f"{SERVER} {modules}".split())])


@pytest.mark.parametrize(
    ("modules", "path"),
    [
        ("contextlib shop.views requests.api urllib3.connection socket", "shop/views"),
        ("shop.views raftdjango.transaction.retry shop.payments gevent.hub", "shop/payments"),
        ("shop.views django.db.models.base shop.signals django.core.mail smtplib", "shop/signals"),
        ("shop.views django.db.models.base storages.s3 ssl", "shop/views"),
        ("shop.views django.db.models.query django.db.backends.utils", "shop/views"),
        (
            "shop.views raftdjango.integration.patches.logins django.contrib.auth.hashers",
            "shop/views",
        ),
        ("shop.views asgiref.sync threading", "shop/views"),
        # The remaining views and tasks are in site-packages.
        ("rest_framework.views tickets.pay django.contrib.auth.hashers", "tickets/pay"),
        ("rest_framework.views django.contrib.auth.hashers", "rest_framework/views"),
        ("django.contrib.auth.forms django.core.mail smtplib", "django/contrib/auth/forms"),
        (
            "raftdjango.integration.patches.requests django.views blog.views requests.api",
            "blog/views",
        ),
        ("shop.views celery.app.trace celery.app.autoretry blog.tasks requests.api", "blog/tasks"),
    ],
)
def test_the_most_useful_line_is_chosen(modules, path, settings):
    settings.ROOT_URLCONF = "tickets.urls"
    assert line_for(modules) == f"{path}.py:7 in work"


@pytest.mark.parametrize(
    "modules",
    [
        "shop.views django.db.backends.utils raftdjango.backends.node_client.socket gevent.hub",
        "shop.views raftdjango.transaction.waiting",
        "shop.views raftdjango.storage requests.api socket",
        "raftdjango.celery.outbox requests.api socket",
        "shop.views django.db.models.query django.utils.functional",
        "asgiref.sync threading",
    ],
)
def test_no_line_is_blamed_for_raftdjango_the_orm_or_an_event_loop(modules):
    assert line_for(modules) is None


def test_a_slow_import_is_not_reported():
    importing = Frame("importlib._bootstrap", "<frozen importlib._bootstrap>", 1, "_find_and_load")
    assert waiting_line([frame_in("pandas"), importing, frame_in("shop.views")]) is None


def test_a_path_starts_at_its_package_and_is_valid_utf8():
    frame = Frame("shop.views", "/srv/sh\udcf6p/views/__init__.py", 3, "pay")
    assert waiting_line([frame]) == r"sh\udcf6p/views/__init__.py:3 in pay"
