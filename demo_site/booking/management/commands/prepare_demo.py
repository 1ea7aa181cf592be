"""`manage.py prepare_demo` creates the tables and initial data that the demo site needs."""

from __future__ import annotations

from typing import Any

from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.core.management.base import BaseCommand

INITIAL_CITY_COUNT = 500


class Command(BaseCommand):
    """Prepares the database for the demo.

    The command only needs to run on one node because its changes are replicated to the other nodes.
    It is safe to run more than once.
    """

    help = (
        "Applies migrations, creates the user 'admin' with the password 'admin', imports the "
        "largest cities and creates sample events."
    )

    def handle(self, *, verbosity: int, **options: Any) -> None:
        call_command(
            "migrate", verbosity=max(verbosity - 1, 0), stdout=self.stdout, interactive=False
        )
        self.stdout.write("All migrations have been applied.")
        users = get_user_model()._default_manager
        if not users.filter(username="admin").exists():
            users.create_superuser("admin", "admin@example.com", "admin")
            self.stdout.write("Created the user 'admin' with the password 'admin'.")
        call_command("import_cities", limit=INITIAL_CITY_COUNT, stdout=self.stdout)
        call_command("seed_events", stdout=self.stdout)
