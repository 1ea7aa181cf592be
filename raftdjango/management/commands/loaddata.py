"""Override Django's `loaddata` command to hold the write lock without a time limit."""

from __future__ import annotations

import math
from typing import Any

from django.core import serializers
from django.core.management import CommandError
from django.core.management.commands import loaddata
from django.db.models import FileField
from django.utils.functional import cached_property

from raftdjango.exceptions import NotEnoughSpace, TransactionTooLarge
from raftdjango.management.fixtures import RoundedDecimals, exceeds_limit
from raftdjango.management.uploaded_files import file_databases, reject_files_only_database
from raftdjango.shards.commands import OneDatabaseCommand
from raftdjango.shards.databases import KEYS_ALIAS, KEYS_TABLE, is_sharded
from raftdjango.transaction import transaction_mode
from raftdjango.utils.advice import command

FILES_HINT = f"To import the files, run: {command('manage', 'raftfiles', 'import', 'DIRECTORY')}"
SHARDS_HINT = (
    "The fixture contains data for the shards. Load shard keys with --database shard_keys, and "
    "load other rows into the shard that their key belongs to, for example with --database shard_0."
)
TOO_LARGE = (
    "Nothing was loaded, because the fixtures' transaction exceeds "
    "RAFTDJANGO['TRANSACTION_BYTES_MAX'] or the available memory. To move a whole database here "
    "from PostgreSQL or MySQL, run 'raftdjango convert FILE' with the old settings. If you only "
    "have the fixtures, load them into a plain SQLite file, as described under 'If you only have "
    f"a fixture' in the manual. In both cases, '{command('adopt', 'FILE')}' then replaces all "
    "data in this database with the file. To add rows to the existing data instead, split the "
    "fixtures into smaller files, and load each file with a separate command."
)


class Command(OneDatabaseCommand, loaddata.Command):
    """Django's `loaddata` command, run in the IMMEDIATE transaction mode without a timeout."""

    def handle(self, *fixture_labels: str, **options: Any) -> Any:
        """Load the fixtures in a single transaction."""
        reject_files_only_database(options["database"], FILES_HINT)
        output = self._load(fixture_labels, options)
        for warning in self._rounded_decimals.warnings():
            self.warn(warning)
        # `models` is unset if another app's command did not call Django's `handle()`.
        models = getattr(self, "models", ())
        fields = (field for model in models for field in model._meta.fields)
        if (
            file_databases()
            and not self.has_database_option
            and any(isinstance(field, FileField) for field in fields)
        ):
            self.warn(
                "Fixtures contain only the names of uploaded files, not their contents. "
                f"{FILES_HINT}"
            )
        return output

    def _load(self, fixture_labels: tuple[str, ...], options: dict[str, Any]) -> Any:
        """Run Django's command, and give advice about fixtures if they are too large."""
        try:
            with transaction_mode("IMMEDIATE", options["database"], timeout=math.inf):
                return super().handle(*fixture_labels, **options)
        except NotEnoughSpace:
            raise
        except TransactionTooLarge as error:
            if getattr(self, "_called_from_command_line", False):
                raise CommandError(TOO_LARGE) from error
            error.args = (TOO_LARGE,)
            raise

    @cached_property
    def _rounded_decimals(self) -> RoundedDecimals:
        return RoundedDecimals()

    def loaddata(self, fixture_labels: Any) -> None:
        """Load the fixtures, unless they are clearly too large for one transaction."""
        # Django sets this attribute later, but needs it to find the fixtures.
        self.serialization_formats = serializers.get_public_serializer_formats()
        if exceeds_limit(self, fixture_labels):
            raise TransactionTooLarge(TOO_LARGE)
        super().loaddata(fixture_labels)

    def save_obj(self, obj: Any) -> bool:
        """Save an object, checking for conflicting shard keys and for data of sharded models."""
        row = obj.object
        meta = row._meta
        is_shard_key = meta.db_table == KEYS_TABLE
        if is_shard_key and self.using == KEYS_ALIAS:
            conflict = meta.base_manager.filter(pk=row.pk).exclude(database=row.database).first()
            if conflict:
                raise CommandError(
                    f"Nothing was loaded. The shard key {row.pk!r} is assigned to "
                    f"{conflict.database} on this site, but to {row.database} in the fixture. To "
                    "replace this site's data with the fixtures, first stop the application "
                    f"processes and run: {command('manage', 'flush', '--all')}"
                )
        is_excluded = meta.app_config in self.excluded_apps or meta.model in self.excluded_models
        if (is_shard_key or is_sharded(meta.model)) and not is_excluded:
            self.shards_hint = SHARDS_HINT
        is_saved = super().save_obj(obj)
        if is_saved:
            self._rounded_decimals.check(row, self.using)
        return is_saved
