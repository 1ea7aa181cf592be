"""Override Django's `loaddata` to check the fixtures, and to hold the write lock throughout."""

from __future__ import annotations

import math
import sys
from collections import Counter
from contextlib import closing, suppress
from decimal import Decimal, InvalidOperation
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.core import serializers
from django.core.management import CommandError
from django.core.management.commands import loaddata
from django.db import connections, models, router
from django.db.models import FileField
from django.utils.functional import cached_property

from raftdjango.exceptions import NotEnoughSpace, TransactionTooLarge
from raftdjango.management.uploaded_files import file_databases, reject_files_only_database
from raftdjango.shards.commands import OneDatabaseCommand
from raftdjango.shards.databases import KEYS_ALIAS, KEYS_TABLE, is_sharded
from raftdjango.transaction import transaction_mode
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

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

COMPRESSION_RATIO = 30
"""A generous guess at how much larger a fixture's contents are than its compressed file."""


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


def exceeds_limit(command: Any, labels: Sequence[str]) -> bool:
    """Return whether the fixtures of a `loaddata` command are certain to exceed the size limit.

    Saving objects until the transaction fails takes minutes, whereas parsing them takes seconds.
    The size is a lower bound, so that no fixture that would have fit is rejected.
    """
    connection = connections[command.using]
    replication = getattr(connection, "replication", None)
    if replication is None:
        return False
    # An invalid fixture can raise any exception. Django reports it when it loads the fixture.
    with suppress(Exception):
        paths = [Path(found[0]) for label in labels for found in command.find_fixtures(label)]
        # Standard input and pipes can be read only once.
        files = [path for path in paths if path.is_file() and str(path) != "-"]
        return _exceeds_limit(command, files, replication.client.transaction_bytes_max)
    return False


def _exceeds_limit(command: Any, files: list[Path], bytes_max: int) -> bool:
    if sum(_content_bytes(command, path) for path in files) <= bytes_max:
        return False
    connection = connections[command.using]
    size = 0
    for row in _new_rows(command, files):
        size += sum(_least_bytes(row, field, connection) for field in row._meta.local_fields)
        if size > bytes_max:
            return True
    return False


def _content_bytes(command: Any, path: Path) -> int:
    _, _, compression = command.parse_name(path.name)
    return path.stat().st_size * (COMPRESSION_RATIO if compression else 1)


def _new_rows(command: Any, files: list[Path]) -> Iterator[Any]:
    """Yield the objects that are certain to be inserted. An update may take much less space."""

    @cache
    def is_loaded_into_empty_table(model: type[models.Model]) -> bool:
        return (
            model not in command.excluded_models
            and model._meta.app_config not in command.excluded_apps
            and router.allow_migrate_model(command.using, model)
            and not model._meta.base_manager.using(command.using).exists()
        )

    seen = set()
    for path in files:
        for row in _parse(command, path):
            key = (type(row), row.pk)
            if key not in seen and is_loaded_into_empty_table(row._meta.model):
                seen.add(key)
                yield row


def _parse(command: Any, path: Path) -> Iterator[Any]:
    _, format_name, compression = command.parse_name(path.name)
    open_fixture, mode = command.compression_formats[compression]
    with closing(open_fixture(path, mode)) as fixture:
        for parsed in serializers.deserialize(
            format_name,
            fixture,
            using=command.using,
            ignorenonexistent=command.ignore,
            handle_forward_references=True,
        ):
            yield parsed.object


def _least_bytes(row: models.Model, field: Any, connection: Any) -> int:
    if field.generated or not field.concrete:
        return 0
    if isinstance(field, models.DecimalField):
        return 1  # Django may pass a decimal as text, but SQLite stores a number.
    value = field.get_db_prep_save(getattr(row, field.attname), connection)
    return len(value) if isinstance(value, str | bytes | memoryview) else 1


class RoundedDecimals:
    """Finds the decimals that were not stored exactly, by reading the long values back."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._examples: dict[str, str] = {}

    def check(self, row: models.Model, alias: str) -> None:
        """Compare the decimals of an object that has just been saved with the stored values."""
        for field in row._meta.local_fields:
            value = vars(row).get(field.attname)
            if not isinstance(field, models.DecimalField) or not _may_be_rounded(value):
                continue
            rows = row._meta.base_manager.using(alias).filter(pk=row.pk)
            try:
                stored = next(iter(rows.values_list(field.attname, flat=True)), value)
            except InvalidOperation:
                stored = "a number that exceeds max_digits, which Django cannot read"
            if stored != value:
                self._counts[str(field)] += 1
                self._examples.setdefault(str(field), f"{value} (pk={row.pk}) became {stored}")

    def warnings(self) -> Iterator[str]:
        """Yield one message for each affected field."""
        for field, count in self._counts.items():
            yield (
                f"SQLite rounded {count:,} of the values of {field}. For example, "
                f"{self._examples[field]}. If you need more than {sys.float_info.dig} significant "
                "digits, store the values as integers or text, and load them again."
            )


def _may_be_rounded(value: object) -> bool:
    if not isinstance(value, Decimal):
        return False
    return any(value.as_tuple().digits[sys.float_info.dig :])
