"""The admin's usual options."""

from django.contrib import admin
from django.contrib.contenttypes.admin import GenericTabularInline

from tests.raftdjango.shards.store.shop.models import Label, Line, Note, Order


class LineInline(admin.TabularInline):
    model = Line


class NoteInline(GenericTabularInline):
    model = Note


@admin.register(Order)
class OrderAdmin(admin.ModelAdmin):
    exclude = ["tenant"]
    list_display = ["title", "user", "created"]
    list_filter = ["user", "labels", "created"]
    search_fields = ["title", "labels__name", "notes__text", "=user__id"]
    date_hierarchy = "created"
    autocomplete_fields = ["user", "labels"]
    inlines = [LineInline, NoteInline]
    actions = ["rename"]

    def get_queryset(self, request):
        return super().get_queryset(request).filter(tenant_id=request.shard_key)

    def save_model(self, request, obj, form, change):
        obj.tenant_id = request.shard_key
        super().save_model(request, obj, form, change)

    @admin.action
    def rename(self, request, queryset):
        queryset.update(title="renamed")


admin.site.register(Label, search_fields=["name"], ordering=["name"])
admin.site.register(
    Line,
    list_display=["id", "order", "amount"],
    list_editable=["amount"],
    list_filter=["order__user", ("order", admin.RelatedOnlyFieldListFilter)],
    list_select_related=["order__user"],
    raw_id_fields=["order"],
)
admin.site.register(
    Note, list_display=["text", "content_type", "target"], list_filter=["content_type"]
)
