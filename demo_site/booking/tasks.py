"""The booking site's periodic tasks, which the setting `CELERY_BEAT_SCHEDULE` schedules."""

from __future__ import annotations

import logging

from celery import shared_task
from django.utils import timezone

from demo_site.booking.mail import mail_ticket
from demo_site.booking.models import Event
from demo_site.booking.seats import PAY_WITHIN, expire

logger = logging.getLogger("demo_site.booking")

__all__ = ["expire_unpaid", "mail_ticket"]


@shared_task
def expire_unpaid() -> int:
    """Cancel all bookings that were not paid in time, and return their number."""
    late = Event.objects.filter(
        bookings__paid_at=None, bookings__booked_at__lt=timezone.now() - PAY_WITHIN
    )
    freed = sum(map(expire, late.values_list("pk", flat=True).distinct()))
    if freed:
        logger.info("%d unpaid seats are free again.", freed)
    return freed
