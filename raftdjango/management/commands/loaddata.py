"""Django's `loaddata`, which keeps the write lock for as long as it needs."""

from __future__ import annotations

import math
from typing import Any

from django.core.management import CommandError
from django.core.management.commands import loaddata
from django.db.models import FileField

from raftdjango.management.uploaded_files import file_databases, refuse_if_only_files
from raftdjango.shards.commands import OneDatabaseCommand
from raftdjango.shards.databases import KEYS_ALIAS, KEYS_TABLE, is_sharded
from raftdjango.transaction import transaction_mode

FOR_FILES = "To copy them in, run: manage.py raftfiles import FOLDER"


class Command(OneDatabaseCommand, loaddata.Command):
    """Django's `loaddata` command, in the mode IMMEDIATE and without a time limit."""

    def handle(self, *fixture_labels: str, **options: Any) -> Any:
        """Load the fixtures in one transaction."""
        refuse_if_only_files(options["database"], FOR_FILES)
        with transaction_mode("IMMEDIATE", options["database"], timeout=math.inf):
            output = super().handle(*fixture_labels, **options)
        models = getattr(self, "models", ())  # An app's `handle()` may have skipped Django's.
        fields = (field for model in models for field in model._meta.fields)
        if (
            file_databases()
            and not self.has_database_option
            and any(isinstance(f, FileField) for f in fields)
        ):
            self.warn(f"A fixture has only the names of uploaded files. {FOR_FILES}")
        return output

    def save_obj(self, obj: Any) -> bool:
        """Save an object as Django does, and notice those that belong to the shards."""
        row, meta = obj.object, obj.object._meta
        is_key = meta.db_table == KEYS_TABLE
        if is_key and self.using == KEYS_ALIAS:
            present = meta.base_manager.filter(pk=row.pk).exclude(database=row.database).first()
            if present:
                raise CommandError(
                    f"Nothing was loaded. The key {row.pk!r} is in {present.database} here, and in "
                    f"{row.database} in the fixture. To replace this site by the fixtures, stop "
                    "the workers and run: manage.py flush --all"
                )
        is_excluded = meta.app_config in self.excluded_apps or meta.model in self.excluded_models
        if (is_key or is_sharded(meta.model)) and not is_excluded:
            self.shards_hint = (
                "The fixture has rows for them. Load keys with --database shard_keys, and other "
                "rows with the shard of their key, such as: --database shard_0"
            )
        return super().save_obj(obj)
