"""Alerts reach `ADMINS` with any form of the settings, and never wait in a queue."""

from __future__ import annotations

import smtplib
from unittest.mock import patch

import django
import pytest
from django.contrib.auth.models import Group
from django.core.mail.backends.base import BaseEmailBackend
from django.core.management import CommandError, call_command

from raftdjango.integration.checks.email_settings import SMTP_BACKEND
from raftdjango.integration.checks.production import check_production

pytestmark = pytest.mark.extended

CONSOLE_BACKEND = "django.core.mail.backends.console.EmailBackend"


class QueueingBackend(BaseEmailBackend):
    def send_messages(self, messages):
        Group.objects.create(name="a queued message")
        return 1


@pytest.fixture
def use_backend(settings):
    settings.ADMINS = ["ops@example.com"]

    def use(backend):
        if django.VERSION >= (6, 1):
            settings.MAILERS = {
                "default": {"BACKEND": backend},
                "smtp": {"OPTIONS": {"host": "localhost"}},
            }
            if backend == SMTP_BACKEND:
                settings.MAILERS = {"default": settings.MAILERS["smtp"]}
        else:
            settings.EMAIL_BACKEND = backend

    return use


@pytest.fixture
def smtp():
    with patch.object(smtplib, "SMTP") as smtp:
        yield smtp


def send_test_email():
    call_command("raftctl", "alerts", "--test")


@pytest.mark.parametrize("admin", ["ops@example.com", ("Ops", "ops@example.com")])
@pytest.mark.parametrize("backend", [SMTP_BACKEND, f"{__name__}.QueueingBackend"])
def test_email_goes_straight_to_the_smtp_server(use_backend, settings, smtp, admin, backend):
    use_backend(backend)
    settings.ADMINS = [admin]
    send_test_email()
    (call,) = smtp.return_value.sendmail.call_args_list
    assert call.args[1] == ["ops@example.com"]
    assert smtp.call_args.kwargs["timeout"]


def test_queueing_in_the_database_does_not_count_as_sending(use_backend, smtp, transactional_db):
    use_backend(f"{__name__}.QueueingBackend")
    smtp.side_effect = ConnectionRefusedError
    with pytest.raises(CommandError, match=r"ConnectionRefusedError.*needs the database"):
        send_test_email()
    assert not Group.objects.exists()


def test_development_backend_fails_the_test(use_backend):
    use_backend(CONSOLE_BACKEND)
    with pytest.raises(CommandError, match="does not deliver email"):
        send_test_email()


def test_admins_are_required():
    with pytest.raises(CommandError, match="ADMINS setting is empty"):
        send_test_email()


@pytest.mark.parametrize(("backend", "warns"), [(SMTP_BACKEND, False), (CONSOLE_BACKEND, True)])
def test_email_alerts_satisfy_the_deployment_check(use_backend, backend, warns):
    use_backend(backend)
    assert ("raftdjango.W052" in {message.id for message in check_production()}) == warns
