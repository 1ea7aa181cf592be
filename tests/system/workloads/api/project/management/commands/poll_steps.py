"""A command that polls for steps, and starts a long-lived thread that blocks until it gets one."""

import threading
import time

from django.core.management.base import BaseCommand

from tests.system.workloads.api.mailboxes import own_mailboxes
from tests.system.workloads.api.project.steps import perform

POLL_S = 0.05


class Command(BaseCommand):
    requires_system_checks = ()

    def handle(self, **options):
        threading.Thread(target=_block, daemon=True).start()
        while True:
            if message := own_mailboxes().take("command"):
                _answer(message)
            else:
                time.sleep(POLL_S)


def _block():
    while True:
        if message := own_mailboxes().take("thread", blocks=True):
            _answer(message)


def _answer(message):
    own_mailboxes().reply(message, perform(message["step"]))
