"""Decides which tables and columns of the history a user may see, and what the user may undo.

The history must reveal nothing that the rest of the admin hides. A `ModelAdmin` can hide rows, but
it cannot be asked about a row that has been deleted, or about a row's earlier values. The rules
therefore apply to whole tables:

* A table is visible if a `ModelAdmin` or an inline shows the user **every** row of it. Its
  queryset has no filter, and it grants the permission without looking at the object.
* A column is visible if that `ModelAdmin` has it in its form or its list, and can be reverted if
  the form lets the user edit it and offers all its choices.
* A model that is in no admin site needs the permission to view it, and has no hidden columns.
* The rows of a many-to-many field count as that field.
* A superuser is exempt from the limits on rows and from read-only fields, and is the only user who
  sees tables without a model.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from django.contrib.admin.sites import all_sites
from django.contrib.admin.utils import flatten_fieldsets
from django.contrib.auth import get_permission_codename
from django.forms import PasswordInput
from django.utils.functional import cached_property

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.contrib.admin import AdminSite
    from django.db.models import Model
    from django.forms import BaseForm, Field
    from django.http import HttpRequest

ACTIONS = frozenset({"add", "change", "delete"})


class Rights(NamedTuple):
    """What a user may do with a visible table. Fields are identified by their names."""

    actions: frozenset[str]
    shown: frozenset[str] | None = None
    """The visible fields, or None for all."""
    read_only: frozenset[str] = frozenset()

    def shows(self, name: str) -> bool:
        return self.shown is None or name in self.shown


class _DependsOnObject(Exception):
    """A `ModelAdmin` has looked at `_AnyObject`."""


class _AnyObject:
    """Stands for every object of a model. An answer that never looked at it holds for all."""

    def _fail(self, *args: object) -> NoReturn:
        raise _DependsOnObject

    __getattribute__ = __eq__ = __hash__ = __str__ = _fail


class Access:
    """The rights of a request's user in an admin site."""

    def __init__(self, request: HttpRequest, admin_site: AdminSite) -> None:
        self._request = request
        self._admin_site = admin_site
        self._rights: dict[tuple[str, type[Model] | None], Rights | None] = {}
        self.is_superuser = bool(getattr(request.user, "is_superuser", False))

    def rights(self, alias: str, model: type[Model] | None) -> Rights | None:
        """Return the rights to a model's table in one database, or None if it is hidden."""
        if (alias, model) not in self._rights:
            self._rights[alias, model] = self._find_rights(alias, model)
        return self._rights[alias, model]

    def _find_rights(self, alias: str, model: type[Model] | None) -> Rights | None:
        if model is None:
            return Rights(ACTIONS) if self.is_superuser else None
        if model._meta.auto_created:
            return self._many_to_many_rights(alias, model)
        if model not in self._admins or (self.is_superuser and not self._admins[model]):
            return self._permission_rights(alias, model)
        for *parents, model_admin in self._admins[model]:
            if all(self._shows_all_rows(alias, item) for item in (*parents, model_admin)):
                return self._admin_rights(model_admin, parents)
        return None

    @cached_property
    def _admins(self) -> dict[Any, list[tuple[Any, ...]]]:
        """Each concrete model's `ModelAdmin`s, followed by its inlines with their parents."""
        registered = self._admin_site._registry.values()
        # Another site's `ModelAdmin` may hide rows, but it cannot be asked about this request.
        admins: dict[Any, list[tuple[Any, ...]]] = {
            model._meta.concrete_model: []
            for site in all_sites
            for other, other_admin in site._registry.items()
            for model in (other, *[inline.model for inline in other_admin.inlines])
        }
        for model_admin in registered:
            admins.setdefault(model_admin.opts.concrete_model, []).append((model_admin,))
        for parent in registered:
            # An inline that this user does not get still marks its model as being in the admin.
            possible = _attempt(partial(parent.get_inlines, self._request, None)) or ()
            for inline in (*parent.inlines, *possible):
                admins.setdefault(inline.model._meta.concrete_model, [])
            for inline in self._ask_for_form(parent.get_inline_instances):
                admins.setdefault(inline.opts.concrete_model, []).append((parent, inline))
        return admins

    def _ask_for_form(self, method: Callable[[HttpRequest, Any], Any]) -> Any:
        """Return the parts that the form of every object has, or a superuser's form for adding."""
        parts = self._ask(method)
        if parts is None and self.is_superuser:
            parts = _attempt(lambda: method(self._request, None))
        return parts or []

    def _ask(self, method: Callable[[HttpRequest, Any], Any]) -> Any:
        """Return the answer of a `ModelAdmin` for all objects, or None if it has no such answer."""
        return _attempt(lambda: method(self._request, _AnyObject()))

    def _permits(self, method: Callable[[HttpRequest, Any], bool]) -> bool:
        return bool(method(self._request, None) and (self.is_superuser or self._ask(method)))

    def _shows_all_rows(self, alias: str, model_admin: Any) -> bool:
        return self._permits(model_admin.has_view_or_change_permission) and self._is_whole_table(
            alias, lambda: model_admin.get_queryset(self._request)
        )

    def _is_whole_table(self, alias: str, get_queryset: Callable[[], Any]) -> bool:
        def check() -> bool:
            queryset = get_queryset()
            query = queryset.query
            return queryset.db == alias and not (query.where or query.is_sliced or query.combinator)

        return self.is_superuser or bool(_attempt(check))

    def _admin_rights(self, model_admin: Any, parents: list[Any]) -> Rights:
        in_form = set(flatten_fieldsets(self._ask_for_form(model_admin.get_fieldsets)))
        in_list = () if parents else model_admin.get_list_display(self._request)
        build_form = partial(_build_form, model_admin, is_inline=bool(parents))
        form = self._ask(build_form)
        any_form = form or _attempt(partial(build_form, self._request, None))
        passwords = {
            name
            for name, field in getattr(any_form, "fields", {}).items()
            if isinstance(field.widget, PasswordInput)
        }
        return Rights(
            actions=self._admin_actions(model_admin, parents),
            shown=frozenset({*(in_form - passwords), *in_list}),
            read_only=self._read_only_fields(model_admin, in_form, form),
        )

    def _admin_actions(self, model_admin: Any, parents: list[Any]) -> frozenset[str]:
        if not all(self._permits(parent.has_change_permission) for parent in parents):
            return frozenset()
        add = model_admin.has_add_permission
        answers = {
            "add": self._permits(add) if parents else add(self._request),
            "change": self._permits(model_admin.has_change_permission),
            "delete": self._permits(model_admin.has_delete_permission),
        }
        return frozenset(action for action, is_permitted in answers.items() if is_permitted)

    def _read_only_fields(
        self, model_admin: Any, in_form: set[Any], form: BaseForm | None
    ) -> frozenset[str]:
        """Return the fields that the form withholds. Those with `editable=False` are in no form."""
        if self.is_superuser:
            return frozenset()
        opts = model_admin.opts
        fields = {field.name for field in (*opts.fields, *opts.many_to_many) if field.editable}
        read_only = self._ask(model_admin.get_readonly_fields)
        if form is None or read_only is None:
            return frozenset(fields)
        inputs = {name for name, field in form.fields.items() if _accepts_any_value(field)}
        return frozenset(fields - (inputs & in_form).difference(read_only))

    def _permission_rights(self, alias: str, model: type[Model]) -> Rights | None:
        opts = model._meta
        actions = frozenset(
            action
            for action in ("view", *ACTIONS)
            if self._request.user.has_perm(
                f"{opts.app_label}.{get_permission_codename(action, opts)}"
            )
        )
        # Wagtail grants "change" for a whole model, but applies it only to some collections.
        if "view" in actions and self._is_whole_table(alias, model._default_manager.all):
            return Rights(actions & ACTIONS)
        return None

    def _many_to_many_rights(self, alias: str, through: type[Model]) -> Rights | None:
        owner: Any = through._meta.auto_created
        rights = self.rights(alias, owner)
        name = next(
            field.name
            for field in owner._meta.many_to_many
            if field.remote_field.through is through
        )
        if rights is None or not (self.is_superuser or rights.shows(name)):
            return None
        is_editable = "change" in rights.actions and name not in rights.read_only
        return Rights(ACTIONS if is_editable else frozenset())


def _build_form(model_admin: Any, request: HttpRequest, obj: Any, *, is_inline: bool) -> Any:
    """Return an empty form for editing an object."""
    if is_inline:
        return model_admin.get_formset(request, obj).form()
    return model_admin.get_form(request, obj, change=True)()


def _accepts_any_value(field: Field) -> bool:
    """Return whether an input is enabled, and offers every row that its model field allows."""
    queryset = getattr(field, "queryset", None)
    if field.disabled or queryset is None:
        return not field.disabled
    allowed = queryset.model._default_manager.all()
    has_own_limit = getattr(field, "limit_choices_to", None)
    return bool(has_own_limit or queryset.query.where == allowed.query.where)


def _attempt(question: Callable[[], Any]) -> Any:
    """Return the answer of the project's code, or None if it fails.

    Apart from looking at `_AnyObject`, the code may need a shard key or a URL's arguments.
    """
    try:
        return question()
    except Exception:
        return None
