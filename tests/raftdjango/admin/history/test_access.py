"""The history shows a table or a column only if the rest of the admin shows all of it."""

from __future__ import annotations

from typing import Any

import pytest
from django import forms
from django.contrib import admin
from django.contrib.auth.admin import UserAdmin
from django.contrib.auth.models import Group, Permission, User
from django.contrib.contenttypes.models import ContentType
from django.test import RequestFactory

from raftdjango.admin.history.access import ACTIONS, Access

pytestmark = [pytest.mark.extended, pytest.mark.django_db]

ALL_OF_USERS = ("view_user", "add_user", "change_user", "delete_user")


@pytest.fixture(autouse=True)
def other_sites(monkeypatch):
    sites = []
    monkeypatch.setattr("raftdjango.admin.history.access.all_sites", sites)
    return sites


def access(*codenames: str, admins: dict[Any, Any], is_superuser: bool = False) -> Access:
    site = admin.AdminSite()
    for model, model_admin in admins.items():
        site.register(model, model_admin)
    request = RequestFactory().get("/")
    request.user = User.objects.create(
        username=f"user {User.objects.count()}", is_staff=True, is_superuser=is_superuser
    )
    request.user.user_permissions.set(Permission.objects.filter(codename__in=codenames))
    return Access(request, site)


class OwnRowOnly(admin.ModelAdmin):
    def get_queryset(self, request):
        return super().get_queryset(request).filter(pk=request.user.pk)


def test_a_model_outside_the_admin_needs_the_permission_to_view_it():
    assert access("change_user", admins={}).rights("default", User) is None
    assert access("change_user", admins={User: UserAdmin}).rights("default", User)


def test_a_model_of_another_admin_site_is_visible_only_to_a_superuser(other_sites):
    assert access(*ALL_OF_USERS, admins={}).rights("default", User)
    other_sites.append(admin.AdminSite())
    other_sites[0].register(User, OwnRowOnly)
    assert access(*ALL_OF_USERS, admins={}).rights("default", User) is None
    assert access(admins={}, is_superuser=True).rights("default", User)


class NoRows(admin.ModelAdmin):
    def get_queryset(self, request):
        return super().get_queryset(request).none()


class OtherDatabase(admin.ModelAdmin):
    def get_queryset(self, request):
        return super().get_queryset(request).using("other")


class NeedsTenant(admin.ModelAdmin):
    def get_queryset(self, request):
        return super().get_queryset(request).using(request.tenant)


class OwnObjectOnly(admin.ModelAdmin):
    def has_view_or_change_permission(self, request, obj=None):
        return obj is None or obj == request.user


class ActiveObjectsOnly(admin.ModelAdmin):
    def has_view_or_change_permission(self, request, obj=None):
        return getattr(obj, "is_active", True)


@pytest.mark.parametrize(
    "model_admin",
    [OwnRowOnly, NoRows, OtherDatabase, NeedsTenant, OwnObjectOnly, ActiveObjectsOnly],
)
def test_a_table_with_hidden_rows_is_visible_only_to_a_superuser(model_admin):
    admins = {User: model_admin}
    assert access(*ALL_OF_USERS, admins=admins).rights("default", User) is None
    assert access(admins=admins, is_superuser=True).rights("default", User).actions == ACTIONS


@pytest.mark.parametrize("admins", [{User: UserAdmin}, {}], ids=["registered", "unregistered"])
@pytest.mark.parametrize(
    ("codenames", "actions"),
    [
        ([], None),
        (["add_user", "delete_user"], None),
        (["view_user"], set()),
        (["view_user", "change_user"], {"change"}),
        (ALL_OF_USERS, ACTIONS),
    ],
)
def test_the_rights_follow_the_permissions(admins, codenames, actions):
    rights = access(*codenames, admins=admins).rights("default", User)
    assert (rights and rights.actions) == actions


def test_a_model_admin_can_deny_even_a_superuser():
    class AppendOnly(admin.ModelAdmin):
        def has_delete_permission(self, request, obj=None):
            return False

    class Hidden(admin.ModelAdmin):
        def has_view_or_change_permission(self, request, obj=None):
            return False

    superuser = access(admins={User: AppendOnly, Group: Hidden}, is_superuser=True)
    assert superuser.rights("default", User).actions == {"add", "change"}
    assert superuser.rights("default", Group) is None


def test_an_action_that_depends_on_the_object_is_denied():
    class KeepsStaff(admin.ModelAdmin):
        def has_delete_permission(self, request, obj=None):
            return not (obj and obj.is_staff)

    rights = access(*ALL_OF_USERS, admins={User: KeepsStaff}).rights("default", User)
    assert rights.actions == {"add", "change"}


def test_columns_follow_the_form_and_the_list():
    class Limited(admin.ModelAdmin):
        fields = ("username", "is_staff")
        readonly_fields = ("is_staff",)
        list_display = ("first_name",)

    editor = access(*ALL_OF_USERS, admins={User: Limited})
    rights = editor.rights("default", User)
    assert rights.shown == {"username", "is_staff", "first_name"}
    assert {"is_staff", "first_name", "is_superuser"} <= rights.read_only
    assert "username" not in rights.read_only
    assert editor.rights("default", User.groups.through) is None


class DisablesInGetForm(UserAdmin):
    def get_form(self, request, obj=None, **kwargs):
        form = super().get_form(request, obj, **kwargs)
        form.base_fields["groups"].disabled = True
        return form


class DisablesForOneself(UserAdmin):
    def get_form(self, request, obj=None, **kwargs):
        form = super().get_form(request, obj, **kwargs)
        form.base_fields["groups"].disabled = obj == request.user
        return form


class DisablesInTheForm(UserAdmin):
    class Form(UserAdmin.form):
        def __init__(self, *args, **kwargs):
            super().__init__(*args, **kwargs)
            self.fields["groups"].disabled = True

    form = Form


class LimitsTheChoices(UserAdmin):
    def formfield_for_manytomany(self, db_field, request, **kwargs):
        if db_field.name == "groups":
            kwargs["queryset"] = Group.objects.exclude(name="Owners")
        return super().formfield_for_manytomany(db_field, request, **kwargs)


@pytest.mark.parametrize(
    "model_admin",
    [UserAdmin, DisablesInGetForm, DisablesForOneself, DisablesInTheForm, LimitsTheChoices],
)
def test_a_field_that_the_form_restricts_is_read_only(model_admin):
    rights = access(*ALL_OF_USERS, admins={User: model_admin}).rights("default", User)
    assert rights.shows("groups")
    assert ("groups" in rights.read_only) == (model_admin is not UserAdmin)


def test_the_value_of_a_password_input_is_hidden():
    class WriteOnly(admin.ModelAdmin):
        class Form(forms.ModelForm):
            name = forms.CharField(widget=forms.PasswordInput)

        form = Form

    assert (
        not access("change_group", admins={Group: WriteOnly}).rights("default", Group).shows("name")
    )


def test_a_form_that_depends_on_the_object_shows_no_column():
    class HidesEmailOfStaff(admin.ModelAdmin):
        list_display = ("username",)

        def get_fields(self, request, obj=None):
            return ["username"] if obj and obj.is_staff else ["username", "email"]

    rights = access(*ALL_OF_USERS, admins={User: HidesEmailOfStaff}).rights("default", User)
    assert rights.shown == {"username"}


def test_many_to_many_rows_count_as_their_field():
    class FixedGroups(UserAdmin):
        readonly_fields = ("groups",)

    editor = access("change_user", admins={User: FixedGroups})
    assert editor.rights("default", User.groups.through).actions == set()
    assert editor.rights("default", User.user_permissions.through).actions == ACTIONS
    assert editor.rights("default", Group.permissions.through) is None


class PermissionInline(admin.TabularInline):
    model = Permission
    fields = ("name",)


class WithInline(admin.ModelAdmin):
    inlines = (PermissionInline,)


class FilteredWithInline(WithInline):
    def get_queryset(self, request):
        return super().get_queryset(request).filter(app_label="auth")


class WithheldInline(WithInline):
    def get_inlines(self, request, obj):
        return []


@pytest.mark.parametrize(
    ("parent", "shown"),
    [(WithInline, {"name"}), (FilteredWithInline, None), (WithheldInline, None)],
)
def test_an_inline_shows_no_more_than_its_parent(parent, shown):
    editor = access("view_contenttype", "change_permission", admins={ContentType: parent})
    rights = editor.rights("default", Permission)
    assert (rights and rights.shown) == shown
    assert not (rights and rights.actions), "The parent's form is read-only."


def test_an_inline_has_its_own_editable_fields():
    editor = access("change_contenttype", "change_permission", admins={ContentType: WithInline})
    assert editor.rights("default", Permission).read_only & {"name", "codename"} == {"codename"}


def test_only_a_superuser_sees_tables_without_a_model():
    assert access(*ALL_OF_USERS, admins={}).rights("default", None) is None
    assert access(admins={}, is_superuser=True).rights("default", None).actions == ACTIONS
