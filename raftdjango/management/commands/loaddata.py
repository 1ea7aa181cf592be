"""Django's `loaddata`, which keeps the write lock for as long as it needs."""

from __future__ import annotations

import math
from typing import Any

from django.core.management.commands import loaddata

from raftdjango.transaction import transaction_mode


class Command(loaddata.Command):
    """Django's `loaddata` command, in the mode IMMEDIATE and without a time limit."""

    def handle(self, *fixture_labels: str, **options: Any) -> None:
        """Load the fixtures in one transaction."""
        with transaction_mode("IMMEDIATE", options["database"], timeout=math.inf):
            super().handle(*fixture_labels, **options)
