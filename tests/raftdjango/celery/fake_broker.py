"""A replacement for the broker that records the messages sent to it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

from celery import current_app
from celery.signals import after_task_publish
from django.test import TransactionTestCase
from kombu.exceptions import OperationalError

from raftdjango.celery.outbox import Delivery


class Sent:
    """Records the messages that would be sent to the broker."""

    def __init__(self, case: TransactionTestCase) -> None:
        self.messages: list[dict[str, Any]] = []
        self.away = False
        self.before: Callable[[Any], object] = lambda message: None
        """A hook that runs before the broker accepts a message. It may block or raise."""
        patching = patch.object(current_app.amqp, "send_task_message", self._send)
        patching.start()
        case.addCleanup(patching.stop)
        case.enterContext(patch.object(Delivery, "_check_broker"))
        # A tick waits for its batch, however slow the machine is.
        case.enterContext(patch("raftdjango.celery.scheduler.BROKER_TIMEOUT_S", 60))

    def _send(self, producer: Any, name: str, message: Any, **options: Any) -> None:
        if self.away:
            raise OperationalError("nobody answers")
        self.before(message)
        headers = message.headers | (options.get("headers") or {})
        self.messages.append({"name": name, "headers": headers})
        after_task_publish.send(sender=name)

    @property
    def ids(self) -> list[str]:
        return [message["headers"]["id"] for message in self.messages]
