"""Periodic tasks for the booking site. Their schedule is set in `CELERY_BEAT_SCHEDULE`."""

from __future__ import annotations

import logging

from celery import shared_task
from django.utils import timezone

from demo_site.booking.mail import mail_ticket
from demo_site.booking.models import Event
from demo_site.booking.seats import PAYMENT_TIMEOUT, expire

logger = logging.getLogger("demo_site.booking")

__all__ = ["expire_unpaid", "mail_ticket", "recount_seats"]


@shared_task
def expire_unpaid() -> int:
    """Cancel all overdue unpaid bookings and return how many were canceled."""
    overdue_events = Event.objects.filter(
        bookings__paid_at=None, bookings__booked_at__lt=timezone.now() - PAYMENT_TIMEOUT
    )
    released_count = sum(map(expire, overdue_events.values_list("pk", flat=True).distinct()))
    if released_count:
        logger.info("Released %d unpaid seat(s).", released_count)
    return released_count


@shared_task
def recount_seats() -> int:
    """Correct `seats_taken` wherever it is wrong, and return the number of such events.

    An undo sends no signals. If it skips a conflict, bookings can return without their count.
    """
    return Event.objects.recount_seats()
