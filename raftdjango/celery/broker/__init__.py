"""A Celery broker that stores its queues in a replicated database.

The broker URL is `raftdjango://`, or `raftdjango://ALIAS` to select the database.

* `transport.py` implements kombu's transport interface.
* `queues.py` reads and writes queued messages, and `notices.py` does the same for broadcasts.
* `sending.py` batches outgoing messages and retries failed writes.
* `holder.py` runs the thread that prefetches a worker's messages and records their outcomes.
* `gate.py` delays each task until its row has been marked as started.
* `worker.py` installs the gate in a Celery worker.
* `leases.py` detects dead workers, and `poison_check.py` detects messages that crash workers.
* `cancelling.py` deletes revoked and cancelled tasks.
* `command.py` implements `celery queues`.
"""

from __future__ import annotations

from typing import Any

from celery import current_app
from django.utils.module_loading import import_string
from kombu.transport import TRANSPORT_ALIASES

from raftdjango.conf import replicated_aliases

SCHEME = "raftdjango"
PREFIX = f"{SCHEME}://"


def register() -> None:
    """Register the `raftdjango://` URL scheme with kombu."""
    TRANSPORT_ALIASES[SCHEME] = _load_transport  # type: ignore[assignment]


def _load_transport() -> Any:
    import django
    from django.apps import apps

    if not apps.ready and not apps.loading:
        django.setup()  # Commands such as `celery inspect` don't set up Django themselves.
    return import_string("raftdjango.celery.broker.transport.Transport")


def broker_alias(url: str | None = None) -> str | None:
    """Return the database alias for a broker URL, or None if the URL is for another broker.

    `url` defaults to the broker URL of the current Celery app.
    """
    from django.db import router

    from raftdjango.celery.models import Message

    url = url or current_app.conf.broker_write_url
    if not isinstance(url, str) or not url.startswith(PREFIX):
        return None
    return url.removeprefix(PREFIX).strip("/") or str(router.db_for_write(Message))


def describe_invalid_alias(alias: str) -> tuple[str, str]:
    """Return the error message and hint for a broker URL whose database is not replicated."""
    urls = ", ".join(PREFIX + replicated_alias for replicated_alias in replicated_aliases())
    return (
        f"The Celery broker URL refers to {alias!r}, which is not a replicated database in "
        "DATABASES.",
        f"Set CELERY_BROKER_URL to one of: {urls}",
    )
