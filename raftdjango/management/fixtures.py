"""The checks that `loaddata` adds: for oversized fixtures, and for decimals that SQLite rounds."""

from __future__ import annotations

import sys
from collections import Counter
from contextlib import closing, suppress
from decimal import Decimal, InvalidOperation
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.core import serializers
from django.db import connections, models, router

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

COMPRESSION_RATIO = 30
"""A generous guess at how much larger a fixture's contents are than its compressed file."""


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
