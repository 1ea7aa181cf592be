"""Builds the list of changes, from the tables that the user may see."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, time, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from django import forms
from django.apps import apps
from django.db import router
from django.utils import timezone
from django.utils.text import capfirst
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from raftdjango.formats.sql.schema import fold_case
from raftdjango.ops.history.listing import Order, Query, list_changes
from raftdjango.ops.history.naming import TableNames, describe_origin, user_key, user_names
from raftdjango.ops.history.tables import never_undone_tables
from raftdjango.ops.history.window import archived_aliases

if TYPE_CHECKING:
    from collections.abc import Collection
    from datetime import date

    from django.db.models import Model
    from django.http import QueryDict

    from raftdjango.admin.history.access import Access
    from raftdjango.ops.history.changes import Change

CHANGES_PER_PAGE = 50
PAGE_NUMBER_MAX = 10_000


class Filters(forms.Form):
    """The filters of the list. It covers one day, which keeps it quick enough for a request."""

    day = forms.DateField(
        label=_("Day"), required=False, widget=forms.DateInput({"type": "date"}, "%Y-%m-%d")
    )
    user = forms.CharField(label=_("User"), required=False)
    view = forms.CharField(label=_("View or task"), required=False)
    table = forms.ChoiceField(label=_("Type of data"), required=False)
    order = forms.ChoiceField(
        label=_("Order"),
        required=False,
        choices=[("", _("Newest first")), ("size", _("Largest first"))],
    )
    page = forms.IntegerField(
        required=False, min_value=1, max_value=PAGE_NUMBER_MAX, widget=forms.HiddenInput
    )

    def __init__(self, data: QueryDict, models: dict[str, type[Model]]) -> None:
        super().__init__(data, label_suffix="")
        names = {
            table: str(capfirst(model._meta.verbose_name_plural)) for table, model in models.items()
        }
        field: Any = self.fields["table"]
        field.choices = [("", gettext("All")), *sorted(names.items(), key=lambda item: item[1])]

    def clean_day(self) -> date | None:
        day: date | None = self.cleaned_data["day"]
        if day and not datetime.fromtimestamp(0, UTC).date() < day <= _today():
            raise forms.ValidationError(gettext("Choose today or a recent day."))
        return day


class Row(NamedTuple):
    """A change, as the list shows it."""

    change: Change
    time: datetime
    user: str
    origin: str
    phrases: list[str]


def list_context(access: Access, parameters: QueryDict) -> dict[str, Any]:
    """Return the context of the list. Raise an error if the archive cannot be read."""
    visible = _VisibleTables(access)
    filters = Filters(parameters, visible.models)
    if not filters.is_valid():
        return {"filters": filters}
    values = filters.cleaned_data
    context = {"filters": filters, "day": values["day"]}
    if not visible.models:
        return context
    page = values["page"] or 1
    listing = list_changes(
        Query(
            aliases=visible.aliases,
            tables=[values["table"]] if values["table"] else visible.tables,
            user=values["user"] and user_key(values["user"]),
            origin=values["view"],
            order=Order.SIZE if values["order"] else Order.TIME,
            offset=(page - 1) * CHANGES_PER_PAGE,
            limit=CHANGES_PER_PAGE,
            **_period(values["day"]),
        )
    )
    changes = listing.changes
    if not values["order"]:  # The listing orders them by their last commits.
        changes = sorted(changes, key=lambda change: -change.time_ms)
    has_next_page = page * CHANGES_PER_PAGE < listing.total
    return context | {
        "rows": _rows(access, changes),
        "total": listing.total,
        "previous_page": page - 1,
        "next_page": page + 1 if has_next_page else 0,
        "previous_day": ((values["day"] or _today()) - timedelta(days=1)).isoformat(),
        "notes": listing.notes,
        "problems": [*listing.problems, *listing.failures],
    }


class _VisibleTables:
    """The databases and the tables that a listing may search without revealing anything."""

    def __init__(self, access: Access) -> None:
        models = _listed_models()
        self.aliases = [
            alias
            for alias in archived_aliases()
            if any(access.rights(alias, model) for model in models.values())
        ]
        self.models = {
            table: model for table, model in models.items() if self._is_visible(access, model)
        }
        sees_all = access.is_superuser and self.models == models
        self.tables: Collection[str] | None = None if sees_all else list(self.models)

    def _is_visible(self, access: Access, model: type[Model]) -> bool:
        rights = {alias: access.rights(alias, model) for alias in self.aliases}
        return any(rights.values()) and not any(
            router.allow_migrate_model(alias, model) for alias in rights if not rights[alias]
        )


def _rows(access: Access, changes: list[Change]) -> list[Row]:
    names = TableNames()
    users = user_names(change.origin.user for change in changes if change.origin)
    return [
        Row(
            change,
            to_datetime(change.time_ms),
            users[change.origin.user] if change.origin else "",
            describe_origin(change),
            describe_visible_part(access, names, change),
        )
        for change in changes
    ]


def describe_visible_part(access: Access, names: TableNames, change: Change) -> list[str]:
    """Return phrases such as "64 tickets updated" for the tables that the user may see."""
    hidden = never_undone_tables()
    counts = {
        alias: {
            table: count
            for table, count in tables.items()
            if fold_case(table) not in hidden and access.rights(alias, names.model(table))
        }
        for alias, tables in change.counts.items()
    }
    return names.describe(replace(change, counts=counts))


def to_datetime(time_ms: int) -> datetime:
    """Return a time in the current time zone, even if `USE_TZ` is off."""
    return datetime.fromtimestamp(time_ms / 1000, timezone.get_current_timezone())


def _today() -> date:
    return datetime.now(timezone.get_current_timezone()).date()


def _period(day: date | None) -> dict[str, Any]:
    """Return the `since` and `until` of a query. Without them, it covers the last 24 hours."""
    if day is None:
        return {}
    start = datetime.combine(day, time.min, timezone.get_current_timezone())
    end = start + timedelta(days=1)
    return {"since": start.isoformat(), "until": None if day == _today() else end.isoformat()}


def _listed_models() -> dict[str, type[Model]]:
    """Return the models whose changes the list can show, by case-folded table."""
    hidden = never_undone_tables()
    names = TableNames()
    return {
        table: model
        for model in apps.get_models(include_auto_created=True)
        if model._meta.app_label != "raftdjango"
        and names.model(model._meta.db_table) is model
        and (table := fold_case(model._meta.db_table)) not in hidden
    }
