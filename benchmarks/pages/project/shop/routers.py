"""A router for PostgreSQL's best case, in which each machine reads from its own standby."""

from django.db import connection


class ReadFromStandby:
    """Send all reads outside of transactions to the standby, however old its data is."""

    def db_for_read(self, model: type, **hints: object) -> str:
        return "default" if connection.in_atomic_block else "standby"

    def db_for_write(self, model: type, **hints: object) -> str:
        return "default"

    def allow_relation(self, first: object, second: object, **hints: object) -> bool:
        return True
