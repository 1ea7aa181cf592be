"""Celery tasks that send email to visitors. They can run on a Celery worker on any node."""

from __future__ import annotations

from celery import shared_task
from django.core.mail import send_mail

from demo_site.booking.models import Booking


@shared_task
def mail_ticket(booking_id: int) -> None:
    """Email the ticket for a paid booking to the user who made the booking."""
    booking = Booking.objects.select_related("event", "user").filter(pk=booking_id).first()
    if booking is None:
        return  # The booking was canceled while this task was queued.
    send_mail(
        f"Your ticket: {booking.event}",
        f"Seat {booking.seat}, {booking.event.starts_at:%d %B %Y, %H:%M}.",
        "tickets@example.com",
        [booking.user.email or f"{booking.user}@example.com"],
    )
