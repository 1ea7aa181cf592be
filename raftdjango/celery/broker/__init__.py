"""The cluster as Celery's broker: `raftdjango://`, or `raftdjango://ALIAS`.

* `queues.py` has the operations on the table of messages, and `notices.py` those on broadcasts.
* `transport.py` is what kombu calls, and `sending.py` writes the messages of a sender.
* `holder.py` is the thread that takes messages for a worker, and writes what becomes of them.
* `cancelling.py` deletes the tasks that are revoked or cancelled.
* `leases.py` finds the workers that have died, and `probation.py` the messages that killed them.
* `gate.py` lets a task begin only when the table says so, and `worker.py` puts it into a worker.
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
    """Make the URL known to kombu."""
    TRANSPORT_ALIASES[SCHEME] = _load_transport  # type: ignore[assignment]


def _load_transport() -> Any:
    import django
    from django.apps import apps

    if not apps.ready and not apps.loading:
        django.setup()  # `celery inspect` and the like do not do that.
    return import_string("raftdjango.celery.broker.transport.Transport")


def broker_alias(url: str | None = None) -> str | None:
    """Return the database that a broker's URL names, or None for another kind of broker.

    The default is the URL of the project's Celery app.
    """
    from django.db import router

    from raftdjango.celery.models import Message

    url = url or current_app.conf.broker_write_url
    if not isinstance(url, str) or not url.startswith(PREFIX):
        return None
    return url.removeprefix(PREFIX).strip("/") or str(router.db_for_write(Message))


def not_replicated(alias: str) -> tuple[str, str]:
    """Return the problem and the advice for a URL that names the wrong database."""
    urls = ", ".join(PREFIX + each for each in replicated_aliases())
    return (
        f"Celery's broker is the database {alias!r}, which is not a replicated one in DATABASES.",
        f"Set CELERY_BROKER_URL to one of: {urls}",
    )
