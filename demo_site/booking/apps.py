"""Application configuration for the booking site."""

from __future__ import annotations

from django.apps import AppConfig


class BookingConfig(AppConfig):
    name = "demo_site.booking"
    verbose_name = "Booking"
    default_auto_field = "django.db.models.BigAutoField"
