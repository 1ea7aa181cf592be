"""Django's test client, with which the cases request pages without a web server."""

from __future__ import annotations

from django.contrib.auth.models import User
from django.test import Client


def administrator() -> Client:
    """Return a client that is logged in as a superuser."""
    user, _ = User.objects.get_or_create(username="admin", is_staff=True, is_superuser=True)
    client = Client()
    client.force_login(user)
    return client
