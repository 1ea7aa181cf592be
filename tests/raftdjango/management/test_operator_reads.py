"""Operator commands read locally, so that they work in an outage."""

from __future__ import annotations

import pytest
from django.core.management import call_command

from raftdjango.management.operator_command import OperatorCommand
from tests.support.backend.consistency_support import balance, clock, node
from tests.support.backend.models import Account

__all__ = ["clock", "node"]


class Repair(OperatorCommand):
    def handle(self, **options):
        Account.objects.create(name=f"balance {balance()}")


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_a_repair_neither_waits_nor_fails(node):
    node.down = True
    call_command(Repair())
    assert node.asked == []
    node.down = False
    assert Account.objects.filter(name="balance 0").exists()
