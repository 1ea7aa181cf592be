"""Use a node's database as the test database. It is emptied through the log, and never deleted."""

from __future__ import annotations

from typing import Any

from raftdjango.testing import creation


class LiveCreation(creation.DatabaseCreation):
    """Only the runner installs this class on connections, so projects cannot use it by accident."""

    def _get_test_db_name(self) -> str:
        return str(self.connection.settings_dict["NAME"])

    def _create_test_db(self, verbosity: int, autoclobber: bool, keepdb: bool = False) -> str:
        """Drop the previous label's tables in a single log entry, as a migration would."""
        connection = self.connection
        with connection.cursor() as cursor:
            tables = [
                info.name
                for info in connection.introspection.get_table_list(cursor)
                if not info.name.startswith("raftdjango_")
            ]
        if tables:
            with connection.schema_editor() as editor:
                for name in tables:
                    editor.execute(f"DROP TABLE {editor.quote_name(name)}")
        return self._get_test_db_name()

    def _destroy_test_db(self, test_database_name: str, verbosity: int) -> None:
        """Keep the rows so that they can be compared."""

    def _clone_test_db(self, *args: Any, **kwargs: Any) -> None:
        raise NotImplementedError("A node has one database of each name.")
