"""When django-extensions cannot reset a replicated database, the error says what to do."""

import re
import sys
from types import SimpleNamespace

import pytest
from django.core.management import CommandError, call_command
from django.dispatch import Signal

from raftdjango.conf import ENGINE
from raftdjango.integration.patches.reset_db import advise_on_reset_db
from tests.support.backend.models import Account

REJECTION = CommandError(f"Unknown database engine {ENGINE}")


@pytest.fixture
def finish(monkeypatch):
    """Return a function that reports a command's outcome as django-extensions 4.1 does."""
    signals = SimpleNamespace(post_command=Signal())
    monkeypatch.setitem(sys.modules, "django_extensions.management.signals", signals)
    advise_on_reset_db()

    def send(name, outcome):
        sender = type(
            "Command", (), {"__module__": f"django_extensions.management.commands.{name}"}
        )
        signals.post_command.send(sender, args=(), kwargs={"database": "default"}, outcome=outcome)

    return send


@pytest.mark.django_db(transaction=True)
def test_the_recommended_command_empties_the_database(finish):
    Account.objects.create(name="ada")
    with pytest.raises(CommandError, match="raftdjango reset") as raised:
        finish("reset_db", REJECTION)
    call_command(*re.search(r"'manage.py (.+?)'", str(raised.value))[1].split(), "--noinput")
    assert not Account.objects.exists()


def test_other_outcomes_are_unchanged(finish):
    finish("reset_db", None)
    finish("reset_db", CommandError("Unknown database missing"))
    finish("drop_test_database", REJECTION)
