"""Translates the values of one column from the source's representation to SQLite's.

If a custom field is stored like one of Django's own fields, its conversion methods are bypassed.
Encrypted or pickled values, and Wagtail's stream fields, are therefore copied as they are stored.
Loading and saving them could change them, for example by dropping blocks of an unknown type.
"""

from __future__ import annotations

import json
from contextlib import suppress
from decimal import Decimal
from typing import TYPE_CHECKING, Any

from django.db import models
from django.db.models.expressions import Col

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.db.backends.base.base import BaseDatabaseWrapper

    AnyField = models.Field[Any, Any]


def stored_fields(model: type[models.Model]) -> list[Any]:
    """Return the fields that have a column in the model's own table."""
    return [field for field in model._meta.local_fields if field.concrete]


def value_field(field: Any) -> Any:
    """Return the field that determines the type of a foreign key or a generated field."""
    while field.is_relation:
        field = field.target_field
    return field.output_field if field.generated else field


class Column:
    """Reads one field's values from both databases, and prepares them for SQLite."""

    def __init__(
        self, field: Any, source: BaseDatabaseWrapper, target: BaseDatabaseWrapper
    ) -> None:
        self.field = field
        self._target = target
        self._value_field = value_field(field)
        self._storage_field = _storage_field(self._value_field, source)
        self._is_json = self._value_field.get_internal_type() == "JSONField"
        self.is_temporal = isinstance(self._storage_field, models.DateField | models.TimeField)
        self.read_source = reader(self._storage_field, source)
        self.read_target = reader(self._storage_field, target)

    def prepare(self, value: Any) -> Any:
        """Return the query parameter that stores a value in SQLite."""
        if value is None:
            return None
        if self._is_json:
            return _reformat_json(value, getattr(self._value_field, "encoder", None))
        return self._storage_field.get_db_prep_save(value, self._target)

    def is_equivalent(self, original: Any, stored: Any) -> bool:
        """Return whether two values mean the same, even though they compare as unequal."""
        if original is None or stored is None:
            return False
        if self._is_json:
            return _is_same_json(original, stored)
        if isinstance(original, memoryview):
            return bool(bytes(original) == stored)
        # A custom field may return objects that don't define equality.
        prepare = self._storage_field.get_prep_value
        return bool(prepare(original) == prepare(stored))


def reader(field: AnyField, connection: BaseDatabaseWrapper) -> Callable[[Any], Any]:
    """Return a function that converts a value from the driver in the same way as a queryset."""
    expression = Col("", field)
    converters = connection.ops.get_db_converters(expression) + field.get_db_converters(connection)

    def read(value: Any) -> Any:
        for converter in converters:
            value = converter(value, expression, connection)
        return value

    return read


def _storage_field(field: Any, source: BaseDatabaseWrapper) -> Any:
    """Return a built-in field that is stored like `field`, or `field` itself if there is none."""
    kind = field.get_internal_type()
    if kind == "JSONField":
        return models.TextField()  # As text, JSON's null is distinct from SQL's NULL.
    has_custom_type = not type(field).db_type.__module__.startswith("django.")
    if has_custom_type or kind not in source.data_types:
        return field
    if kind == "DecimalField":
        return models.DecimalField(max_digits=field.max_digits, decimal_places=field.decimal_places)
    if kind in {"FileField", "FilePathField"}:
        return models.TextField()
    return getattr(models, kind)()


def _reformat_json(text: str, encoder: type[json.JSONEncoder] | None) -> str:
    """Format JSON as Django would, because SQLite's lookups compare the text.

    The original text is kept if that would change a value, such as a number with many digits.
    """
    with suppress(ValueError):
        formatted = json.dumps(json.loads(text), cls=encoder)
        if formatted == text or _is_same_json(text, formatted):
            return formatted
    return text


def _is_same_json(first: str, second: str) -> bool:
    return bool(json.loads(first, parse_float=Decimal) == json.loads(second, parse_float=Decimal))
