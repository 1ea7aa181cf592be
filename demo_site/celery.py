"""The project's Celery app. Its broker is a folder that all nodes of the demo share.

That broker needs no server, but loses the tasks that are running when a worker is killed. A real
site uses RabbitMQ or Redis.
"""

from __future__ import annotations

from pathlib import Path
from time import monotonic
from typing import Any
from uuid import uuid4

from celery import Celery
from kombu.transport import filesystem
from kombu.utils.json import dumps

app = Celery("demo_site")
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()


class Channel(filesystem.Channel):
    """Writes each message atomically. With kombu's own channel, a worker may read a half-written
    file.
    """

    def _put(self, queue: str, payload: Any, **kwargs: Any) -> None:  # type: ignore[override]
        name = f"{monotonic() * 1000:.0f}_{uuid4()}.{queue}.msg"
        part = Path(self.control_folder) / name
        part.write_text(dumps(payload))  # type: ignore[no-untyped-call]
        part.replace(Path(self.data_folder_out) / name)


class Transport(filesystem.Transport):
    """Kombu's file system transport with the `Channel` above, for `CELERY_BROKER_TRANSPORT`."""

    Channel = Channel
