"""Create an event with a small quota for each slug on the command line. This runs inside pretix."""

from __future__ import annotations

import sys
from datetime import timedelta

import django

QUOTA = 10
PUBLIC_FILE = "pub/terms.txt"
PUBLIC_CONTENT = b"No refunds."


def main(slugs: list[str]) -> None:
    django.setup()

    from django.core.files.base import ContentFile
    from django.core.files.storage import default_storage
    from django.utils.timezone import now
    from django_scopes import scope
    from pretix.base.models import Event, Organizer
    from pretix.base.settings import GlobalSettingsObject
    from urllib3 import HTTPConnectionPool

    # pretix blocks requests to private addresses, which include the nodes' addresses. That
    # protection must stay in effect.
    assert HTTPConnectionPool.ConnectionCls.__module__ == "pretix.helpers.monkeypatching"

    GlobalSettingsObject().settings.update_check_perform = False
    default_storage.save(PUBLIC_FILE, ContentFile(PUBLIC_CONTENT))
    organizer = Organizer.objects.create(name="Club", slug="club")
    with scope(organizer=organizer):
        for slug in slugs:
            event = Event.objects.create(
                organizer=organizer,
                name=slug,
                slug=slug,
                currency="EUR",
                date_from=now() + timedelta(days=30),
                live=True,
                plugins="pretix.plugins.manualpayment",
            )
            event.settings.payment_manual__enabled = True
            event.settings.invoice_address_asked = False
            event.settings.invoice_generate = "True"
            # Each order is overdue at once, so that `runperiodic` has something to expire.
            event.settings.payment_term_mode = "minutes"
            event.settings.payment_term_minutes = 0
            ticket = event.items.create(name="Ticket", default_price=23, max_per_order=1)
            event.quotas.create(name="Seats", size=QUOTA).items.add(ticket)


if __name__ == "__main__":
    main(sys.argv[1:])
