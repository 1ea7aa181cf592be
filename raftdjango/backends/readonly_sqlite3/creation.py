"""Lets a read-only alias mirror the test database of the database that it follows."""

from __future__ import annotations

from typing import Any

from django.db import connections
from django.db.backends.sqlite3 import creation

from raftdjango.backends.sqlite3.replication import replication_of


class DatabaseCreation(creation.DatabaseCreation):
    """Creates nothing, because the alias always opens the followed database's current file."""

    def before_connecting(self) -> None:
        """Select the file that the followed database would open."""
        django = replication_of(self.connection).django
        prepare = getattr(connections[django.alias].creation, "before_connecting", None)
        if prepare:
            prepare()
        self.connection.settings_dict["NAME"] = connections.settings[django.alias]["NAME"]

    def set_as_test_mirror(self, primary_settings_dict: dict[str, Any]) -> None:
        """Disconnect from the real database and from its raftnode."""
        super().set_as_test_mirror(primary_settings_dict)
        self._disconnect()

    def setup_worker_connection(self, _worker_id: int) -> None:
        """Disconnect, so that a parallel test process reads its own clone."""
        self._disconnect()

    def _disconnect(self) -> None:
        self.connection.close()
        replication_of(self.connection).proposer.forget_client()
